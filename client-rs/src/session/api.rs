//! The operations of the state machine that callers use.

use std::sync::Arc;
use std::time::Duration;

use super::state::{LockEntry, LockObserver, SessionState};
use super::unlocks::PendingUnlock;
use crate::Error;
use crate::lock::LockOptions;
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

    /// Unlocks, or leaves the queue.
    pub(super) fn unlock(&mut self, id: u64, outcome: Outcome, observer: C::Unlock, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking) else {
            return self.finished_unlocks.push(observer);
        };
        entry.is_unlocking = true;
        self.start_unlock(PendingUnlock {
            lock_id: id,
            outcome,
            observer: Some(observer),
            started: now,
            is_overdue: false,
        });
    }

    /// Unlocks all locks, and rejects new requests. `observers` contains one observer for each lock.
    pub(super) fn unlock_all(&mut self, mut observers: impl Iterator<Item = C::Unlock>, now: Duration) {
        self.rejects_locks = true;
        let ids: Vec<u64> = self.locks.keys().copied().collect();
        for id in ids {
            if let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking) {
                entry.mark_lost(LostReason::Closed);
                entry.report_error(Error::Closed);
                let Some(observer) = observers.next() else { return };
                self.unlock(id, Outcome::default(), observer, now);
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
