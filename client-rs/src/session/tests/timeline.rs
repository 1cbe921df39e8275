//! Drives the session's state machine in simulated time, with scripted responses.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

use super::{FixedRandom, lock_options};
use crate::convert;
use crate::lock::options::LockOptions;
use crate::lock::status::{self, StatusReader, StatusWriter};
use crate::session::outbox;
use crate::session::state::{PendingCall, SessionState};
use crate::types::SameOwner;

/// A session whose server responses are scripted by the test. Times are in milliseconds since the first request.
pub(super) struct Timeline {
    pub state: SessionState<StatusWriter>,
    pub now: u64,
    /// The messages that the client has sent, each with its send time.
    pub sent: Vec<(u64, v1::SessionRequest)>,
    /// When the session task would run its timers next, unless the state machine wakes it.
    next_tick: Duration,
}

/// The longest time for which the session task sleeps.
const SLEEP_MAX: Duration = Duration::from_millis(500);

/// A grant with the requested TTL.
pub(super) fn granted() -> Event {
    Event::Granted(v1::Granted {
        fencing_token: 5,
        hold_count: 1,
        ..v1::Granted::default()
    })
}

/// An `UNAVAILABLE` error with this reason.
pub(super) fn unavailable(reason: &str) -> Event {
    Event::Error(v1::SessionError {
        code: tonic::Code::Unavailable.into(),
        reason: reason.to_owned(),
        ..v1::SessionError::default()
    })
}

pub(super) fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) fn work(ttl_ms: u64) -> LockOptions {
    LockOptions {
        is_released_by_work: true,
        ttl: Some(millis(ttl_ms)),
        ..lock_options()
    }
}

pub(super) fn guard(ttl_ms: u64) -> LockOptions {
    LockOptions {
        is_released_by_work: false,
        ..work(ttl_ms)
    }
}

impl Timeline {
    pub(super) fn new(is_plain: bool) -> Self {
        let mut timeline = Self {
            state: SessionState::new(Arc::new(FixedRandom(0)), is_plain),
            now: 0,
            sent: Vec::new(),
            next_tick: SLEEP_MAX,
        };
        timeline.connect();
        timeline.state.tick(Duration::ZERO);
        timeline
    }

    /// Opens a new stream.
    pub(super) fn connect(&mut self) {
        self.state.begin_plain();
        if !self.state.is_plain {
            self.state.ack_timeout = millis(1_000);
        }
    }

    /// Replaces the stream, and resends the requests.
    pub(super) fn reconnect(&mut self) {
        drop(self.state.on_stream_lost(millis(self.now)));
        self.connect();
        self.send();
    }

    pub(super) fn only_lock(&self) -> u64 {
        assert_eq!(self.state.locks.len(), 1);
        *self.state.locks.keys().next().expect("a lock")
    }

    pub(super) fn request(&mut self, options: LockOptions) -> (Option<u64>, StatusReader) {
        let (writer, status) = status::channel(crate::log::new());
        let id = self.state.request(Arc::new(options), writer);
        self.send();
        (id, status)
    }

    /// Requests a lock, which is granted after `delay_ms`.
    pub(super) fn hold_after(&mut self, options: LockOptions, delay_ms: u64) -> StatusReader {
        let granted = v1::Granted {
            fencing_token: 5,
            hold_count: if options.same_owner == SameOwner::Reenter { 2 } else { 1 },
            max_hold_left: options.max_hold.map(convert::duration_to_wire),
            ..v1::Granted::default()
        };
        let (id, status) = self.request(options);
        let as_of = self.state.last_sent;
        self.run_until(self.now + delay_ms);
        self.receive(id.expect("accepted"), as_of, Event::Granted(granted));
        status
    }

    pub(super) fn hold(&mut self, options: LockOptions) -> StatusReader {
        self.hold_after(options, 0)
    }

