//! The status that the journal writer publishes to the rest of the server.

use ticketlock_core::types::Time;

use super::write_times::WriteTimes;
use crate::store::types::Role;
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering, watch};

pub(super) struct WriterStatus {
    pub(super) role: watch::Sender<Role>,
    pub(super) standby: StandbyStatus,
    pub(super) active: ActiveStatus,
    /// The reason why the store has failed, if it has.
    pub(super) failure: watch::Sender<Option<String>>,
    /// True once the writer has exited.
    pub(super) ended: watch::Sender<bool>,
    pub(super) write_times: Mutex<WriteTimes>,
    /// True once this server has caught up with a shared journal, or has been active on it.
    pub(super) has_loaded: AtomicBool,
    /// True if there is no space for new locks.
    is_full: AtomicBool,
    /// The number of rollbacks that this server has detected.
    pub(super) rollbacks: AtomicU64,
    /// When the grant pause after a rollback ends, on the writer's clock. Remains set after the pause, until no ticket
    /// is in doubt.
    pub(super) pause_end: Mutex<Option<Time>>,
    /// True if a restore is the only reason for `pause_end`.
    pub(super) is_restore_pause: AtomicBool,
}

/// Whether a standby can become active. Empty while this server is active.
#[derive(Default)]
pub(super) struct StandbyStatus {
    /// The error from the latest attempt to access the journal, if it failed.
    pub(super) problem: Mutex<Option<String>>,
    /// Why the database is full. Set when a write fails for lack of space and leaves this server a standby, and cleared
    /// once any server writes again.
    pub(super) full_reason: Mutex<Option<&'static str>>,
    /// Until when the standby counts as caught up, unless it reaches a later entry first.
    pub(super) caught_up_until: Mutex<Time>,
}

/// The figures of the active role. They keep their last values after a step-down.
#[derive(Default)]
pub(super) struct ActiveStatus {
    /// True if this server last became active by taking over from a server with a different address.
    pub(super) is_take_over: AtomicBool,
    /// The size of the journal entries that are still needed.
    pub(super) used_bytes: AtomicU64,
    /// The number of writes that were retried because their outcome was unknown.
    pub(super) repeated_writes: AtomicU64,
}

impl WriterStatus {
    pub(super) fn new() -> Self {
        Self {
            role: watch::Sender::new(Role::Standby {
                active_address: "".into(),
            }),
            standby: StandbyStatus::default(),
            active: ActiveStatus::default(),
            failure: watch::Sender::new(None),
            ended: watch::Sender::new(false),
            write_times: Mutex::default(),
            has_loaded: AtomicBool::new(false),
            is_full: AtomicBool::new(false),
            rollbacks: AtomicU64::new(0),
            pause_end: Mutex::default(),
            is_restore_pause: AtomicBool::new(false),
        }
    }

    /// Sets the role, and notifies the service only if it changed.
    pub(super) fn set_role(&self, role: Role) {
        self.role.send_if_modified(|current| {
            let is_modified = *current != role;
            *current = role;
            is_modified
        });
    }

    /// Publishes that a standby has taken over and loaded the journal.
    pub(super) fn become_active(&self) {
        self.set_full_reason(None);
        *self.standby.caught_up_until.lock() = Time::default();
        self.has_loaded.store(true, Ordering::Relaxed);
        self.set_role(Role::Active);
    }

    /// Records whether the database is too full for any server to be active. Returns true if the value changed.
    pub(super) fn set_full_reason(&self, reason: Option<&'static str>) -> bool {
        let has_changed = std::mem::replace(&mut *self.standby.full_reason.lock(), reason) != reason;
        if has_changed {
            // Notify the service even though the role is unchanged, because a standby includes the reason in its
            // rejections.
            self.role.send_if_modified(|role| *role != Role::Active);
        }
        has_changed
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }
}
