//! Starts a lock request in a session, and ends it when the caller drops it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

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
    /// The lock was unlocked, or left to its lease, so dropping this does not unlock.
    pub is_ended: AtomicBool,
}

impl LockHandle {
    /// Returns why the lock was lost, or else why it is lost if its current lease runs out.
    pub(crate) fn reason_at_lease_end(&self) -> LostReason {
        // Order: a loss removes the entry, so the status is read last.
        let expected = self
            .session
            .update(|state| state.locks.get(&self.id).map(reason_at_lease_end));
        let reported = self.status.read().lost_reason.clone();
        reported.or(expected).unwrap_or(LostReason::Unconfirmed)
    }

    /// Returns true if a server has put the request into its queue.
    pub(crate) fn has_had_ticket(&self) -> bool {
        let state = &self.session.shared().state;
        state.locks.get(&self.id).is_some_and(LockEntry::has_had_ticket)
    }

    /// Returns true if the grant has arrived, even if the caller has not received it yet.
    pub(crate) fn is_granted(&self) -> bool {
        let state = &self.session.shared().state;
        state.locks.get(&self.id).is_some_and(LockEntry::is_held)
    }

    /// Lets the next unlock report that `max_hold` has ended the work.
    pub(crate) fn set_max_hold_reached(&self) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_max_hold_reached = true;
            }
        });
    }

    /// Lets the next unlock report whether the request of an operator has stopped the work.
    pub(crate) fn set_stopped_by_revoke(&self, is_stopped: bool) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_stopped_by_revoke = Some(is_stopped);
            }
        });
    }

    /// Lets the next unlock report that the work was stopped on purpose.
    pub(crate) fn set_stopped(&self) {
        self.session.update(|state| {
            if let Some(entry) = state.locks.get_mut(&self.id) {
                entry.end_causes.is_stopped = true;
            }
        });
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
    // Remove ended sessions only if the list is full, and then leave room for as many again, so that few requests pay
    // for this.
    if all.len() == all.capacity() {
        all.retain(|session| session.strong_count() > 0);
        let room = all.len() + 16;
        all.reserve(room);
    }
    all.push(Arc::downgrade(&session));
    drop(all);
    // Order: check this after the session was added to the list. If the client is closed later, it finds the session
    // there.
    if inner.session.rejects_locks() {
        session.unlock_all(inner);
    }
    session
}

/// Requests a lock. The first request of a session starts its task.
pub(crate) fn request_lock(inner: Arc<ClientState>, options: Arc<LockOptions>) -> LockHandle {
    let (writer, status) = status::channel();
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
        // Ids start at 1, so 0 does not belong to any lock.
        id: id.unwrap_or_default(),
        is_ended: AtomicBool::new(false),
    }
}

/// Requests as many of these locks as can form a chain on the current stream, which may be none. The session is locked
/// while it takes them from `members`.
pub(crate) fn request_chain(
    inner: &Arc<ClientState>,
    members: impl Iterator<Item = Arc<LockOptions>>,
) -> Vec<LockHandle> {
    let mut taken = Vec::new();
    let requests = members.map(|options| {
        let (writer, status) = status::channel();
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
