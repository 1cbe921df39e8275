//! Goal: after each kind of message, a session considers a lock held only while the server guarantees its lease.

mod acknowledgments;
mod known_end;
mod margin;
mod plain_streams;
mod timeline;
mod timers;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

use super::Session;
use super::entry::LockEntry;
use super::outbox::{self, Outbox, UnlockCall};
use crate::lock::options::LockOptions;
use crate::lock::status::{self, StatusReader};
use crate::platform::{Clock, Random};
use crate::types::refusal::RefusedReason;
use crate::types::{LostReason, Mode, OnDisconnect, SameOwner};
use crate::{Error, convert};

const ID: u64 = 7;
const TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct ManualClock(Mutex<Duration>);

impl Clock for ManualClock {
    fn now(&self) -> Duration {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A random source that always returns the given byte.
pub(super) struct FixedRandom(pub u8);

impl Random for FixedRandom {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(self.0);
    }
}

/// Returns the options of a lock request without a timeout.
pub(super) fn lock_options() -> LockOptions {
    LockOptions {
        key: "k".to_owned(),
        request_id: [1; 16],
        ttl: Some(TTL),
        on_disconnect: Some(OnDisconnect::Grace(TTL)),
        ..LockOptions::default()
    }
}

/// A session with one lock. The test drives both the client and the server side.
struct TestSession {
    clock: Arc<ManualClock>,
    session: Arc<Session>,
    status: StatusReader,
}

impl TestSession {
    fn new() -> Self {
        Self::with_options(lock_options())
    }

    fn with_options(options: LockOptions) -> Self {
        let clock = Arc::<ManualClock>::default();
        let session = Session::new(Arc::clone(&clock) as Arc<_>, Arc::new(FixedRandom(u8::MAX)), false);
        let (writer, status) = status::channel(crate::log::new());
        let entry = LockEntry::new(Arc::new(options), writer, false);
        session.update(|state| drop(state.locks.insert(ID, entry)));
        Self { clock, session, status }
    }

    /// Sets the clock to `second`, records a client message as sent, and returns its number.
    fn send_message(&self, second: u64) -> u64 {
        let now = Duration::from_secs(second);
        *self.clock.0.lock().unwrap_or_else(PoisonError::into_inner) = now;
        self.session.update(|state| state.record_sent_message(now))
    }

    /// Opens a new stream and delivers the server's `Welcome`.
    fn connect(&self, second: u64) {
        self.connect_to_store(second, 1);
    }

    /// Opens a new stream to a server whose store ID is derived from `store`.
    fn connect_to_store(&self, second: u64, store: u8) {
        self.session.update(|state| state.begin_stream(v1::Hello::default()));
        self.send_message(second);
        let welcome = v1::Welcome {
            ack_timeout: Some(convert::duration_to_wire(Duration::from_secs(1))),
            store_id: vec![store; 16],
            ..v1::Welcome::default()
        };
        self.session.on_message(v1::SessionResponse {
            welcome: Some(welcome),
            ..v1::SessionResponse::default()
        });
    }

    fn receive_grant(&self, as_of: u64) {
        let grant = v1::Granted {
            fencing_token: 5,
            ttl: Some(convert::duration_to_wire(TTL)),
            ..v1::Granted::default()
        };
        self.receive_event(as_of, Event::Granted(grant));
    }

    fn receive_event(&self, as_of: u64, event: Event) {
        self.receive_event_of(ID, as_of, event);
    }

    fn receive_event_of(&self, id: u64, as_of: u64, event: Event) {
        let event = v1::SessionEvent {
            wait_details: None,
            is_final_grant: false,
            id,
            as_of,
            event: Some(event),
        };
        self.session.on_message(v1::SessionResponse {
            events: vec![event],
            ..v1::SessionResponse::default()
        });
    }

    fn receive_heartbeat_done(&self, as_of: u64, shorter: Option<Duration>) {
        let shorter = shorter.map(|left| v1::ShorterLease {
            id: ID,
            lease_left: Some(convert::duration_to_wire(left)),
        });
        let done = v1::HeartbeatDone {
            as_of,
            shorter: shorter.into_iter().collect(),
            ..v1::HeartbeatDone::default()
        };
        self.session.on_message(v1::SessionResponse {
            heartbeat: Some(done),
            ..v1::SessionResponse::default()
        });
    }

    /// Rejects the lock request as an overloaded server would. `delay` is the `retry_after` value in seconds.
    fn receive_refusal(&self, delay: Option<u64>) {
        let error = v1::SessionError {
            code: tonic::Code::ResourceExhausted.into(),
            reason: "SHARD_BUSY".to_owned(),
            retry_after: delay.map(|seconds| convert::duration_to_wire(Duration::from_secs(seconds))),
            ..v1::SessionError::default()
        };
        self.receive_event(0, Event::Error(error));
    }

