//! Starts a lock request in a session, and unlocks or cancels it when the caller drops its handle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::deadlines::reason_at_lease_end;
use super::entry::LockEntry;
use super::{Session, UnfinishedUnlock, task};
use crate::client::state::ClientState;
use crate::lock::options::LockOptions;
use crate::lock::status::{self, StatusReader};
use crate::types::{LostReason, Outcome};

/// The caller's side of a lock request, while it waits and while it holds the lock. Dropping it unlocks.
pub(crate) struct LockHandle {
    pub inner: Arc<ClientState>,
    pub options: Arc<LockOptions>,
    pub status: StatusReader,
    /// The session that the request belongs to.
    pub session: Arc<Session>,
    /// The id of the request within the session.
    pub id: u64,
    /// The lock has been unlocked or detached, so dropping the handle does not unlock it.
    pub is_ended: AtomicBool,
}

impl LockHandle {
    /// Returns why the lock was lost or, if it is still held, the reason that would apply if its current lease expired.
    pub(crate) fn reason_at_lease_end(&self) -> LostReason {
        // Order: read the status last, because a concurrent loss sets the reason and removes the entry.
        let expected = self
            .session
            .update(|state| state.locks.get(&self.id).map(reason_at_lease_end));
        let reported = self.status.read().lost_reason.clone();
        reported.or(expected).unwrap_or(LostReason::Unconfirmed)
    }

    /// Returns true if a server has queued or granted the request.
    pub(crate) fn has_had_ticket(&self) -> bool {
        let state = &self.session.shared().state;
        state.locks.get(&self.id).is_some_and(LockEntry::has_had_ticket)
    }

    /// Returns true if the grant has arrived, even if the caller has not received it yet.
    pub(crate) fn is_granted(&self) -> bool {
        let state = &self.session.shared().state;
        state.locks.get(&self.id).is_some_and(LockEntry::is_held)
    }

    /// Returns how much longer the caller should wait for the confirmation of a withheld grant, although its wait
    /// timeout has expired. Returns `None` if it should stop waiting.
    pub(crate) fn overrun_left(&self) -> Option<Duration> {
        let now = self.inner.clock.now();
        let state = &self.session.shared().state;
        let confirm_by = state.locks.get(&self.id)?.hold()?.confirm_by?;
        (now < confirm_by).then(|| confirm_by.saturating_sub(now))
    }

    /// Returns true if the request is queued on a server that is responding.
    pub(crate) fn is_waiting_in_queue(&self) -> bool {
        let now = self.inner.clock.now();
        self.session.shared().state.is_waiting_in_queue(self.id, now)
    }

    /// Makes the next unlock report that the job was stopped because of `max_hold`.
    pub(crate) fn set_max_hold_reached(&self) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_max_hold_reached = true;
            }
        });
    }

    /// Makes the next unlock report whether an operator's revoke stopped the job.
    pub(crate) fn set_stopped_by_revoke(&self, is_stopped: bool) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_stopped_by_revoke = Some(is_stopped);
            }
        });
    }

    /// Makes the next unlock report that the job was stopped on purpose.
    pub(crate) fn set_stopped(&self) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_stopped = true;
            }
        });
    }

    /// While this is true, closing the client reports the lock as lost, but does not release it.
    pub(crate) fn set_executing(&self, is_executing: bool) {
        if let Some(entry) = self.session.shared().state.locks.get_mut(&self.id) {
            entry.is_executing = is_executing;
        }
    }

    /// Starts the unlock. Returns false if the lock has ended already, or is being unlocked.
    pub(crate) fn unlock(&self, outcome: Outcome) -> bool {
        self.is_ended.store(true, Ordering::Relaxed);
        let unfinished = UnfinishedUnlock::new(&self.inner);
        self.session.unlock(self.id, outcome, unfinished)
    }
}

impl Drop for LockHandle {
    fn drop(&mut self) {
        if !*self.is_ended.get_mut() {
            self.unlock(Outcome::default());
        }
    }
}

/// Returns the session for a new lock: the shared one, or a new one with `plain_streams`.
fn session_for_lock(inner: &Arc<ClientState>) -> Arc<Session> {
    if !inner.plain_streams {
        return Arc::clone(&inner.session);
    }
    let is_plain = true;
    let session = Session::new(Arc::clone(&inner.clock), Arc::clone(&inner.random), is_plain);
    let mut all = inner.plain_sessions();
    // Amortize the cleanup: prune finished sessions only when the list is full, and then reserve room for as many
    // again.
    if all.len() == all.capacity() {
        all.retain(|session| session.strong_count() > 0);
        let room = all.len() + 16;
        all.reserve(room);
    }
    all.push(Arc::downgrade(&session));
    drop(all);
    // Order: check for a closed client after adding the session to the list, so that a later close finds the session
    // there.
    if inner.session.rejects_locks() {
        session.unlock_all(inner);
    }
    session
}

/// Requests a lock. The first request of a session starts its task.
pub(crate) fn request_lock(inner: Arc<ClientState>, options: Arc<LockOptions>) -> LockHandle {
    let (writer, status) = status::channel(Arc::clone(&inner.transport.log));
    let session = session_for_lock(&inner);
    let id = session.update(|state| state.request(Arc::clone(&options), writer));
    if id.is_some() {
        session.task.call_once(|| task::start(&inner, &session));
    }
    LockHandle {
        inner,
        options,
        status,
        session,
        // IDs start at 1, so the 0 of a rejected request matches no lock.
        id: id.unwrap_or_default(),
        is_ended: AtomicBool::new(false),
    }
}

/// Sends as many of `candidates` as can form a chain on the current stream, possibly none. The iterator runs with the
/// session's mutex held.
pub(crate) fn request_chain(
    inner: &Arc<ClientState>,
    candidates: impl Iterator<Item = Arc<LockOptions>>,
) -> Vec<LockHandle> {
    let mut taken = Vec::new();
    let requests = candidates.map(|options| {
        let (writer, status) = status::channel(Arc::clone(&inner.transport.log));
        taken.push((Arc::clone(&options), status));
        (options, writer)
    });
    let ids = inner.session.update(|state| state.request_chain(requests));

    let handles = ids.into_iter().zip(taken).map(|(id, (options, status))| LockHandle {
        inner: Arc::clone(inner),
        options,
        status,
        session: Arc::clone(&inner.session),
        id,
        is_ended: AtomicBool::new(false),
    });
    handles.collect()
}
