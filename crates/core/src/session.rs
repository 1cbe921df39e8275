//! The state of a client session that the locking rules need (rules Q2, G9, G10).

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use core::time::Duration;

use crate::types::Time;

/// How long a session repeats a turn notice while its request keeps waiting (G9). After a longer hold, one more round
/// trip for the handoff hardly matters.
pub const TURN_NOTICE_PERIOD: Duration = Duration::from_millis(500);

/// A client's session: one stream that multiplexes many requests. The requests all share this value, so that a client
/// message does not have to visit each request's shard. The locking rules treat it as an input, like the current time,
/// and write only `has_missed_grant`.
#[derive(Debug)]
pub struct ClientSession {
    pub(crate) id: u64,
    accepts_final_grants: AtomicBool,
    accepts_turn_notices: bool,
    heard_at: AtomicU64,
    /// True if a brief grant was made and withdrawn since the client's last message (G10).
    has_missed_grant: AtomicBool,
}

impl ClientSession {
    /// Creates a session. `id` must be unique among the server's sessions.
    #[must_use]
    pub fn new(id: u64, accepts_final_grants: bool, now: Time) -> Self {
        Self {
            id,
            accepts_final_grants: AtomicBool::new(accepts_final_grants),
            accepts_turn_notices: false,
            heard_at: AtomicU64::new(now.0),
            has_missed_grant: AtomicBool::new(false),
        }
    }

    /// Sets whether the client answers turn notices (G9).
    #[must_use]
    pub fn with_turn_notices(mut self, accepts_turn_notices: bool) -> Self {
        self.accepts_turn_notices = accepts_turn_notices;
        self
    }

    /// Records that a message has arrived from the client.
    pub fn hear(&self, now: Time) {
        // No lease depends on this timestamp. It only determines whether a grant needs an ack.
        self.heard_at.store(now.0, Ordering::Relaxed);
        self.has_missed_grant.store(false, Ordering::Relaxed);
    }

    /// Disables final grants for a session that is closing. Call this before detaching its requests one by one, because
    /// ending one request can grant another.
    pub fn close(&self) {
        self.accepts_final_grants.store(false, Ordering::Relaxed);
    }

    pub(crate) fn accepts_final_grants(&self) -> bool {
        self.accepts_final_grants.load(Ordering::Relaxed)
    }

    pub(crate) fn accepts_turn_notices(&self) -> bool {
        self.accepts_turn_notices && self.accepts_final_grants()
    }

    pub(crate) fn set_missed_grant(&self) {
        self.has_missed_grant.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_missed_grant(&self) -> bool {
        self.has_missed_grant.load(Ordering::Relaxed)
    }

    pub(crate) fn heard_at(&self) -> Time {
        Time(self.heard_at.load(Ordering::Relaxed))
    }
}

impl PartialEq for ClientSession {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for ClientSession {}