    /// Advances the clock to `second`, and returns the calls in the client's next message.
    fn calls_at(&self, second: u64) -> Vec<Call> {
        let now = Duration::from_secs(second);
        *self.clock.0.lock().unwrap_or_else(PoisonError::into_inner) = now;
        self.session.update(|state| state.tick(now));
        let message = self.session.update(|state| state.next_message(now));
        let calls = outbox::decode(&message.unwrap_or_default()).calls;
        calls.into_iter().filter_map(|call| call.call).collect()
    }

    fn error(&self) -> Option<Error> {
        self.status.grant().now_or_never()?.err()
    }

    /// Returns the time until which the client considers the lock held.
    fn lease_end(&self) -> Duration {
        self.status.read().promised_until.unwrap_or_default()
    }
}

/// Returns the client's deadline for a lease that starts at second `from`, after subtracting 2% for clock drift.
fn counted_lease_end(from: u64, left: Duration) -> Duration {
    Duration::from_secs(from) + left - left / 50
}

#[test]
fn a_heartbeat_renews_only_grants_that_were_received_before() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    assert_eq!(client.lease_end(), counted_lease_end(1, TTL));

    client.receive_heartbeat_done(client.send_message(3), None);
    assert_eq!(
        client.lease_end(),
        counted_lease_end(3, TTL),
        "the heartbeat renews the lease"
    );

    client.session.on_stream_lost();
    client.connect(5);
    // The server processes a message's heartbeat before the lock requests in the same message.
    client.send_message(6);
    let number = client.send_message(7);
    client.receive_heartbeat_done(number, None);
    assert_eq!(
        client.lease_end(),
        counted_lease_end(3, TTL),
        "the lock was not granted on this stream yet"
    );

    client.receive_grant(number);
    let acked_lease_end = client.lease_end();
    client.receive_heartbeat_done(number, None);
    assert_eq!(
        client.lease_end(),
        acked_lease_end,
        "the grant arrived after that heartbeat"
    );
}

#[test]
fn after_an_error_for_a_lock_heartbeats_count_only_from_its_next_grant() {
    for reason in ["NOT_ACTIVE", "DRAINING", "STORE_UNAVAILABLE"] {
        let client = TestSession::new();
        client.connect(0);
        client.receive_grant(client.send_message(1));

        client.receive_event(0, timeline::unavailable(reason));
        client.receive_heartbeat_done(client.send_message(3), None);
        assert_eq!(client.lease_end(), counted_lease_end(1, TTL), "{reason}");

        client.receive_grant(client.send_message(4));
        let renewal = client
            .session
            .update(|state| state.pending_calls.keys().copied().next());
        let renewed = v1::RenewResult {
            status: v1::RenewStatus::Renewed.into(),
            ttl: Some(convert::duration_to_wire(TTL)),
            revoke_requested: None,
        };
        client.receive_event_of(renewal.expect("an ack"), client.send_message(4), Event::Renew(renewed));
        client.receive_heartbeat_done(client.send_message(6), None);
        assert_eq!(client.lease_end(), counted_lease_end(6, TTL), "{reason}");
    }
}

#[test]
fn a_heartbeat_can_renew_a_lease_for_less_time() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    let left = Duration::from_secs(9);
    client.receive_heartbeat_done(client.send_message(4), Some(left));
    assert_eq!(client.lease_end(), counted_lease_end(4, left));
    client.receive_heartbeat_done(client.send_message(5), Some(Duration::from_secs(2)));
    assert_eq!(
        client.lease_end(),
        counted_lease_end(4, left),
        "a lease never becomes shorter"
    );
}

/// The lock was lost and granted again, so another client may have held it in between.
#[test]
fn a_grant_with_another_token_is_a_loss() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    client.calls_at(1);

    let grant = v1::Granted {
        fencing_token: 6,
        ..v1::Granted::default()
    };
    client.receive_event(client.send_message(2), Event::Granted(grant));
    assert_eq!(client.status.read().lost_reason, Some(LostReason::Disconnected));
    let calls = client.calls_at(2);
    assert!(
        matches!(&*calls, [Call::Unlock(unlock)] if unlock.fencing_token == 6),
        "{calls:?}"
    );
}

#[test]
fn a_lock_is_lost_if_the_store_changes() {
    let client = TestSession::new();
    client.connect_to_store(0, 1);
    client.receive_grant(client.send_message(1));
    client.session.on_stream_lost();
    client.connect_to_store(2, 2);
    assert_eq!(client.status.read().lost_reason, Some(LostReason::StoreChanged));
}

