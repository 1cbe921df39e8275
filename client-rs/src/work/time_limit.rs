//! The limit for the whole call of a run. One timer serves its wait and then its work.

use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::task::coop::unconstrained;
use tokio::time::Sleep;

use super::signal::Signal;
use crate::Error;
use crate::client::state::ClientState;
use crate::lock::LAST_ANSWER_TIMEOUT;
use crate::types::refusal::RefusedReason;

/// The limit of [`LockBuilder::timeout`](crate::LockBuilder::timeout), or none.
pub(super) struct TimeLimit(Option<Pin<Box<Sleep>>>);

impl TimeLimit {
    pub(super) fn start(client: &ClientState, limit: Option<Duration>) -> Self {
        Self(limit.map(|limit| Box::pin(client.background.timer(limit))))
    }

    pub(super) fn has_passed(&self) -> bool {
        self.0.as_ref().is_some_and(|timer| timer.is_elapsed())
    }

    /// Ends a wait that has outlasted the limit. A request ends earlier by itself, with a more exact error, so this is
    /// for the other steps: the way to another partition, and the confirmation of a grant.
    pub(super) async fn end_wait(&mut self, client: &ClientState) -> Error {
        let Some(timer) = &mut self.0 else {
            return pending().await;
        };
        timer.await;
        Box::pin(client.background.timer(2 * LAST_ANSWER_TIMEOUT)).await;
        Error::no_answer(format!("{} did not respond in time", client.connections.url()))
    }

    /// Lets the client's thread raise `signal` at the limit. Fails if that has passed already.
    pub(super) fn raise_at_end(&mut self, signal: &Arc<Signal>) -> Result<(), Error> {
        let Some(timer) = &mut self.0 else { return Ok(()) };
        // With a budget, tokio could wake the signal only to let other tasks run.
        let timer = pin!(unconstrained(timer));
        let waker = Waker::from(Arc::clone(signal));
        if timer.poll(&mut Context::from_waker(&waker)).is_ready() {
            return Err(Error::NotAcquired {
                reason: RefusedReason::WaitTimeout,
                obstacle: None,
            });
        }
        Ok(())
    }
}
