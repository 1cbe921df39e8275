//! Counts a client's unfinished unlocks, for [`Client::flush`](crate::Client::flush).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use crate::client::state::ClientState;

#[derive(Default)]
pub(crate) struct UnlockCount {
    unfinished: AtomicUsize,
    reached_zero: Notify,
}

impl UnlockCount {
    pub(crate) async fn all_finished(&self) {
        loop {
            // Order: register for the notification first. Otherwise, one that follows the check would be missed.
            let reached_zero = self.reached_zero.notified();
            if self.unfinished.load(Ordering::SeqCst) == 0 {
                return;
            }
            reached_zero.await;
        }
    }
}

/// Counts an unlock as unfinished, and keeps its client alive, until this is dropped.
pub(crate) struct UnfinishedUnlock(Arc<ClientState>);

impl UnfinishedUnlock {
    pub(crate) fn new(client: &Arc<ClientState>) -> Self {
        client.unfinished_unlocks.unfinished.fetch_add(1, Ordering::SeqCst);
        Self(Arc::clone(client))
    }
}

impl Drop for UnfinishedUnlock {
    fn drop(&mut self) {
        let count = &self.0.unfinished_unlocks;
        if count.unfinished.fetch_sub(1, Ordering::SeqCst) == 1 {
            count.reached_zero.notify_waiters();
        }
    }
}
