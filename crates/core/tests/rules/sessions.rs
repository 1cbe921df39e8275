//! Goal: only a waiter that was just heard gets a final grant (G9), and a closed session delays a key only once (Q2).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::Event;
use ticketlock_core::session::ClientSession;
use ticketlock_core::types::{DetachCause, LockSpec, OnDisconnect, StreamId, StreamKind, Time};

use crate::harness::{ShardHarness, request, request_id};

/// The lease of [`request`].
const TTL: Duration = Duration::from_secs(30);
/// The defaults of `ack_timeout` and `away_wait`.
const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(1);

/// The key `k`, which request 0 holds at first.
struct Key(ShardHarness);

impl Key {
    fn new() -> Self {
        let mut key = Self(ShardHarness::new(Config::default()));
        key.lock(0, &key.session(0));
        key
    }

    fn session(&self, id: u64) -> Arc<ClientSession> {
        Arc::new(ClientSession::new(id, true, self.0.now))
    }

    fn lock(&mut self, number: u8, session: &Arc<ClientSession>) -> StreamId {
        self.lock_with(number, session, |_| {})
    }

    fn lock_with(&mut self, number: u8, session: &Arc<ClientSession>, change: fn(&mut LockRequest)) -> StreamId {
        let spec = LockSpec {
            request_id: Some(request_id(number)),
            on_disconnect: OnDisconnect::Grace(SECOND * 10),
            ..LockSpec::exclusive("k", number.to_string())
        };
        let options = LockOptions {
            session: Some(Arc::clone(session)),
            ..LockOptions::default()
        };
        let stream = self.0.new_stream(StreamKind::Session);
        let mut request = LockRequest {
            options,
            ..request(spec)
        };
        request.stream = Some(stream);
        change(&mut request);
        self.0.apply(Command::Lock(request));
        stream.id
    }

    /// Returns true if the unlock causes a final grant.
    fn unlock(&mut self, number: u8) -> bool {
        self.0.sent.clear();
        self.0.apply(Command::Unlock(Unlock {
            key: "k".into(),
            owner: number.to_string().into(),
            token: None,
            request_id: Some(request_id(number)),
            ..Unlock::default()
        }));
        self.0
            .sent
            .iter()
            .any(|event| matches!(event, Event::Granted(granted) if granted.is_final))
    }

    fn close(&mut self, stream: StreamId) {
        let (key, ticket) = self.0.streams.remove(&stream.0).unwrap();
        let cause = DetachCause::Closed;
        self.0.apply(Command::Detach {
            key,
            ticket,
            stream,
            cause,
        });
    }

    fn holder_after(&mut self, time: Duration) -> Option<u8> {
        self.0.advance(time, |_, _, _| {});
        let holder = self.0.records.tickets.iter().find(|ticket| ticket.hold.is_some())?;
        holder.spec.owner.parse().ok()
    }
}

#[test]
fn a_final_grant_keeps_its_lease_through_silence_a_disconnect_and_a_recovery() {
    let faults: [fn(&mut Key, StreamId); 3] = [|_, _| {}, Key::close, |key, _| key.0.restart()];
    for fault in faults {
        let mut key = Key::new();
        let stream = key.lock(1, &key.session(1));
        assert!(key.unlock(0));
        fault(&mut key, stream);
        assert_eq!(key.holder_after(TTL - MOMENT), Some(1));
        assert_eq!(key.holder_after(MOMENT), None);
    }
}

#[test]
fn the_longer_a_dead_waiter_would_block_the_more_recent_its_latest_message_must_be() {
    let check = |change: fn(&mut LockRequest), silence_max: Duration| {
        for silence in [silence_max, silence_max + MOMENT] {
            let mut key = Key::new();
            let session = key.session(1);
            key.lock_with(1, &session, change);
            key.holder_after(SECOND * 5);
            session.hear(key.0.now);
            key.holder_after(silence);
            assert_eq!(key.unlock(0), silence == silence_max, "{silence:?}");
        }
    };
    check(|_| {}, MOMENT * 20);
    check(|it| it.ttl = SECOND * 10 + MOMENT, MOMENT * 20);
    check(|it| it.ttl = SECOND * 10, SECOND);
    check(|it| Arc::make_mut(&mut it.spec).max_hold = Some(SECOND * 10), SECOND);
    let long_grace = |it: &mut LockRequest| {
        it.ttl = SECOND * 10;
        Arc::make_mut(&mut it.spec).on_disconnect = OnDisconnect::Grace(TTL);
    };
    check(long_grace, MOMENT * 20);
    check(|it| it.ttl = SECOND, SECOND / 4);
    check(|it| Arc::make_mut(&mut it.spec).max_hold = Some(SECOND), SECOND / 4);
}

#[test]
fn all_other_grants_are_withdrawn_without_an_acknowledgement() {
    let changes: [fn(&mut LockRequest); 9] = [
        |it| it.options.session.as_ref().unwrap().close(),
        |it| it.options.session = Some(Arc::new(ClientSession::new(1, false, Time::NEVER))),
        |it| it.options.job = Some(Arc::default()),
        |it| it.ttl = TTL * 2 + MOMENT,
        |it| Arc::make_mut(&mut it.spec).on_disconnect = OnDisconnect::Grace(TTL * 3),
        |it| Arc::make_mut(&mut it.spec).on_disconnect = OnDisconnect::Lease,
        |it| Arc::make_mut(&mut it.spec).min_hold = SECOND,
        |it| Arc::make_mut(&mut it.spec).lock_delay = SECOND,
        |it| Arc::make_mut(&mut it.spec).newest = true,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut key = Key::new();
        key.lock_with(1, &key.session(1), change);
        assert!(!key.unlock(0), "{index}");
        assert_eq!(key.holder_after(SECOND), None, "{index}");
    }
}

#[test]
fn a_cancellation_that_crosses_a_final_grant_frees_the_key() {
    let mut key = Key::new();
    key.lock(1, &key.session(1));
    key.lock(2, &key.session(2));
    assert!(key.unlock(0));
    assert!(key.unlock(1));
    assert_eq!(key.holder_after(Duration::ZERO), Some(2));
}

#[test]
fn the_requests_of_a_closed_session_share_one_wait() {
    let mut key = Key::new();
    let [dead, other_dead, living] = [1, 2, 3].map(|id| key.session(id));
    for number in 1..=21 {
        let stream = key.lock(100 + number, if number <= 20 { &dead } else { &other_dead });
        key.close(stream);
        key.lock(number, &living);
    }

    key.unlock(0);
    assert_eq!(key.holder_after(SECOND - MOMENT), None);
    assert_eq!(key.holder_after(MOMENT), Some(1));
    for number in 1..20 {
        key.unlock(number);
        assert_eq!(key.holder_after(Duration::ZERO), Some(number + 1));
    }

    // Another session has its own time, and a request that returns is still ahead of those that remain.
    key.unlock(20);
    assert_eq!(key.holder_after(SECOND - MOMENT), None);
    key.lock(120, &key.session(4));
    assert_eq!(key.holder_after(Duration::ZERO), Some(120));
}
