//! Publishes this server's state to the other servers of its store, and lists them all.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use super::Service;
use crate::status::{ApiError, ErrorReason};
use crate::store::Role;
use crate::store::roster::{PUBLISH_INTERVAL, Roster, ServerState, ServerStatus, TableError};

/// How often a server reads the roster, and checks whether its own state has changed.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after the database has rejected a statement or a login, which it logs each time.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(30);

impl Service {
    /// Returns this server's own status if its store is in a database.
    pub(crate) fn own_status(&self) -> Option<ServerStatus> {
        Some(ServerStatus {
            address: self.roster()?.address().to_owned(),
            host: self.config().host.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            state: self.state(),
            report_age: Some(Duration::ZERO),
        })
    }

    /// Returns the other servers of the store.
    pub(crate) fn other_servers(&self) -> Vec<ServerStatus> {
        let is_active = self.role() == Some(Role::Active);
        self.roster().map_or_default(|roster| roster.others(is_active))
    }

    /// Removes the stopped or missing servers whose host or address is `server`, and returns their hosts.
    pub(crate) async fn forget_server(&self, server: &str) -> Result<Vec<String>, ApiError> {
        let Some(roster) = self.roster() else {
            return Ok(Vec::new());
        };
        roster.forget(server).await.map_err(|error| {
            let problem = format!("failed to delete the server's status record: {error}");
            ApiError::new(ErrorReason::StoreUnavailable, problem)
        })
    }

    /// Returns false until a server on a shared store has caught up or become active for the first time.
    pub(crate) fn has_loaded(&self) -> bool {
        self.role().is_none() || self.store().status().has_loaded
    }

    pub(crate) fn roster(&self) -> Option<&Roster> {
        self.store().info().roster.as_deref()
    }

    fn state(&self) -> ServerState {
        let status = self.store().status();
        if self.is_draining() {
            ServerState::Stopped
        } else if self.role() == Some(Role::Active) {
            ServerState::Active
        } else if status.problem.is_some() || status.write_obstacle.is_some() {
            ServerState::NotReady
        } else if status.is_caught_up {
            ServerState::Standby
        } else {
            ServerState::Loading
        }
    }

    /// Reads the roster and publishes this server's state, until it shuts down.
    pub(super) async fn follow_roster(self, roster: Arc<Roster>) {
        let mut published = None;
        let mut has_warned = false;
        while !self.is_draining() {
            let delay = match self.exchange_status(&roster, &mut published).await {
                Ok(()) => {
                    has_warned = false;
                    REFRESH_INTERVAL
                }
                Err(TableError::Rejected(error)) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(
                            error,
                            "failed to share this server's status, so the readiness of standbys is unknown; locks and \
                             failovers are not affected"
                        );
                    }
                    REJECTED_RETRY_DELAY
                }
                // The journal reports an outage of the database.
                Err(TableError::Unavailable(_)) => PUBLISH_INTERVAL,
            };
            self.clock().sleep(delay).await;
        }
    }

    /// Reads the roster, and publishes this server's state if that is due. `published` has the latest state that was
    /// written, and when.
    async fn exchange_status(
        &self,
        roster: &Roster,
        published: &mut Option<(ServerState, Time)>,
    ) -> Result<(), TableError> {
        let host = &self.config().host;
        roster.refresh(host).await?;

        let state = self.state();
        let now = self.clock().now();
        if published.is_none_or(|(earlier, at)| earlier != state || now.since(at) >= PUBLISH_INTERVAL) {
            roster.publish(host, state).await?;
            *published = Some((state, now));
        }
        Ok(())
    }
}
