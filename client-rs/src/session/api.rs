//! The operations of the state machine that callers use.

use std::sync::Arc;
use std::time::Duration;

use super::state::{LockEntry, LockObserver, SessionState, ids_in_order};
use super::unlocks::PendingUnlock;
use crate::Error;
use crate::lock_options::LockOptions;
use crate::types::{LostReason, Outcome};

impl<C: LockObserver> SessionState<C> {
    /// Adds a request for a lock, and returns its id. If new locks are rejected, it drops `observer` and returns
    /// `None`.
    pub(super) fn request(&mut self, options: Arc<LockOptions>, observer: C) -> Option<u64> {
        if self.rejects_locks {
            return None;
        }
        let id = self.next_id();
        self.locks.insert(id, LockEntry::new(options, observer, self.is_plain));
        self.send_lock_request(id, false);
        Some(id)
    }

    /// Unlocks, or leaves the queue. Returns false if the lock has ended already, or is being unlocked.
    pub(super) fn unlock(&mut self, id: u64, outcome: Outcome, unfinished: C::Unlock, now: Duration) -> bool {
        let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking) else {
            self.finished_unlocks.push(unfinished);
            return false;
        };
        if entry.is_backing_off && !entry.was_sent {
            // The server does not know the request, and has enough to do.
            self.locks.remove(&id);
            self.finished_unlocks.push(unfinished);
            return false;
        }
        entry.is_unlocking = true;
        self.start_unlock(PendingUnlock {
            lock_id: id,
            outcome,
            unfinished: Some(unfinished),
            started: now,
            is_overdue: false,
        });
        true
    }

    /// Unlocks all locks, and rejects new requests.
    pub(super) fn unlock_all(&mut self, unfinished: impl Fn() -> C::Unlock, now: Duration) {
        self.rejects_locks = true;
        for id in ids_in_order(&self.locks, |entry| !entry.is_unlocking) {
            if let Some(entry) = self.locks.get_mut(&id) {
                entry.mark_lost(LostReason::Closed);
                entry.report_error(Error::Closed);
                self.unlock(id, Outcome::default(), unfinished(), now);
            }
        }
    }

    /// Removes a hold without an unlock, so that it remains until its lease ends. Returns false if it had already
    /// ended.
    pub(super) fn detach(&mut self, id: u64) -> bool {
        let is_held = |entry: &LockEntry<C>| !entry.is_unlocking && entry.status.lost_reason.is_none();
        self.locks.get(&id).is_some_and(is_held) && self.locks.remove(&id).is_some()
    }
}