    pub(super) fn receive(&mut self, id: u64, as_of: u64, event: Event) {
        self.receive_event(v1::SessionEvent {
            id,
            as_of,
            event: Some(event),
            ..v1::SessionEvent::default()
        });
    }

    pub(super) fn receive_event(&mut self, event: v1::SessionEvent) {
        let message = v1::SessionResponse {
            events: vec![event],
            ..v1::SessionResponse::default()
        };
        drop(self.state.on_message(message, millis(self.now)));
        self.send();
    }

    /// Responds to the client's first unanswered `renew` call with a lease of `ttl_ms`.
    pub(super) fn answer_renewal(&mut self, ttl_ms: u64) {
        let mut calls = self.sent.iter().flat_map(|(_, message)| {
            let calls = message.calls.iter();
            calls.map(|call| (call.id, message.number))
        });
        let is_pending = |id: &u64| matches!(self.state.pending_calls.get(id), Some(PendingCall::Renew(_)));
        let (id, as_of) = calls.find(|(id, _)| is_pending(id)).expect("a renewal");
        let renewed = v1::RenewResult {
            status: v1::RenewStatus::Renewed.into(),
            ttl: Some(convert::duration_to_wire(millis(ttl_ms))),
            revoke_requested: None,
        };
        self.receive(id, as_of, Event::Renew(renewed));
    }

    pub(super) fn answer_heartbeat(&mut self) {
        self.answer_heartbeat_of(self.state.last_sent);
    }

    /// Responds to the heartbeat in the message with the number `as_of`.
    pub(super) fn answer_heartbeat_of(&mut self, as_of: u64) {
        let done = v1::HeartbeatDone {
            as_of,
            ..v1::HeartbeatDone::default()
        };
        let message = v1::SessionResponse {
            heartbeat: Some(done),
            ..v1::SessionResponse::default()
        };
        drop(self.state.on_message(message, millis(self.now)));
    }

    pub(super) fn send(&mut self) {
        while let Some(message) = self.state.next_message(millis(self.now)) {
            self.sent.push((self.now, outbox::decode(&message)));
        }
    }

    /// Jumps to the time `now` and runs the timers that are due. A large jump simulates a process stall.
    pub(super) fn wake_at(&mut self, now: u64) {
        self.now = now;
        self.next_tick = self.state.tick(millis(now)).min(millis(now) + SLEEP_MAX);
        self.send();
    }

    /// Advances time in steps of 10 ms. The timers run only when the state machine has asked for it.
    pub(super) fn run_until(&mut self, end: u64) {
        while self.now < end {
            self.now += 10;
            if self.state.take_earlier_deadline() || self.next_tick <= millis(self.now) {
                self.wake_at(self.now);
            }
        }
    }

    /// Advances time until the lock is reported lost, and returns that time.
    pub(super) fn run_until_lost(&mut self, status: &StatusReader) -> u64 {
        while status.read().lost_reason.is_none() {
            assert!(self.now < 100_000, "the lock is never lost");
            self.run_until(self.now + 10);
        }
        self.now
    }

    /// Returns the calls that were sent at or after `start`.
    pub(super) fn calls_since(&self, start: u64) -> Vec<(u64, Call)> {
        let mut calls = Vec::new();
        for (at, message) in self.sent.iter().filter(|(at, _)| *at >= start) {
            calls.extend(message.calls.iter().filter_map(|call| Some((*at, call.call.clone()?))));
        }
        calls
    }

    pub(super) fn first_renewal(&self) -> Option<u64> {
        let is_renew = |call: &v1::SessionCall| matches!(call.call, Some(Call::Renew(_)));
        let renews = |message: &v1::SessionRequest| {
            message.calls.iter().any(is_renew) || (message.heartbeat && !self.state.is_plain)
        };
        let first = self.sent.iter().find(|(at, message)| *at > 0 && renews(message));
        first.map(|(at, _)| *at)
    }
}
