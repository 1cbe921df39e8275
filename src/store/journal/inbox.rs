//! The queue of requests from the shards to the journal writer, and the status that the writer publishes.

use std::sync::Arc;

use ticketlock_core::types::Time;

use super::capacity::{CHANGE_BYTES, FIRST_BACKLOG_BYTES};
use super::driver::DriverError;
use super::encode::EncodedChanges;
use super::entry::EntryHeader;
use super::write_times::WriteTimes;
use crate::store::settings::StoredSettings;
use crate::store::types::{AcquiredShard, CommitCallback, HistoryQuery, Role, StoreError, StoredHistory};
use crate::sync::{AtomicBool, AtomicU64, AtomicUsize, Mutex, Notify, Ordering, oneshot, watch};
use crate::system::clock::Clock;

/// Bound: the number of distinct errors logged during one outage.
const LOGGED_CAUSES_MAX: usize = 16;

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
        /// The value of [`Inbox::rollbacks`] when the request was made. The request fails if another rollback has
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
}

/// The state that a store shares with its writer.
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    added: Notify,
    /// The reason why the store has failed, if it has.
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) role: watch::Sender<Role>,
    /// The error from this server's latest attempt to access the journal as a standby, if it failed.
    pub(super) problem: Mutex<Option<String>>,
    /// The current outage. Set while a standby's attempts to access the journal keep failing.
    outage: Mutex<Option<Outage>>,
    /// Why the database is full. Set when a write fails for lack of space and leaves this server a standby, and cleared
    /// once any server writes again.
    pub(super) full_reason: Mutex<Option<&'static str>>,
    pub(super) write_times: Mutex<WriteTimes>,
    /// True if this server last became active by taking over from a server with a different address.
    pub(super) is_take_over: Mutex<bool>,
    pub(super) settings: Arc<StoredSettings>,
    /// True once the writer has exited.
    pub(super) ended: watch::Sender<bool>,
    /// True if there is no space for new locks.
    is_full: AtomicBool,
    /// The size in bytes of the changes that have not been written yet.
    backlog: AtomicUsize,
    /// The backlog, in bytes, at which the store counts as overloaded.
    pub(super) backlog_max: AtomicUsize,
    /// The size of the journal entries that are still needed.
    pub(super) used_bytes: AtomicU64,
    /// The number of writes that were retried because their outcome was unknown.
    pub(super) repeated_writes: AtomicU64,
    /// The number of rollbacks that this server has detected.
    pub(super) rollbacks: AtomicU64,
    /// When the grant pause after a rollback ends, on the writer's clock. Remains set after the pause, until no ticket
    /// is in doubt.
    pub(super) pause_end: Mutex<Option<Time>>,
    /// True if a restore is the only reason for `pause_end`.
    pub(super) is_restore_pause: AtomicBool,
}

struct Outage {
    since: Time,
    /// The errors that have already been logged. A restarting database alternates between several errors.
    logged: Vec<String>,
}

#[derive(Default)]
struct InboxState {
    requests: Vec<WriterRequest>,
    /// The queue length at which to wake the writer. Reset to zero when the writer is woken.
    wake_at: usize,
    is_closed: bool,
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::default(),
            added: Notify::new(),
            failure: watch::Sender::new(None),
            role: watch::Sender::new(Role::Standby {
                active_address: "".into(),
            }),
            problem: Mutex::default(),
            outage: Mutex::default(),
            full_reason: Mutex::default(),
            write_times: Mutex::default(),
            is_take_over: Mutex::default(),
            settings: Arc::default(),
            ended: watch::Sender::new(false),
            is_full: AtomicBool::new(false),
            backlog: AtomicUsize::new(0),
            backlog_max: AtomicUsize::new(FIRST_BACKLOG_BYTES),
            used_bytes: AtomicU64::new(0),
            repeated_writes: AtomicU64::new(0),
            rollbacks: AtomicU64::new(0),
            pause_end: Mutex::default(),
            is_restore_pause: AtomicBool::new(false),
        }
    }

    /// Queues a request. If the store is closed, the request is dropped, and its sender sees an unknown outcome.
    pub(super) fn push(&self, request: WriterRequest) {
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            return drop(request);
        }
        self.backlog.fetch_add(request.bytes(), Ordering::Relaxed);
        state.requests.push(request);
        if state.requests.len() == state.wake_at {
            state.wake_at = 0;
            drop(state);
            self.added.notify_one();
        }
    }

    /// Tells the writer to exit once it has handled the queued requests.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.added.notify_one();
    }

    /// Marks the store as failed, and drops all queued and future requests.
    pub(super) fn fail(&self, reason: String) {
        let requests = {
            let mut state = self.state.lock();
            state.is_closed = true;
            std::mem::take(&mut state.requests)
        };
        self.failure.send_replace(Some(reason));
        drop(requests);
    }

    /// Waits for a request until `deadline`, then moves all queued requests into `requests`, which must be empty.
    /// Returns false if the store is closed and the queue was empty.
    pub(super) async fn take(&self, requests: &mut Vec<WriterRequest>, clock: &Clock, deadline: Time) -> bool {
        self.wait_for(1, clock, deadline).await;
        let mut state = self.state.lock();
        std::mem::swap(&mut state.requests, requests);
        !requests.is_empty() || !state.is_closed
    }

    /// Waits until `count` requests are queued, the store is closed, or `deadline` has passed.
    pub(super) async fn wait_for(&self, count: usize, clock: &Clock, deadline: Time) {
        loop {
            {
                let mut state = self.state.lock();
                if state.requests.len() >= count || state.is_closed {
                    return;
                }
                state.wake_at = count;
            }
            if !clock.run_until(deadline, self.added.notified()).await {
                return;
            }
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.state.lock().requests.len()
    }

    /// Sets the role, and notifies the service only if it changed.
    pub(super) fn set_role(&self, role: Role) {
        self.role.send_if_modified(|current| {
            let is_modified = *current != role;
            *current = role;
            is_modified
        });
    }

    /// Records whether the database is too full for any server to be active. Returns true if the value changed.
    pub(super) fn set_full_reason(&self, reason: Option<&'static str>) -> bool {
        let has_changed = std::mem::replace(&mut *self.full_reason.lock(), reason) != reason;
        if has_changed {
            // Notify the service even though the role is unchanged, because a standby includes the reason in its
            // rejections.
            self.role.send_if_modified(|role| *role != Role::Active);
        }
        has_changed
    }

    /// Records the result of a standby's attempt to access the journal. Logs each distinct error of an outage once, and
    /// logs the recovery.
    pub(super) fn set_problem(&self, error: Option<&DriverError>, now: Time) {
        let problem = error.map(ToString::to_string);
        self.problem.lock().clone_from(&problem);

        let mut outage = self.outage.lock();
        let Some(error) = problem else {
            if let Some(ended) = outage.take() {
                tracing::info!(duration = ?now.since(ended.since), "store is available again");
            }
            return;
        };
        let outage = outage.get_or_insert_with(|| Outage {
            since: now,
            logged: Vec::new(),
        });
        if !outage.logged.contains(&error) && outage.logged.len() < LOGGED_CAUSES_MAX {
            tracing::warn!(%error, "store is unavailable; this server cannot become active until it recovers");
            outage.logged.push(error);
        }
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

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }
}
