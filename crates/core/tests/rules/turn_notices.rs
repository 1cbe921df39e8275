//! Goal: the next waiter gets one turn notice, and only if a final grant depends on its answer (G9).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{Command, LockRequest, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::output::{Effect, Event, Step};
use ticketlock_core::record::Records;
use ticketlock_core::recovery::Recovery;
use ticketlock_core::session::{ClientSession, TURN_NOTICE_PERIOD};
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, RequestId, Stream, StreamId, StreamKind, Time};
use ticketlock_core::{Config, Shard};

use crate::harness::request;

const MOMENT: Duration = Duration::from_millis(1);
/// The idle time up to which a session with the default lease is responsive.
const IDLE_MAX: Duration = Duration::from_millis(20);

/// The key `k`. Each request has a number, which is also its owner and its stream.
struct Key {
    shard: Shard,
    now: Time,
    sessions: Vec<Arc<ClientSession>>,
}

/// What a step has sent to clients.
#[derive(Debug, Default, PartialEq)]
struct Sent {
    notified: Vec<u64>,
    events: usize,
    has_final_grant: bool,
}

impl Key {
    /// Lets request 0 hold the key, and the others wait. Each has its own session, unless `change` replaces it.
    fn with_requests(count: u64, change: impl Fn(u64, &mut LockRequest)) -> Self {
        let now = Time(0);
        let mut key = Self {
            shard: Shard::recover(Config::default(), Records::default(), Recovery::at(now)),
            now,
            sessions: Vec::new(),
        };
        for number in 0..count {
            let sent = key.lock(number, |request| change(number, request));
            assert_eq!(sent.notified, [], "a new request has just been heard");
        }
        key
    }

    fn lock(&mut self, number: u64, change: impl FnOnce(&mut LockRequest)) -> Sent {
        let session = Arc::new(ClientSession::new(number, true, self.now).with_turn_notices(true));
        self.sessions.push(Arc::clone(&session));
        let options = LockOptions {
            session: Some(session),
            ..LockOptions::default()
        };
        let spec = LockSpec {
            request_id: Some(request_id(number)),
            ..LockSpec::exclusive("k", number.to_string())
        };
        let mut request = LockRequest {
            options,
            ..request(spec)
        };
        request.stream = Some(Stream {
            id: StreamId(number),
            kind: StreamKind::Session,
        });
        change(&mut request);
        self.apply(Command::Lock(request))
    }

    fn apply(&mut self, command: Command) -> Sent {
        let mut step = Step::new(|| 0);
        self.shard.apply(command, self.now, &mut step);
        let mut sent = Sent {
            notified: step.next_turn_notices().map(|stream| stream.0).collect(),
            ..Sent::default()
        };
        let now = self.now;
        self.shard.release_step(
            &mut step,
            || now,
            |effect| {
                sent.events += 1;
                sent.has_final_grant |=
                    matches!(effect, Effect::Push { event: Event::Granted(granted), .. } if granted.is_final);
            },
        );
        sent
    }

    /// Releases the lock or leaves the queue, after some time.
    fn unlock_after(&mut self, time: Duration, number: u64) -> Sent {
        self.now = self.now.after(time);
        let unlock = Unlock {
            key: "k".into(),
            owner: number.to_string().into(),
            token: None,
            request_id: Some(request_id(number)),
            ..Unlock::default()
        };
        self.apply(Command::Unlock(unlock))
    }

    fn answer(&self, number: u64) {
        self.sessions[usize::try_from(number).unwrap()].hear(self.now);
    }
}

fn request_id(number: u64) -> RequestId {
    RequestId(u128::from(number).to_be_bytes())
}

#[test]
fn only_a_recent_answer_makes_the_grant_final() {
    for (answers, hold, is_final) in [
        (true, IDLE_MAX, true),
        (true, IDLE_MAX + MOMENT, false),
        (false, MOMENT, false),
    ] {
        let mut key = Key::with_requests(4, |_, _| {});
        assert_eq!(key.unlock_after(IDLE_MAX, 0).notified, [2]);
        if answers {
            key.answer(2);
        }
        assert_eq!(
            key.unlock_after(hold, 1).has_final_grant,
            is_final,
            "{answers} {hold:?}"
        );
    }
}

#[test]
fn a_waiter_that_will_still_be_responsive_gets_no_notice() {
    // The waiter's turn is expected after two holds.
    let notified_after = |hold| Key::with_requests(3, |_, _| {}).unlock_after(hold, 0).notified;
    assert_eq!(notified_after(IDLE_MAX / 2), []);
    assert_eq!(notified_after(IDLE_MAX / 2 + MOMENT), [2]);
}

#[test]
fn a_request_that_is_next_on_arrival_is_notified() {
    let notified_after = |hold| {
        let mut key = Key::with_requests(2, |_, _| {});
        key.unlock_after(hold, 0);
        key.lock(2, |_| {}).notified
    };
    assert_eq!(notified_after(IDLE_MAX), []);
    assert_eq!(notified_after(IDLE_MAX + MOMENT), [2]);
}

