//! What the session records for an [`observed`](super::observed) lock. The notes are part of the request's options, so
//! they survive requeues, chains and partition redirects, each of which creates a new status.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::platform::Clock;
use crate::types::key_state::Holder;

pub(crate) struct LockNotes {
    /// The names of the metadata entries that the observer has added.
    pub added_names: Vec<String>,
    clock: Arc<dyn Clock>,
    facts: Mutex<Facts>,
}

#[derive(Default)]
struct Facts {
    /// The last holder that a `Queued` event has named.
    blocker: Option<Holder>,
    /// When the client learned of the lock's loss, on its clock.
    lost_at: Option<Duration>,
}

impl LockNotes {
    pub(crate) fn new(clock: Arc<dyn Clock>, added_names: Vec<String>) -> Self {
        Self {
            added_names,
            clock,
            facts: Mutex::default(),
        }
    }

    pub(crate) fn set_blocker(&self, holder: Holder) {
        self.facts().blocker = Some(holder);
    }

    pub(crate) fn take_blocker(&self) -> Option<Holder> {
        self.facts().blocker.take()
    }

    pub(crate) fn set_lost(&self) {
        self.facts().lost_at = Some(self.clock.now());
    }

    pub(crate) fn lost_at(&self) -> Option<Duration> {
        self.facts().lost_at
    }

    fn facts(&self) -> MutexGuard<'_, Facts> {
        // No code panics while holding this mutex, so its value is consistent even if it is poisoned.
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
