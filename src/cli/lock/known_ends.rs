//! Decides when the command has to stop: one margin before the earliest of its lease's expiry, `--max-hold` and the
//! deadline of a revoke. All times are on the boot clock.

use std::time::Duration;

use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Guard, LostReason, ReleaseRequest};

use crate::cli::args::{LockArgs, OnLost};
use crate::cli::supervisor::ipc::Deadline;

/// All of the command's processes must be dead this long before the lock ends, because a busy machine can delay the
/// supervisor. A short limit reduces this time.
const KILL_MARGIN: Duration = Duration::from_secs(1);

/// The times at which a held lock is known to end.
pub struct KnownEnds<'a> {
    guard: &'a Guard,
    /// `--grace`, or zero if the command only gets SIGKILL.
    grace: Duration,
    max_hold: Option<End>,
    /// Every revoke request, because a repeated one must not postpone the stop.
    revokes: Vec<End>,
}

#[derive(Clone)]
struct End {
    time: Duration,
    /// The length of the limit, on which the margin depends: the TTL, `--max-hold`, or `revoke --within`.
    limit: Duration,
    reason: LostReason,
}

impl<'a> KnownEnds<'a> {
    /// Call this as soon as the lock is granted.
    pub fn new(guard: &'a Guard, args: &LockArgs) -> Self {
        let max_hold = args.max_hold.map(|limit| End {
            time: BootClock.now().saturating_add(limit),
            limit,
            reason: LostReason::MaxHold,
        });
        Self {
            guard,
            grace: match args.on_lost {
                OnLost::Term => args.grace,
                OnLost::Kill | OnLost::Ignore => Duration::ZERO,
            },
            max_hold,
            revokes: Vec::new(),
        }
    }

    /// Call this as soon as the request arrives.
    pub fn add_revoke(&mut self, request: ReleaseRequest) {
        let ReleaseRequest { by, message, within } = request;
        // As for a lease, allow for 2% of clock drift.
        let left = within - within / 50;
        self.revokes.push(End {
            time: BootClock.now().saturating_add(left),
            limit: within,
            reason: LostReason::Revoked { by, message },
        });
    }

    /// Returns the time between `--signal` and SIGKILL if the lock ends without notice.
    pub fn grace(&self) -> Duration {
        self.margin(self.guard.ttl())
    }

    /// Returns when to stop the command unless the lease is renewed.
    pub fn deadline(&self) -> Deadline {
        let mut earliest = self.deadline_of(&self.lease_end());
        for end in self.fixed_ends() {
            let Deadline { ask_at, kill_at } = self.deadline_of(end);
            earliest.ask_at = earliest.ask_at.min(ask_at);
            earliest.kill_at = earliest.kill_at.min(kill_at);
        }
        earliest
    }

    /// Returns why the command is stopped at the [`deadline`](Self::deadline).
    pub fn reason(&self) -> LostReason {
        let lease_end = self.lease_end();
        let ends = self.fixed_ends().chain([&lease_end]);
        let earliest = ends.min_by_key(|end| self.deadline_of(end).ask_at);
        earliest.unwrap_or(&lease_end).reason.clone()
    }

    fn fixed_ends(&self) -> impl Iterator<Item = &End> {
        self.max_hold.iter().chain(&self.revokes)
    }

    /// Returns the expiry of the current lease. The server cuts the last lease short at `--max-hold` or at the deadline
    /// of a revoke, so that lease has the margin and the reason of that limit.
    fn lease_end(&self) -> End {
        let ttl = self.guard.ttl();
        let reason = self.guard.reason_at_lease_end();
        let time = BootClock.now() + self.guard.promised_for();

        // The client counts a lease from its request and subtracts the drift, so it ends a little before the limit.
        let is_reached = |end: &&End| end.time <= time + ttl / 10;
        let cut_by = match reason {
            LostReason::MaxHold => self.max_hold.clone(),
            // This may also be a full lease that can still be renewed, so its margin must not exceed the usual one.
            _ => self.revokes.iter().find(is_reached).map(|end| End {
                limit: end.limit.min(ttl),
                ..end.clone()
            }),
        };
        match cut_by {
            Some(end) => End { time, ..end },
            None => End {
                time,
                limit: ttl,
                reason,
            },
        }
    }

    fn margin(&self, limit: Duration) -> Duration {
        self.grace.min(limit / 3)
    }

    fn deadline_of(&self, end: &End) -> Deadline {
        let margin = self.margin(end.limit);
        let kill_margin = KILL_MARGIN.min(end.limit / 10);
        // With a short `--grace`, ask earlier, so that the command gets two thirds of the margin before SIGKILL.
        let ask_margin = margin.max(kill_margin + margin * 2 / 3);
        Deadline {
            ask_at: end.time.saturating_sub(ask_margin),
            kill_at: end.time.saturating_sub(kill_margin),
        }
    }
}
