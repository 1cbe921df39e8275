//! Emits the events of committed steps and starts the leases that they grant (rules G1, T2).
//!
//! "Release" here means making a step visible to clients. For unlocking, see `end`.

use crate::output::{Effect, EffectDetails, Event, LeaseStart};
use crate::shard::{Shard, Step};
use crate::types::Time;

/// Bound: the capacity for effects or changes that a [`Step`] keeps for reuse.
const KEPT_CAPACITY_MAX: usize = 256;

impl Shard {
    /// Sends the events of a step, and starts the leases of its grants. The changes of the step must already be
    /// committed.
    ///
    /// A client measures its lease from the latest of its messages that the server had received when it sent the grant.
    /// The server therefore reads `clock` after sending, and starts the lease at that time (T2). A grant cannot expire
    /// before it is released.
    pub fn release(&mut self, mut step: Step, clock: impl Fn() -> Time, send: impl FnMut(Effect)) {
        self.release_next(&mut step, clock, send);
    }

    /// As [`Shard::release`], for the oldest of the steps that [`Shard::apply_into`] has collected.
    pub fn release_next(&mut self, steps: &mut Step, clock: impl Fn() -> Time, mut send: impl FnMut(Effect)) {
        self.release_with_details(steps, clock, |effect, _| send(effect));
    }

    /// As [`Shard::release_next`], with the details of those effects that have some.
    pub fn release_with_details(
        &mut self,
        steps: &mut Step,
        clock: impl Fn() -> Time,
        mut send: impl FnMut(Effect, Option<&EffectDetails>),
    ) {
        if !steps.lengths.is_empty() {
            self.oldest_pending_step = self.oldest_pending_step.wrapping_add(1);
        }
        let length = steps.lengths.pop_front().unwrap_or_default();
        for _ in 0..length.turn_notices {
            steps.turn_notices.pop_front();
        }

        // The clock is only read if necessary: once before the first grant with `max_hold` is sent, and once after all
        // events.
        let mut sending_at = None;
        for _ in 0..length.effects {
            if let Some(Effect::Push {
                event: Event::Granted(granted),
                ..
            }) = steps.effects.front_mut()
                && granted.max_hold_left.is_some()
                && let Some(left) = self.max_hold_left(granted.ticket, *sending_at.get_or_insert_with(&clock))
            {
                // The commit has taken some time, which counts towards `max_hold`.
                granted.ttl = granted.ttl.min(left);
                granted.max_hold_left = Some(left);
            }

            let details = steps
                .details
                .front()
                .filter(|next| next.effect_number == steps.first_effect);
            if let Some(effect) = steps.effects.pop_front() {
                send(effect, details.map(|numbered| &numbered.details));
            }
            if details.is_some() {
                steps.details.pop_front();
            }
            steps.first_effect += 1;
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

        // Frees the memory of a burst, and extras that the caller has not taken.
        let is_large = steps.effects.capacity().max(steps.changes.capacity()) > KEPT_CAPACITY_MAX;
        if steps.lengths.is_empty() && (is_large || !steps.extras.is_empty()) {
            *steps = Step::default();
        }
    }
}
