//! The replies that wait for an entry.

use crate::store::types::{AcquiredShard, CommitCallback, StoreError, WakeFn, WakeOn};
use crate::sync::{oneshot, poll_woken_here};

/// Bound: the most replies, and the largest entry, that the writer processes itself. A larger batch gains more from
/// being processed while the next entry is written.
const OWN_REPLIES_MAX: usize = 128;
const OWN_ENTRY_BYTES_MAX: usize = 32 * 1024;

/// Sends the replies for a committed entry. If the writer `has_thread`, it processes a small batch itself, up to the
/// write to each client's socket. That saves waking a worker thread, and the second worker that tokio then wakes.
pub(super) async fn send_all(replies: Vec<PendingReply>, entry_bytes: usize, has_thread: bool) {
    let is_small = replies.len() <= OWN_REPLIES_MAX && entry_bytes <= OWN_ENTRY_BYTES_MAX;
    // Order: report all results before waking any receiver, so that receivers can send their events in one batch.
    let wakes: Vec<_> = replies.into_iter().filter_map(PendingReply::send).collect();
    let wake_all = |on| wakes.into_iter().for_each(|wake| wake(on));

    if has_thread && is_small {
        poll_woken_here(|| wake_all(WakeOn::ThisThread)).await;
    } else {
        wake_all(WakeOn::Task);
    }
}

/// A reply that is held back until its entry is committed.
pub(super) enum PendingReply {
    Commit(CommitCallback),
    Acquire(oneshot::Sender<Result<AcquiredShard, StoreError>>, AcquiredShard),
    EndPause(oneshot::Sender<Result<(), StoreError>>),
}

impl PendingReply {
    /// Reports success. The caller must call the returned wake function after sending all of the entry's replies.
    fn send(self) -> Option<WakeFn> {
        match self {
            Self::Commit(callback) => callback.report_without_wake(Ok(())),
            Self::Acquire(reply, shard) => {
                drop(reply.send(Ok(shard)));
                None
            }
            Self::EndPause(reply) => {
                drop(reply.send(Ok(())));
                None
            }
        }
    }

    pub(super) fn fail(self, error: StoreError) {
        match self {
            Self::Commit(callback) => callback.report(Err(error)),
            Self::Acquire(reply, _) => drop(reply.send(Err(error))),
            Self::EndPause(reply) => drop(reply.send(Err(error))),
        }
    }
}
