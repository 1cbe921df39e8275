//! Adaptive commit delay: decides whether the writer waits for the releases of the locks that it has just granted.
//!
//! After a short critical section, the release arrives one round trip after the grant. If the writer had started its
//! next entry by then, the release would wait for that entry's fsync and then for its own. Waiting for it first delays
//! the queued requests, which pays off only if it arrives well within the time of an fsync. So the writer compares the
//! gain and the cost of each delay, and losses suspend it.
//!
//! Clients in a closed loop also follow each release with a lock request, so the writer then waits for those too.

use std::time::Duration;

use ticketlock_core::types::Time;

use super::inbox::Queued;

/// Bound: the longest delay. Tokio's timer can add about a millisecond. Time stands still in the shuttle checker, so a
/// delay would never time out there.
const TIMEOUT_MAX: Duration = Duration::from_millis(if cfg!(feature = "shuttle") { 0 } else { 2 });
/// A delay adds this multiple of its loss per request to the backoff, or subtracts this multiple of its gain.
///
/// Bound: in the long run, delays that do not pay off take less than 1% of the writer's time.
const BACKOFF_FACTOR: u32 = 512;
/// Delays are only suspended while the backoff exceeds this, so occasional losses have no effect.
const BACKOFF_TOLERATED: Duration = Duration::from_secs(4);
/// A batch of at least this size counts as a closed loop if almost nothing arrived while it was written. Random arrivals
/// that fill such a batch rarely pause for that long.
const CLOSED_LOOP_REQUESTS_MIN: usize = 16;

/// The requests that the replies to a durable write may trigger.
#[derive(Clone, Copy)]
pub(super) struct FollowUps {
    /// The queue once all of them have arrived.
    pub(super) complete: Queued,
    /// When the write was acknowledged.
    pub(super) since: Time,
    pub(super) write_time: Duration,
}

/// Returns the queue to expect after this number of `replies`, which contain `grants`, or `None` if they trigger nothing.
pub(super) fn expected_queue(queued: Queued, replies: usize, grants: usize) -> Option<Queued> {
    let is_closed_loop = replies >= CLOSED_LOOP_REQUESTS_MIN && queued.requests <= replies / 32;
    if is_closed_loop {
        let requests = queued.requests + replies;
        return Some(Queued { requests, ..queued });
    }
    let releases = queued.releases + grants;
    (grants > 0).then_some(Queued { releases, ..queued })
}

/// A delay that has ended.
pub(super) struct Delay {
    pub(super) waited: Duration,
    /// The number of requests that were queued when it started.
    pub(super) delayed: usize,
    /// The number of requests that arrived meanwhile.
    pub(super) joined: usize,
}

#[derive(Default)]
pub(super) struct CommitDelay {
    backoff_until: Time,
}

impl CommitDelay {
    /// Returns until when to wait for the follow-ups, or `None` if the writer should not wait.
    pub(super) fn deadline(&self, expected: FollowUps, now: Time) -> Option<Time> {
        let deadline = expected.since.after(TIMEOUT_MAX.min(expected.write_time));
        let is_suspended = self.backoff_until > now.after(BACKOFF_TOLERATED);
        (now < deadline && !is_suspended).then_some(deadline)
    }

    /// Records what a delay has achieved. Without it, the requests that joined would have been written one
    /// `write_time` after it started. Random arrivals alone therefore result in a loss on average.
    pub(super) fn record(&mut self, delay: &Delay, write_time: Duration, now: Time) {
        // Cap the wait. Anything longer means that the process stalled, which says nothing about the clients.
        let waited = delay.waited.min(2 * TIMEOUT_MAX);
        let joined_share = delay.joined as f64 / (delay.joined + delay.delayed).max(1) as f64;
        let gain = write_time.mul_f64(joined_share);

        let backoff = self.backoff_until.since(now) + waited * BACKOFF_FACTOR;
        self.backoff_until = now.after(backoff.saturating_sub(gain * BACKOFF_FACTOR));
    }
}
