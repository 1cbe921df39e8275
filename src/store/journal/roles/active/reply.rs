//! The replies that wait for an entry.

use crate::store::types::{AcquiredShard, CommitCallback, StoreError, WakeFn};
use crate::sync::oneshot;

/// A reply that is held back until its entry is committed.
pub(super) enum PendingReply {
    Commit(CommitCallback),
    Acquire(oneshot::Sender<Result<AcquiredShard, StoreError>>, AcquiredShard),
    EndPause(oneshot::Sender<Result<(), StoreError>>),
}

impl PendingReply {
    /// Reports success. The caller must call the returned wake function after sending all of the entry's replies.
    pub(super) fn send(self) -> Option<WakeFn> {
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
