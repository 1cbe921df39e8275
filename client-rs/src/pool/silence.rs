//! Notices that the current server has become silent, and leaves it for another one.

use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::time::{sleep, timeout};

use super::{Pool, SEARCH_PAUSE};
use crate::connector::KnownServer;
use crate::probe::probe;

/// The time between two checks of the current server.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// A server that does not respond to a check within this time is silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Pool {
    /// Checks the current server while there are others. A server that hangs closes no connections, but its clients must continue
    /// with the next active one before their leases end. The same applies to a network that has forgotten a connection.
    pub(crate) async fn watch_server(pool: Weak<Self>) {
        let mut pause = CHECK_PAUSE;
        loop {
            sleep(pause).await;
            let Some(pool) = pool.upgrade() else { return };
            pause = if pool.replace_silent_server().await {
                SEARCH_PAUSE
            } else {
                CHECK_PAUSE
            };
        }
    }

    /// Opens new connections, or changes to another active server, if the current connection is silent. Returns true if it is.
    async fn replace_silent_server(&self) -> bool {
        let (servers, current, generation, store) = {
            let state = self.state();
            let store = state.store.as_ref().map(|(id, _)| id.clone());
            (state.servers.clone(), state.index, state.generation, store)
        };
        let address = servers.get(current).and_then(KnownServer::address);
        let Some((channel, _)) = self
            .unary_channel()
            .ok()
            .filter(|_| servers.len() > 1 || address.is_some())
        else {
            return false;
        };
        let mut service = LockServiceClient::new(channel);
        let mut reply = pin!(service.get_server_info(v1::GetServerInfoRequest {}));
        // An error is an answer, too. Those who use the connection handle it.
        if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
            return false;
        }
        let probes = servers.into_iter().enumerate().map(|(index, server)| async move {
            let answer = probe(&server, &self.transport).await;
            (index, server, answer)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Ok(Some((index, server, answer))) = timeout(ANSWER_TIMEOUT, probes.next()).await {
            match answer {
                // The server responds. Only close the old connections if they are dead: it may also have been paused.
                Ok(answer) if index == current && answer.server.address() == address => {
                    if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    server.close_connections();
                }
                // A server with another store cannot replace this one.
                Ok(answer) if answer.info.active && store.as_ref().is_none_or(|id| *id == answer.info.store_id) => {
                    let has_switched = self.state().switch_to(generation, index, answer).is_ok();
                    // The addresses of one endpoint are closed together. The new connection is then opened again.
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
