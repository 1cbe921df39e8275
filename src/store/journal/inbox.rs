//! The queue of requests from the shards to the journal writer.

use ticketlock_core::record::Change;
use ticketlock_core::types::Time;

use super::capacity::{CHANGE_BYTES, FIRST_BACKLOG_BYTES};
use super::encode::EncodedChanges;
use super::entry::EntryHeader;
use crate::store::settings::StoredAccess;
use crate::store::types::{AcquiredShard, CommitCallback, HistoryQuery, StoreError, StoredHistory};
use crate::sync::{AtomicUsize, Mutex, Notify, Ordering, oneshot};
use crate::system::clock::Clock;

pub(super) enum WriterRequest {
    Commit {
        shard: u32,
        epoch: u64,
        changes: EncodedChanges,
        needs_sync: bool,
        callback: CommitCallback,
    },
    Acquire {
        shard: u32,
        reply: oneshot::Sender<Result<AcquiredShard, StoreError>>,
    },
    SetAccess(StoredAccess, CommitCallback),
    Backup(oneshot::Sender<Vec<u8>>),
    History(HistoryQuery, oneshot::Sender<StoredHistory>),
    /// Asks the writer for an entry, even if there are no changes. If the journal is not shared, the writer skips the
    /// entry unless it has another reason to write one.
    Heartbeat,
    /// The header of the database's newest entry, which the writer compares with its own.
    CheckFork(Box<EntryHeader>),
    EndDoubt,
    /// An operator's request to end the grant pause after a rollback.
    EndPause {
        /// The value of the rollback counter when the request was made. The request fails if another rollback has
        /// happened since, because the operator cannot know which holders it lost.
        rollbacks: u64,
        reply: oneshot::Sender<Result<(), StoreError>>,
    },
}

impl WriterRequest {
    /// Returns the size of the changes that the request adds to an entry.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Commit { changes, .. } => changes.bytes.len(),
            _ => 0,
        }
    }

    /// Returns the number of holds and waits that the request ends.
    fn releases(&self) -> usize {
        let Self::Commit { changes, .. } = self else { return 0 };
        let is_release = |change: &&Change| matches!(change, Change::DeleteTicket { .. });
        changes.changes.iter().filter(is_release).count()
    }
}

/// The requests that the writer has not taken yet, and the backlog of changes that it has not written yet.
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    added: Notify,
    /// The size in bytes of the changes that have not been written yet.
    backlog: AtomicUsize,
    /// The backlog, in bytes, at which the store counts as overloaded.
    pub(super) backlog_max: AtomicUsize,
}

#[derive(Default)]
struct InboxState {
    requests: Vec<WriterRequest>,
    /// The sum of [`WriterRequest::releases`] for `requests`.
    releases: usize,
    /// What the writer is waiting for, if it is.
    wake_at: Option<Queued>,
    is_closed: bool,
}

impl InboxState {
    fn queued(&self) -> Queued {
        Queued {
            requests: self.requests.len(),
            releases: self.releases,
        }
    }
}

/// The number of queued requests, and of the releases in them.
#[derive(Clone, Copy)]
pub(super) struct Queued {
    pub(super) requests: usize,
    pub(super) releases: usize,
}

impl Queued {
    pub(super) const ANY_REQUEST: Self = Self {
        requests: 1,
        releases: 0,
    };

    pub(super) fn covers(self, wanted: Self) -> bool {
        self.requests >= wanted.requests && self.releases >= wanted.releases
    }
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::default(),
            added: Notify::new(),
            backlog: AtomicUsize::new(0),
            backlog_max: AtomicUsize::new(FIRST_BACKLOG_BYTES),
        }
    }

    /// Queues a request. If the store is closed, the request is dropped, and its sender sees an unknown outcome.
    pub(super) fn push(&self, request: WriterRequest) {
        let releases = request.releases();
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            return drop(request);
        }
        self.backlog.fetch_add(request.bytes(), Ordering::Relaxed);
        state.requests.push(request);
        state.releases += releases;
        if state.wake_at.is_some_and(|wanted| state.queued().covers(wanted)) {
            state.wake_at = None;
            drop(state);
            self.added.notify_one();
        }
    }

    /// Tells the writer to exit once it has handled the queued requests.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.added.notify_one();
    }

    /// Drops all future requests, and returns the queued ones.
    pub(super) fn abort(&self) -> Vec<WriterRequest> {
        let mut state = self.state.lock();
        state.is_closed = true;
        std::mem::take(&mut state.requests)
    }

    /// Moves all queued requests into `requests`, which must be empty. Returns false if the store is closed and the
    /// queue was empty.
    pub(super) fn take(&self, requests: &mut Vec<WriterRequest>) -> bool {
        let mut state = self.state.lock();
        std::mem::swap(&mut state.requests, requests);
        state.releases = 0;
        state.wake_at = None;
        !requests.is_empty() || !state.is_closed
    }

    /// Waits until the queue covers `wanted`, the store is closed, or `deadline` has passed.
    pub(super) async fn wait_for(&self, wanted: Queued, clock: &Clock, deadline: Time) {
        loop {
            {
                let mut state = self.state.lock();
                if state.queued().covers(wanted) || state.is_closed {
                    return;
                }
                state.wake_at = Some(wanted);
            }
            if !clock.run_until(deadline, self.added.notified()).await {
                return;
            }
        }
    }

    pub(super) fn queued(&self) -> Queued {
        self.state.lock().queued()
    }

    /// Subtracts `bytes` from the backlog. Call this for all dequeued changes once they are written or rejected.
    pub(super) fn finish(&self, bytes: usize) {
        self.backlog.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns true if the backlog has reached its limit. `unsent` is the number of changes that a shard has not passed
    /// to the store yet, which count toward the backlog.
    pub(super) fn is_overloaded(&self, unsent: usize) -> bool {
        let backlog = self.backlog.load(Ordering::Relaxed) + unsent * CHANGE_BYTES;
        backlog >= self.backlog_max.load(Ordering::Relaxed)
    }
}
