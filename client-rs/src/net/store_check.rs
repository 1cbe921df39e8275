//! Detects independent servers in one endpoint list, which would each grant the same lock. A server with a file or
//! memory store cannot have standbys, so every other endpoint must be another address of that server.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::error::Error;
use crate::net::connector::KnownServer;
use crate::net::lookups::Lookups;
use crate::net::options::TransportOptions;
use crate::net::probe::{Answer, probe};

/// How long the other endpoints have to report their store ID. A hung endpoint delays the first connection this long.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_millis(400);

/// Fails if the `first` server has a file or memory store, and one of the `servers` reports a different store ID.
/// Ignores endpoints that fail or respond too late.
pub(crate) async fn compare_stores(
    first: &Answer,
    servers: &[KnownServer],
    lookups: &Lookups,
    transport: &TransportOptions,
) -> Result<(), Error> {
    if !["file", "memory"].contains(&first.info.store.as_str()) {
        return Ok(());
    }

    let address = first.server.host_and_port();
    let mut probes = FuturesUnordered::new();
    for server in servers.iter().filter(|server| server.host_and_port() != address) {
        probes.push(probe(server, lookups, transport));
    }

    let comparison = async {
        while let Some(result) = probes.next().await {
            if let Ok(other) = result
                && other.info.store_id != first.info.store_id
            {
                return Err(Error::different_stores(&address, &other.server.host_and_port()));
            }
        }
        Ok(())
    };
    timeout(STORE_CHECK_TIMEOUT, comparison).await.unwrap_or(Ok(()))
}