#[test]
fn a_waiter_behind_long_holds_gets_no_notice() {
    let notified_after = |hold| Key::with_requests(3, |_, _| {}).unlock_after(hold, 0).notified;
    assert_eq!(notified_after(TURN_NOTICE_PERIOD + IDLE_MAX), [2]);
    assert_eq!(notified_after(TURN_NOTICE_PERIOD + IDLE_MAX + MOMENT), []);
}

#[test]
fn a_waiter_whose_answer_would_change_nothing_gets_no_notice() {
    fn session(id: u64, accepts_final_grants: bool, accepts_turn_notices: bool) -> Option<Arc<ClientSession>> {
        let session = ClientSession::new(id, accepts_final_grants, Time(0));
        Some(Arc::new(session.with_turn_notices(accepts_turn_notices)))
    }
    let changes: [fn(&mut LockRequest); 11] = [
        |it| it.options.session = session(2, true, false),
        |it| it.options.session = session(2, false, true),
        |it| it.options.session.as_ref().unwrap().close(),
        // This is the session of the next holder, whose unlock is a message.
        |it| it.options.session = session(1, true, true),
        |it| it.options.job = Some(Arc::default()),
        |it| it.ttl = Duration::from_secs(5),
        |it| it.ttl = Duration::from_secs(61),
        |it| Arc::make_mut(&mut it.spec).on_disconnect = OnDisconnect::Lease,
        |it| Arc::make_mut(&mut it.spec).min_hold = MOMENT,
        |it| Arc::make_mut(&mut it.spec).lock_delay = MOMENT,
        |it| Arc::make_mut(&mut it.spec).newest = true,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut key = Key::with_requests(3, |number, request| {
            if number == 2 {
                change(request);
            }
        });
        assert_eq!(key.unlock_after(IDLE_MAX * 2, 0).notified, [], "{index}");
    }
}

#[test]
fn a_waiter_is_notified_once_when_the_one_ahead_leaves() {
    let mut key = Key::with_requests(4, |_, _| {});
    assert_eq!(key.unlock_after(IDLE_MAX * 2, 1).notified, [2]);
    assert_eq!(key.unlock_after(IDLE_MAX * 2, 3).notified, []);
}

#[test]
fn the_waiter_behind_shared_holders_is_notified() {
    let mut key = Key::with_requests(4, |number, request| {
        if number == 1 || number == 2 {
            Arc::make_mut(&mut request.spec).mode = Mode::Shared;
        }
    });
    assert_eq!(key.unlock_after(IDLE_MAX * 2, 0).notified, [3]);
}

#[test]
fn a_semaphore_waiter_is_notified_unless_it_asks_for_additional_permits() {
    for queues_again in [false, true] {
        for (owner_of_last, notified) in [(3, vec![3]), (2, vec![])] {
            let mut key = Key::with_requests(4, |number, request| {
                let owner = if number == 3 { owner_of_last } else { number };
                let spec = Arc::make_mut(&mut request.spec);
                spec.mode = Mode::Permits {
                    permits: 1,
                    capacity: 2,
                };
                spec.owner = owner.to_string().into();
                let session = ClientSession::new(owner, true, Time(0)).with_turn_notices(true);
                request.options.session = Some(Arc::new(session));
                request.options.queues_again = queues_again;
            });
            assert_eq!(key.unlock_after(IDLE_MAX * 2, 0).notified, notified, "{queues_again}");
        }
    }
}

/// Like any other message, an answer exempts its session from brief grants, but only while it is recent (G10).
#[test]
fn an_answer_does_not_let_an_idle_session_collect_permits() {
    for (idle_time, is_final) in [(IDLE_MAX, true), (IDLE_MAX + MOMENT, false)] {
        let shared_session = Arc::new(ClientSession::new(4, true, Time(0)).with_turn_notices(true));
        let mut key = Key::with_requests(6, |number, request| {
            let spec = Arc::make_mut(&mut request.spec);
            spec.mode = Mode::Permits {
                permits: 1,
                capacity: 3,
            };
            if number >= 4 {
                spec.owner = "4".into();
                request.options.session = Some(Arc::clone(&shared_session));
            }
            request.options.queues_again = true;
        });
        assert_eq!(key.unlock_after(IDLE_MAX, 0).notified, [4]);
        shared_session.hear(key.now);

        let first_permit = key.unlock_after(MOMENT, 1);
        assert!(first_permit.has_final_grant);
        assert_eq!(first_permit.notified, []);
        assert_eq!(key.unlock_after(idle_time - MOMENT, 2).has_final_grant, is_final);
    }
}

#[test]
fn a_handoff_with_ten_thousand_waiters_sends_no_more_than_with_sixteen() {
    let handoffs = |waiters: u64| {
        let mut key = Key::with_requests(1 + waiters, |_, _| {});
        let mut all = Vec::new();
        for holder in 0..10 {
            let sent = key.unlock_after(IDLE_MAX, holder);
            assert_eq!(sent.notified, [holder + 2]);
            assert!(sent.has_final_grant);
            key.answer(holder + 2);
            all.push(sent);
        }
        all
    };
    assert_eq!(handoffs(10_000), handoffs(16));
}
