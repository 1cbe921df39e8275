//! Detects that the current server has stopped responding, and moves the client to a server that responds.

use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::time::{sleep, timeout};

use super::Connections;
use super::search::SEARCH_DELAY;
use crate::net::connector::KnownServer;
use crate::net::lookups::Lookups;
use crate::net::probe::{Answer, probe_addresses};
use crate::net::version;

/// The interval between liveness checks of the current server.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time until the first check. It is shorter, because a short-lived client such as a CLI command would otherwise
/// always wait the whole interval for a server that hangs.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(1400);
/// A server that does not answer a liveness check within this time counts as unresponsive.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Connections {
    /// Checks the liveness of the current server periodically, provided that there is an alternative to fail over to. A
    /// hung server does not close its connections, but its clients must reach the next active server before their
    /// leases expire. The same applies if the network silently drops a connection.
    pub(crate) async fn watch_server(connections: Weak<Self>) {
        let mut delay = FIRST_CHECK_DELAY;
        loop {
            sleep(delay).await;
            let Some(connections) = connections.upgrade() else {
                return;
            };
            let is_unresponsive = connections.replace_unresponsive_server().await;
            delay = if is_unresponsive {
                SEARCH_DELAY
            } else {
                LIVENESS_CHECK_INTERVAL
            };
        }
    }

    /// Runs one liveness check. If the current connection is unresponsive, tries to reconnect or to fail over to
    /// another active server, and returns true.
    async fn replace_unresponsive_server(&self) -> bool {
        let (servers, current, generation, store_id) = {
            let state = self.state();
            let store_id = state.store.as_ref().map(|store| store.id.clone());
            (state.servers.clone(), state.index, state.generation, store_id)
        };

        let address = servers.get(current).and_then(KnownServer::address);
        let has_other_addresses = servers.get(current).is_some_and(|server| server.has_other_addresses);
        // Behind a proxy, the client cannot tell whether the endpoint has other addresses.
        let uses_proxy = servers.get(current).is_some_and(|server| server.proxy().is_some());
        let has_other_servers = servers.len() > 1 || has_other_addresses || uses_proxy;
        if !has_other_servers || self.state().needs_store_check() {
            return false;
        }

        let Ok((channel, _)) = self.unary_channel() else {
            return false;
        };
        let mut service = LockServiceClient::new(channel);
        let mut reply = pin!(service.get_server_info(v1::GetServerInfoRequest {}));
        // An error response also proves liveness. The calls that use the connection handle such errors.
        if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
            return false;
        }

        let lookups = &Lookups::new(self.transport.resolver);
        let mut routes = Vec::new();
        for (index, server) in servers.into_iter().enumerate() {
            routes.extend(server.by_other_route().map(|other| (index, other)));
            routes.push((index, server));
        }
        let probes = routes.into_iter().map(|(index, server)| async move {
            let answer = probe_addresses(&server, lookups, &self.transport).await;
            (index, server, answer)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();

        let can_replace = |Answer { server, info, .. }: &Answer| {
            let has_same_store = store_id.as_ref().is_none_or(|id| *id == info.store_id);
            info.active && has_same_store && version::check(&server.url, &info.version).is_ok()
        };
        while let Ok(Some((index, server, answer))) = timeout(ANSWER_TIMEOUT, probes.next()).await {
            match answer {
                // The same server responds on a new connection. It may only have stalled, so close the old connections
                // only if they stay unresponsive.
                Ok(answer) if index == current && answer.server.address() == address => {
                    if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    server.close_connections();
                }
                Ok(answer) if can_replace(&answer) => {
                    // This may still be the current server after a stall, reached by the other route (proxy or direct)
                    // or at an address that a channel found when it reconnected on its own.
                    let is_other_route = server.proxy().is_some() != uses_proxy;
                    let may_be_same = index == current && (is_other_route || !has_other_addresses);
                    if may_be_same && timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    let has_switched = self.state().switch_to(generation, index, answer).is_ok();
                    // This closes the connections to all addresses of the endpoint, including the new connection, whose
                    // channel then reconnects.
                    if has_switched && index == current {
                        server.close_connections();
                    }
                }
                _ => {}
            }
        }
        true
    }
}
