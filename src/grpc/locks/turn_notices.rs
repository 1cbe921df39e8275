//! Repeats a session's turn notice until the request is granted, so that the client's answer is always recent (G9).
//!
//! The shard sends only the first notice. A shard timer could repeat it, but each of its steps would cost a commit on a
//! shared store.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use ticketlock_core::session::TURN_NOTICE_PERIOD;
use ticketlock_core::types::Time;
use tokio::sync::OwnedSemaphorePermit;

use crate::service::{Clock, Session};

/// The time from a client's message to its next notice. With the round trip, it must stay below the 20 ms for which a
/// message allows a final grant.
const REPEAT_AFTER: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct TurnNotices {
    /// The calls that were notified, oldest first, each with the time at which its notices end.
    ///
    /// Bound: the notices of one `TURN_NOTICE_PERIOD`.
    calls: VecDeque<(u64, Time)>,
    /// Held while there are `calls`.
    permit: Option<OwnedSemaphorePermit>,
    /// When to send the next notice. `None` until the client has answered the previous one.
    due_at: Option<Time>,
    /// May expire before `due_at`, because a busy client would otherwise reset it with each message.
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl TurnNotices {
    /// Records the shard's notice for `call`, which the caller sends now. If too many other sessions are repeating
    /// theirs, this one is not repeated.
    pub(super) fn start(&mut self, call: u64, now: Time, session: &Session) {
        self.permit = self.permit.take().or_else(|| session.permit_to_repeat_notices());
        if self.permit.is_none() {
            return;
        }

        while self.calls.front().is_some_and(|(_, until)| *until <= now) {
            self.calls.pop_front();
        }
        self.calls.push_back((call, now.after(TURN_NOTICE_PERIOD)));
        self.due_at = None;
    }

    /// Records a message from the client. Any message answers a notice, and postpones the next one.
    #[inline]
    pub(super) fn hear(&mut self, now: Time) {
        if !self.calls.is_empty() {
            self.due_at = Some(now.after(REPEAT_AFTER));
        }
    }

    /// Returns true if the caller must send a notice now. Otherwise, wakes the task when the next one is due.
    #[inline]
    pub(super) fn poll_due(&mut self, context: &mut Context<'_>, clock: Clock, session: &Session) -> bool {
        if self.calls.is_empty() {
            return false;
        }

        // One notice serves all of the session's requests, so only the newest that still waits matters.
        while self.calls.back().is_some_and(|(call, _)| !session.is_waiting(*call)) {
            self.calls.pop_back();
        }
        if self.calls.back().is_none_or(|(_, until)| *until <= clock.now()) {
            *self = Self::default();
            return false;
        }

        let Some(due_at) = self.due_at else { return false };
        while clock.now() < due_at {
            let timer = self
                .timer
                .get_or_insert_with(|| Box::pin(async move { clock.sleep_until(due_at).await }));
            if timer.as_mut().poll(context).is_pending() {
                return false;
            }
            self.timer = None;
        }
        self.due_at = None;
        self.timer = None;
        true
    }
}
