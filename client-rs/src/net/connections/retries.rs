//! Decides whether a failed call is retried, and fails over before the retry.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Connections;
use super::search::SEARCH_DELAY;
use crate::error::Error;
use crate::platform::Clock;

/// Bound: the immediate retries of a call that has reached a standby.
const STANDBY_RETRIES_MAX: usize = 8;
/// How long a call keeps failing over after a server that may have a standby has rejected it with `DRAINING`.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The retry state of one call.
pub(crate) struct Retries<'a> {
    clock: &'a dyn Clock,
    /// The failed attempts, except those during the switchover.
    failures: usize,
    /// When the switchover times out. `None` until the call has seen one begin.
    switchover_end: Option<Duration>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(clock: &'a dyn Clock) -> Self {
        Self {
            clock,
            failures: 0,
            switchover_end: None,
        }
    }

    fn is_in_switchover(&self) -> bool {
        self.switchover_end.is_some_and(|end| self.clock.now() < end)
    }
}

impl Connections {
    /// Decides whether to retry a call that failed with `error` on a channel of `generation`. Fails over after the first
    /// transport error, and after each one during a switchover. Returns an error if that finds no server.
    pub(crate) async fn prepare_retry(
        self: &Arc<Self>,
        error: &Error,
        generation: u64,
        retries: &mut Retries<'_>,
    ) -> Result<bool, Error> {
        if !error.is_transport() {
            return Ok(false);
        }

        // A server that is shutting down still reports itself as active, so searches return to it until its standby
        // has taken over. It can exit during any probe or retry.
        if retries.is_in_switchover() {
            sleep(SEARCH_DELAY).await;
            return self.find_successor(generation, retries).await.map(|()| true);
        }
        if error.reason() == "DRAINING" && retries.switchover_end.is_none() && self.may_have_standby() {
            retries.switchover_end = Some(retries.clock.now() + SWITCHOVER_TIMEOUT);
            return self.find_successor(generation, retries).await.map(|()| true);
        }

        retries.failures += 1;
        if retries.failures == 1 {
            return self.fail_over(generation).await.map(|()| true);
        }
        // The active server has just responded on this connection, so `NOT_ACTIVE` means that a load balancer picks a
        // server per request. A retry may reach the active one.
        Ok(error.reason() == "NOT_ACTIVE" && retries.failures <= STANDBY_RETRIES_MAX)
    }

    /// Returns true if another server could take over, at another endpoint or behind the current one.
    fn may_have_standby(&self) -> bool {
        let state = self.state();
        state.servers.len() > 1 || state.has_shared_store
    }

    /// Fails over, and repeats a failed search until the switchover times out.
    async fn find_successor(self: &Arc<Self>, generation: u64, retries: &Retries<'_>) -> Result<(), Error> {
        loop {
            match self.fail_over(generation).await {
                Err(error) if error.is_retryable() && retries.is_in_switchover() => sleep(SEARCH_DELAY).await,
                result => return result,
            }
        }
    }
}
