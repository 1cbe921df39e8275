//! The signal that tells work to stop, and the causes that come from its caller.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::error::Interruption;
use crate::client::state::ClientState;

tokio::task_local! {
    /// The signal of the work that the current task runs.
    static CURRENT: Stop;
}

/// Tells work to stop, because its lock is lost, its caller has given up, or the client is being closed. Work that stops
/// early has to return an error, because `Ok` counts as a success.
#[derive(Clone, Debug)]
pub struct Stop(CancellationToken);

impl Stop {
    /// Returns true if the work should stop. Check this between steps.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.0.is_cancelled()
    }

    /// Waits until the work should stop. Cancel-safe.
    pub async fn requested(&self) {
        self.0.cancelled().await;
    }

    pub(super) fn request(&self) {
        self.0.cancel();
    }

    /// Requests the stop when `cause` completes. That happens on the client's thread, so it also reaches work that never
    /// awaits anything.
    pub(super) fn request_after(&self, caller: &Caller, cause: impl Future<Output = ()> + Send + 'static) {
        let stop = self.clone();
        // The task is dropped if the client's runtime ends, and the locks are lost then.
        let requests_on_drop = self.0.clone().drop_guard();
        caller.client.background.spawn(async move {
            stop.0.run_until_cancelled(cause).await;
            drop(requests_on_drop);
        });
    }

    /// Runs `work` so that this signal also reaches the runs that it starts.
    pub(super) async fn apply_to<T>(&self, work: impl Future<Output = T>) -> T {
        CURRENT.scope(self.clone(), work).await
    }
}

/// Connects a run to the code that has started it. [`Client::close`](crate::Client::close) waits until it is dropped.
pub(super) struct Caller {
    pub client: Arc<ClientState>,
    pub cancellation: CancellationToken,
    is_closing: watch::Receiver<bool>,
}

impl Caller {
    /// Stands for the current task. If that runs work itself, it counts as cancelled when its work is told to stop.
    pub(super) fn current(client: Arc<ClientState>) -> Self {
        Self {
            cancellation: CURRENT.try_with(|Stop(outer)| outer.child_token()).unwrap_or_default(),
            is_closing: client.is_closing.subscribe(),
            client,
        }
    }

    pub(super) fn new_stop(&self) -> Stop {
        Stop(self.cancellation.child_token())
    }

    /// Returns why the caller has given up, if it has.
    pub(super) fn interruption(&self) -> Option<Interruption> {
        if *self.is_closing.borrow() {
            return Some(Interruption::Closed);
        }
        self.cancellation.is_cancelled().then_some(Interruption::Cancelled)
    }

    /// Waits until the caller gives up.
    pub(super) fn gives_up(&self) -> impl Future<Output = Interruption> + use<> {
        let mut is_closing = self.is_closing.clone();
        let cancellation = self.cancellation.clone();
        async move {
            tokio::select! {
                biased;
                _ = is_closing.wait_for(|is_closing| *is_closing) => Interruption::Closed,
                () = cancellation.cancelled() => Interruption::Cancelled,
            }
        }
    }
}
