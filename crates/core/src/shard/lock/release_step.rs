//! Emits the events of committed steps and starts the leases that they grant (rules G1, T2).
//!
//! "Release" here means making a step visible to clients. For unlocking, see `end.rs`.

use crate::output::{Effect, Event, LeaseStart, Step};
use crate::shard::Shard;
use crate::types::Time;

/// Bound: the largest capacity of the effect and change buffers that a [`Step`] keeps for reuse.
const KEPT_CAPACITY_MAX: usize = 256;

impl Shard {
    /// Sends the events of the oldest step in `steps`, which must be committed, and starts the leases that it grants.
    ///
    /// A client measures its lease from the last of its messages that reached the server before the grant was sent. The
    /// server therefore reads `clock` after sending, and starts the lease at that time (T2). A grant cannot expire
    /// before its step is released.
    pub fn release_step(&mut self, steps: &mut Step, clock: impl Fn() -> Time, mut send: impl FnMut(Effect)) {
        if !steps.lengths.is_empty() {
            self.oldest_pending_step = self.oldest_pending_step.wrapping_add(1);
        }
        let length = steps.lengths.pop_front().unwrap_or_default();
        for _ in 0..length.turn_notices {
            steps.turn_notices.pop_front();
        }

        // Read the clock lazily and at most twice: before sending the first grant with `max_hold`, and after sending
        // all events.
        let mut sending_at = None;
        for _ in 0..length.effects {
            if let Some(Effect::Push {
                event: Event::Granted(granted),
                ..
            }) = steps.effects.front_mut()
                && granted.max_hold_left.is_some()
                && let Some(left) = self.max_hold_left(granted.ticket, *sending_at.get_or_insert_with(&clock))
            {
                // Time spent on the commit counts towards `max_hold`.
                granted.ttl = granted.ttl.min(left);
                granted.max_hold_left = Some(left);
            }

            if let Some(effect) = steps.effects.pop_front() {
                send(effect);
            }
        }

        let mut sent_at = None;
        for _ in 0..length.lease_starts {
            let Some(LeaseStart { ticket, mut ttl }) = steps.lease_starts.pop_front() else {
                break;
            };
            if let Some(sending_at) = sending_at
                && let Some(left) = self.max_hold_left(ticket, sending_at)
            {
                ttl = ttl.min(left);
            }
            let now = *sent_at.get_or_insert_with(&clock);
            self.start_lease(ticket, ttl, now);
        }

        // Free buffers that grew during a burst.
        let is_large = steps.effects.capacity().max(steps.changes.capacity()) > KEPT_CAPACITY_MAX;
        if steps.lengths.is_empty() && is_large {
            *steps = Step::new(steps.wall_clock);
        }
    }
}