#[test]
fn a_lock_is_lost_if_another_program_releases_it() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    client.receive_event(0, Event::Unlocked(v1::Unlocked {}));
    assert_eq!(client.status.read().lost_reason, Some(LostReason::Unlocked));
}

/// A server that lost a lock in a power failure has no record of anyone unlocking it.
#[test]
fn a_forgotten_lock_is_not_blamed_on_another_program() {
    for (released_by, expected) in [
        (v1::ReleasedBy::Unknown, LostReason::Disconnected),
        (v1::ReleasedBy::Other, LostReason::Unlocked),
    ] {
        let client = TestSession::new();
        client.connect(0);
        client.receive_grant(client.send_message(1));
        let id = client.session.update(|state| {
            state.abandon(ID, Duration::from_secs(2));
            *state.pending_calls.keys().next().expect("an unlock")
        });

        let response = v1::UnlockResponse {
            result: v1::UnlockResult::AlreadyReleased.into(),
            released_by: released_by.into(),
            ..v1::UnlockResponse::default()
        };
        client.receive_event_of(id, 0, Event::Unlock(response));
        assert_eq!(client.status.read().lost_reason, Some(expected));
    }
}

/// The CLI and `with_lock` still report success if the unlock merely fails, so a known loss must take precedence over
/// the timeout error.
#[test]
fn an_unlock_without_a_response_reports_a_known_loss() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    client.session.update(|state| state.abandon(ID, Duration::from_secs(2)));
    client.receive_event(0, Event::Refused(v1::Refused::default()));

    client
        .session
        .update(|state| state.report_late_unlocks(Duration::from_secs(60)));
    let answer = client
        .status
        .unlock_result()
        .now_or_never()
        .flatten()
        .expect("answered");
    assert_eq!(answer.ok(), Some(LostReason::Disconnected.into()));
}

/// If the store were unchanged, `AlreadyReleased` would mean that the first attempt had released the lock.
#[test]
fn an_unlock_that_is_repeated_in_another_store_reports_a_loss() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_grant(client.send_message(1));
    let id = client.session.update(|state| {
        state.abandon(ID, Duration::from_secs(2));
        *state.pending_calls.keys().next().expect("an unlock")
    });
    client.session.on_stream_lost();
    client.connect_to_store(3, 2);

    let response = v1::UnlockResponse {
        result: v1::UnlockResult::AlreadyReleased.into(),
        ..v1::UnlockResponse::default()
    };
    client.receive_event_of(id, 0, Event::Unlock(response));
    let answer = client
        .status
        .unlock_result()
        .now_or_never()
        .flatten()
        .expect("answered");
    assert_eq!(answer.ok(), Some(LostReason::StoreChanged.into()));
}

/// An operator has revoked the lock, so the client must not requeue.
#[test]
fn a_grant_that_was_revoked_is_refused() {
    let client = TestSession::new();
    client.connect(0);
    let lost = v1::Lost {
        reason: v1::LostReason::Revoked.into(),
        ..v1::Lost::default()
    };
    client.receive_event(0, Event::Lost(lost));
    let answer = client.status.grant().now_or_never().expect("answered");
    let reason = answer.err().map(|error| error.reason().to_owned());
    assert_eq!(reason.as_deref(), Some(RefusedReason::Revoked.as_str()));
}

/// The test's random source always adds the maximum jitter, so a `retry_after` of 2 s results in a 3 s backoff.
#[test]
fn a_refused_request_is_repeated_until_its_wait_would_end() {
    let wait = Some(Duration::from_secs(8));
    let client = TestSession::with_options(LockOptions {
        wait,
        deadline: wait,
        ..lock_options()
    });
    let check = |second, left| {
        let calls = client.calls_at(second);
        let left = Some(convert::duration_to_wire(Duration::from_secs(left)));
        let is_expected = |request: &v1::LockRequest| request.request_id == [1; 16] && request.wait_timeout == left;
        assert!(matches!(&*calls, [Call::Lock(it)] if is_expected(it)), "{calls:?}");
    };

    client.connect(0);
    check(0, 8);

    client.receive_refusal(Some(2));
    assert_eq!(client.calls_at(2), []);
    check(3, 5);

    client.receive_refusal(Some(2));
    client.session.on_stream_lost();
    client.connect(4);
    assert_eq!(client.calls_at(5), [], "a new stream does not shorten the pause");
    check(6, 2);

    client.receive_refusal(Some(2));
    let error = client.error().expect("the wait would end before the next attempt");
    assert_eq!(error.retry_after(), Some(Duration::from_secs(2)));
    assert_eq!(client.calls_at(9), [], "there is nothing to unlock");
}

