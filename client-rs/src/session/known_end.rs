//! Gives a callback time to stop before a *known end* of its lock: the end of `max_hold`, or a revoke's deadline.
//!
//! One margin before that end, the client announces it in the lock's status. Unlike at the [`margin`](super::margin) of
//! an unconfirmed lease, the lock stays held and is renewed, so the callback's unlock is a normal one.

use std::time::Duration;

use super::entry::{Hold, KnownEnd, LockEntry, LockObserver};
use super::margin::margin_of;
use crate::types::LostReason;

impl Hold {
    /// Records that the server will end the lock for `reason` after `left`, unless another end's margin starts earlier.
    /// A message that is repeated after a reconnect, with less time left, therefore does not shorten the margin.
    pub(super) fn add_known_end(&mut self, reason: LostReason, left: Duration, now: Duration) {
        let end = KnownEnd {
            reason,
            at: now.saturating_add(left),
            margin: margin_of(left),
        };
        let margin_start = |end: &KnownEnd| end.at.saturating_sub(end.margin);
        let known_start = self.known_end.as_deref().map(margin_start);
        if known_start.is_none_or(|known_start| margin_start(&end) < known_start) {
            self.known_end = Some(Box::new(end));
        }
    }
}

impl<C> LockEntry<C> {
    /// Returns when to announce the known end, or `None` if there is none to announce.
    pub(super) fn known_end_deadline(&self) -> Option<Duration> {
        let hold = self.hold()?;
        let end = hold.known_end.as_ref()?;
        if !self.options.is_released_by_work || self.status.end_reason().is_some() {
            return None;
        }

        // `end.at` is late by the message's delay, and by the clock drift over the whole limit. The last lease has
        // neither error.
        let at = match self.status.promised_until {
            Some(until) if hold.lease_reaches_deadline() => end.at.min(until),
            _ => end.at,
        };
        Some(at.saturating_sub(end.margin))
    }
}

impl<C: LockObserver> LockEntry<C> {
    /// Announces the known end if its margin has started.
    pub(super) fn check_known_end(&mut self, now: Duration) {
        if self.known_end_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        let Some(end) = self.hold_mut().and_then(|hold| hold.known_end.take()) else {
            return;
        };

        // Order: log first, because the application may exit as soon as its callback is cancelled.
        let key = self.options.key.clone();
        let reason = end.reason.as_str();
        let event = move || tracing::warn!(key, reason, "cancelling the callback because its lock is about to end");
        self.observer.log(event);
        self.update_status(|status| status.coming_end = Some(Box::new(end.reason)));
    }
}
