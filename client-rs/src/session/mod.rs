//! The client session, which multiplexes a client's locks over one stream.
//!
//! [`state`] is the sans-I/O state machine. It implements the callers' operations and has an [`entry`] for each lock.
//! [`events`] handles server messages, and [`leases`] those that confirm a lease and so give the caller its lock.
//! [`grant`] decides what a grant promises. [`deadlines`] runs the timers and reports unconfirmed leases as lost, and
//! [`margin`] gives a callback time to stop before that. [`unlocks`] retries unlocks, [`chain`] batches multi-key
//! requests, and [`outbox`] encodes the calls.
//!
//! A [`Session`] connects the state machine to the callers, and [`handle`] starts their requests. [`task`] connects it
//! to the server, over one bidirectional stream or one stream per lock ([`plain_streams`]).

mod chain;
mod chain_answers;
mod deadlines;
mod entry;
mod events;
mod failed_commits;
mod grant;
pub(crate) mod handle;
mod known_end;
mod leases;
mod margin;
#[cfg(test)]
mod model;
mod outbox;
mod plain_streams;
mod request_stream;
mod state;
mod task;
#[cfg(test)]
mod tests;
mod unlock_count;
mod unlocks;

use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, Weak};
use std::task::Waker;

use ticketlock_proto::v1;
use tokio::sync::Notify;

use crate::Error;
use crate::client::state::ClientState;
use crate::lock::status::{Grant, LockStatus, StatusWriter};
use crate::platform::{Clock, Random};
use crate::types::{Outcome, Unlocked};

use entry::LockObserver;
use state::SessionState;
pub(crate) use unlock_count::{UnfinishedUnlock, UnlockCount};

impl LockObserver for StatusWriter {
    type Unlock = UnfinishedUnlock;

    fn on_answer(&mut self, answer: Result<Grant, Error>) -> Option<Waker> {
        self.answer_request(answer)
    }

    fn on_blocked(&mut self, holder: Box<v1::Holder>) {
        self.set_blocker(holder);
    }

    fn on_status_changed(&mut self, status: &LockStatus) {
        self.set_status(status);
    }

    fn on_unlocked(&mut self, answer: Result<Unlocked, Error>) -> Option<Waker> {
        self.answer_unlock(answer)
    }

    fn log(&self, event: impl FnOnce() + Send + 'static) {
        self.log.write(event);
    }
}

/// The locks that share a stream: all locks of a client, or a single lock with `plain_streams`.
pub(crate) struct Session {
    clock: Arc<dyn Clock>,
    shared: Mutex<SharedState>,
    /// Ensures that the session's background task is started only once.
    task: Once,
    /// Notifies the task that there is an earlier deadline.
    deadline_changed: Notify,
    /// Notifies the task that it must open a new stream.
    reconnect_requested: Notify,
}

struct SharedState {
    state: SessionState<StatusWriter>,
    /// Wakes the request stream when there is something to send.
    request_waker: Option<Waker>,
}

impl Session {
    pub(crate) fn new(clock: Arc<dyn Clock>, random: Arc<dyn Random>, is_plain: bool) -> Arc<Self> {
        Arc::new(Self {
            clock,
            shared: Mutex::new(SharedState {
                state: SessionState::new(random, is_plain),
                request_waker: None,
            }),
            task: Once::new(),
            deadline_changed: Notify::new(),
            reconnect_requested: Notify::new(),
        })
    }

    fn shared(&self) -> MutexGuard<'_, SharedState> {
        // No code panics while holding this mutex, so its value is consistent even if it is poisoned.
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` under the mutex, and then wakes the tasks that need to react.
    fn update<T>(&self, change: impl FnOnce(&mut SessionState<StatusWriter>) -> T) -> T {
        let mut shared = self.shared();
        let state = &mut shared.state;
        let result = change(state);

        let has_earlier_deadline = state.take_earlier_deadline();
        let has_to_reconnect = std::mem::take(&mut state.has_to_reconnect);
        // Order: drop these after the mutex is released. One of them may hold the last reference to the client, and
        // dropping the client locks the mutex again.
        let finished_unlocks = take_items(&mut state.finished_unlocks);
        // Order: wake the callers after the mutex is released too, or their next calls would block on it.
        let callers = take_items(&mut state.answered_callers);
        state.answers_since_sent += callers.as_ref().map_or(0, Vec::len);
        let waker = if state.has_to_send() || state.is_finished() {
            shared.request_waker.take()
        } else {
            None
        };
        drop(shared);

        if let Some(callers) = callers {
            for caller in callers {
                caller.wake();
            }
        }
        if let Some(waker) = waker {
            waker.wake();
        }
        if has_earlier_deadline {
            self.deadline_changed.notify_one();
        }
        if has_to_reconnect {
            self.reconnect_requested.notify_one();
        }
        drop(finished_unlocks);
        result
    }

    /// Ends the session after all unlocks are done. The client must not request new locks.
    pub(crate) fn end_when_idle(&self) {
        let waker = {
            let mut shared = self.shared();
            shared.state.ends_when_idle = true;
            shared.request_waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        self.deadline_changed.notify_one();
    }

    /// Releases a held lock or cancels a waiting request. Returns false if the lock has already ended or is being
    /// unlocked.
    pub(crate) fn unlock(&self, id: u64, outcome: Outcome, unfinished: UnfinishedUnlock) -> bool {
        let now = self.clock.now();
        self.update(|state| state.unlock(id, outcome, unfinished, now))
    }

    fn unlock_all(&self, inner: &Arc<ClientState>) {
        let now = self.clock.now();
        self.update(|state| state.unlock_all(|| UnfinishedUnlock::new(inner), now));
    }

    pub(crate) fn notice_stall(&self) {
        let now = self.clock.now();
        self.update(|state| state.notice_stall(now));
    }

    pub(crate) fn can_send_chain(&self) -> bool {
        self.shared().state.can_send_chain()
    }

    /// True after the client was closed.
    pub(crate) fn rejects_locks(&self) -> bool {
        self.shared().state.rejects_locks
    }

    /// Stops tracking a hold without unlocking it, so that the server keeps it until its lease expires. Returns false
    /// if the hold has already ended.
    pub(crate) fn detach(&self, id: u64) -> bool {
        self.update(|state| state.detach(id))
    }
}

/// Moves all items out of `list`, which keeps its capacity for the next ones. Returns `None` if it is empty.
fn take_items<T>(list: &mut Vec<T>) -> Option<Vec<T>> {
    if list.is_empty() {
        return None;
    }
    Some(list.split_off(0))
}

/// Unlocks all of a client's locks, except those that a callback will release, and rejects new requests.
pub(crate) fn unlock_all(inner: &Arc<ClientState>) {
    inner.session.unlock_all(inner);
    let plain = std::mem::take(&mut *inner.plain_sessions());
    for session in plain.iter().filter_map(Weak::upgrade) {
        session.unlock_all(inner);
    }
}
