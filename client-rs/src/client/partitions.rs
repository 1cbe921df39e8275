//! Implements the `follow_partitions` option, which redirects calls to the servers of the key's partition.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use crate::client::routes::Routes;
use crate::client::state::ClientState;
use crate::net::connections::Connections;
use crate::net::connector::HTTPS;
use crate::{Error, session};

/// Bound: the number of redirects that one call follows.
const HOPS_MAX: usize = 8;
/// The delay before following each redirect after the first. Two partitions can redirect to each other until both have
/// read the current assignment.
const HOP_DELAY: Duration = Duration::from_millis(200);

impl ClientState {
    /// Runs `call` with the client for the partition of `key`. With `follow_partitions`, follows `WRONG_PARTITION`
    /// redirects and caches the new route.
    pub(crate) async fn in_partition<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        key: &str,
        call: impl Fn(Arc<Self>) -> F,
    ) -> Result<T, Error> {
        let mut client = self.known_partition(key);
        let mut hops = 0;
        loop {
            let error = match call(client).await {
                Err(error) if self.routes.is_some() && error.reason() == "WRONG_PARTITION" && hops < HOPS_MAX => error,
                result => return result,
            };
            let Some(endpoints) = error.metadata("endpoints").filter(|list| !list.is_empty()) else {
                return Err(error);
            };

            let delay = if hops == 0 { Duration::ZERO } else { HOP_DELAY };
            let connecting = Arc::clone(self).client_for(endpoints.to_owned(), delay);
            client = self.background.run(connecting).await?;
            if let Some(mut routes) = self.routes() {
                routes.add(key, error.metadata("prefix").unwrap_or(key), Arc::clone(&client));
            }
            hops += 1;
        }
    }

    /// Returns the client for the partition of `key` from the route cache, or `self` if no route is cached.
    pub(crate) fn known_partition(self: &Arc<Self>, key: &str) -> Arc<Self> {
        let known = self.routes().and_then(|routes| routes.find(key).cloned());
        known.unwrap_or_else(|| Arc::clone(self))
    }

    /// Unlocks the locks in all partitions, except those that a callback will release, and rejects new requests.
    pub(crate) fn unlock_all(self: &Arc<Self>) {
        session::unlock_all(self);
        if let Some(routes) = self.routes() {
            for client in routes.clients.values() {
                session::unlock_all(client);
            }
        }
    }

    /// Sleeps for `delay`, then returns the client for a comma-separated list of endpoints. Connects a new client if
    /// none is cached.
    async fn client_for(self: Arc<Self>, endpoints: String, delay: Duration) -> Result<Arc<Self>, Error> {
        tokio::time::sleep(delay).await;
        if let Some(known) = self.routes().and_then(|routes| routes.clients.get(&endpoints).cloned()) {
            return Ok(known);
        }

        let urls: Vec<String> = endpoints.split(',').map(|url| url.trim().to_owned()).collect();
        if self.connections.url().starts_with(HTTPS) && !urls.iter().all(|url| url.starts_with(HTTPS)) {
            let text = format!(
                "endpoint {endpoints:?}: cannot follow a partition redirect from TLS to plaintext; \
                 configure the servers to advertise https addresses"
            );
            return Err(Error::Argument(text));
        }

        let connections = Arc::new(Connections::connect(&urls, &self.transport, self.dial.clone()).await?);
        self.background
            .spawn(Connections::watch_server(Arc::downgrade(&connections)));
        let mut client = self.sibling(connections, self.owner.clone(), self.plain_streams);
        // Only the root client follows redirects, and its `flush` waits for the unlocks in all partitions.
        client.routes = None;
        client.unfinished_unlocks = Arc::clone(&self.unfinished_unlocks);

        let mut routes = self.routes().ok_or(Error::Closed)?;
        let client = routes.clients.entry(endpoints).or_insert_with(|| Arc::new(client));
        // Order: check for a close while holding the routes mutex. A later close will find the new client in the
        // routes.
        if self.session.rejects_locks() {
            session::unlock_all(client);
        }
        Ok(Arc::clone(client))
    }

    fn routes(&self) -> Option<MutexGuard<'_, Routes<Arc<Self>>>> {
        // Nothing panics while holding this mutex, so its data is consistent even if it is poisoned.
        Some(self.routes.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
