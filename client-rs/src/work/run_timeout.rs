//! The `timeout` option of the callback API. One timer covers the wait for the locks and then the callback.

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
use crate::lock::wait::LAST_ANSWER_TIMEOUT;

/// The timer for [`LockBuilder::timeout`](crate::LockBuilder::timeout), or `None` if the call has no timeout.
pub(super) struct RunTimeout(Option<Pin<Box<Sleep>>>);

impl RunTimeout {
    pub(super) fn start(client: &ClientState, limit: Option<Duration>) -> Self {
        Self(limit.map(|limit| Box::pin(client.background.timer(limit))))
    }

    pub(super) fn has_passed(&self) -> bool {
        self.0.as_ref().is_some_and(|timer| timer.is_elapsed())
    }

    /// Returns an error shortly after the timeout, as a backstop for lock acquisition. A lock request times out earlier
    /// on its own, with a more specific error, so this covers the other steps: connecting to another partition, and
    /// confirming a grant's lease.
    pub(super) async fn acquisition_timed_out(&mut self, client: &ClientState) -> Error {
        let Some(timer) = &mut self.0 else {
            return pending().await;
        };
        timer.await;
        Box::pin(client.background.timer(2 * LAST_ANSWER_TIMEOUT)).await;
        Error::no_answer(format!("{} did not respond in time", client.connections.url()))
    }

    /// Arranges for the client's thread to raise `signal` when the timeout expires. Returns false if it has already
    /// expired.
    pub(super) fn raise_on_expiry(&mut self, signal: &Arc<Signal>) -> bool {
        let Some(timer) = &mut self.0 else { return true };
        // Opt out of tokio's cooperative scheduling. An exhausted budget would call the waker just to yield, which
        // would raise the signal too early.
        let timer = pin!(unconstrained(timer));
        let waker = Waker::from(Arc::clone(signal));
        timer.poll(&mut Context::from_waker(&waker)).is_pending()
    }
}