#[test]
fn a_refusal_without_a_delay_is_reported() {
    let client = TestSession::new();
    client.connect(0);
    client.receive_refusal(None);
    assert_eq!(client.error().expect("refused").reason(), "SHARD_BUSY");
}

#[test]
fn a_refused_request_is_unlocked_if_the_server_may_know_it() {
    let client = TestSession::with_options(LockOptions {
        wait: Some(Duration::ZERO),
        ..lock_options()
    });
    client.connect(0);
    client.session.on_stream_lost();
    client.connect(1);
    client.receive_refusal(Some(2));
    assert!(client.error().is_some());
    assert!(matches!(*client.calls_at(1), [Call::Lock(_), Call::Unlock(_)]));
}

/// The outbox hard-codes field numbers, so check each field against the generated Protobuf types.
#[test]
fn calls_contain_all_options() {
    let seconds = Duration::from_secs;
    let long = "v".repeat(200);
    let options = LockOptions {
        mode: Mode::Permits {
            permits: 2,
            capacity: 3,
        },
        ttl: Some(Duration::from_millis(1_500)),
        wait: Some(Duration::ZERO),
        on_disconnect: Some(OnDisconnect::Grace(seconds(4))),
        same_owner: SameOwner::Refuse,
        lock_delay: seconds(5),
        max_hold: Some(seconds(6)),
        min_hold: seconds(7),
        newest: true,
        once: Some("monday".to_owned()),
        sequence: Some(0),
        record_run: true,
        metadata: [("n".to_owned(), long.clone()), ("empty".to_owned(), String::new())].into(),
        report_contention: true,
        enclosing: Some(vec!["outer".to_owned()]),
        ..lock_options()
    };

    let wire = |duration| Some(convert::duration_to_wire(duration));
    let lock = v1::LockRequest {
        enclosing: Some(Box::new(v1::EnclosingLocks {
            keys: vec!["outer".to_owned()],
        })),
        key: "k".to_owned(),
        owner: String::new(),
        request_id: vec![1; 16],
        attach: Some(v1::Attach {
            number: 0,
            mode: v1::AttachMode::Only.into(),
        }),
        mode: v1::LockMode::Permits.into(),
        permits: 2,
        capacity: 3,
        ttl: wire(Duration::from_millis(1_500)),
        wait_timeout: wire(Duration::ZERO),
        on_disconnect: v1::OnDisconnect::Grace.into(),
        grace: wire(seconds(4)),
        same_owner: v1::SameOwner::Refuse.into(),
        detect_deadlock: false,
        lock_delay: wire(seconds(5)),
        max_hold: wire(seconds(6)),
        metadata: options.metadata.clone().into_iter().collect(),
        events: Some(v1::EventOptions {
            contended: true,
            ..Default::default()
        }),
        min_hold: wire(seconds(7)),
        newest: true,
        client_renews: true,
        reports_detach: true,
        queues_again: false,
        if_granted: 299,
        once: Some("monday".to_owned()),
        sequence: Some(0),
        record_run: true,
    };

    let mut outbox = Outbox::default();
    outbox.lock(300, &options, v1::AttachMode::Only, Some(299));
    let id = 300;
    let call = Some(Call::Lock(lock));
    assert_eq!(
        outbox::decode(&outbox.take_calls()).calls,
        [v1::SessionCall { id, call }]
    );
}

/// The server closes a session that sends a message with more than 1,000 calls or 64 KiB.
#[test]
fn many_calls_are_split_into_messages() {
    let mut outbox = Outbox::default();
    let mut ids = Vec::new();
    let unlock = UnlockCall {
        fencing_token: 0,
        outcome: None,
        abandoned: false,
        max_hold_reached: false,
        stopped: false,
        stopped_by_revoke: None,
    };
    let mut large = lock_options();
    large.metadata = (0..900).map(|name| (name.to_string(), String::new())).collect();
    large.set_enclosing(vec!["k".repeat(512); 200]);
    (1..=2_500).for_each(|id| outbox.unlock(id, &large, &unlock));
    (2_501..=2_600).for_each(|id| outbox.lock(id, &large, v1::AttachMode::OrCreate, None));
    while !outbox.is_empty() {
        let message = outbox.take_calls();
        let calls = outbox::decode(&message).calls;
        assert!(message.0.len() < 60 * 1024 && calls.len() <= 1_000);
        ids.extend(calls.iter().map(|call| call.id));
    }
    assert!(ids.into_iter().eq(1..=2_600));
}
