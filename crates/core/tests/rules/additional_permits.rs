//! Goal: a silent session does not collect the permits of a key, and one that answers keeps its places (G10).

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::session::ClientSession;
use ticketlock_core::types::{LockSpec, Mode, StreamKind};

use crate::harness::{ShardHarness, request, request_id};

/// The default of `ack_timeout`.
const SECOND: Duration = Duration::from_secs(1);
const MOMENT: Duration = Duration::from_millis(1);
/// All sessions have this owner, so the rules have to tell them apart.
const OWNER: &str = "replica";

type Change = fn(&mut LockRequest);

/// Three permits, which the requests 1 to 3 hold at first. The requests 10 to 29 of one session wait for them, and
/// behind those, 30 and 31 with a session each.
struct Semaphore {
    shard: ShardHarness,
    session: Arc<ClientSession>,
}

impl Semaphore {
    fn new(change: Change) -> Self {
        let shard = ShardHarness::new(Config::default());
        let [first, session, next, last] = [1, 2, 3, 4].map(|id| Arc::new(ClientSession::new(id, true, shard.now)));
        let mut semaphore = Self {
            shard,
            session: Arc::clone(&session),
        };
        semaphore.lock(1..=3, &first, |_| {});
        semaphore.lock(10..=29, &session, change);
        semaphore.lock(30..=30, &next, |_| {});
        semaphore.lock(31..=31, &last, |_| {});
        semaphore
    }

    fn lock(&mut self, numbers: RangeInclusive<u8>, session: &Arc<ClientSession>, change: Change) {
        for number in numbers {
            let spec = LockSpec {
                request_id: Some(request_id(number)),
                mode: Mode::Permits {
                    permits: 1,
                    capacity: 3,
                },
                ..LockSpec::exclusive("k", OWNER)
            };
            let options = LockOptions {
                session: Some(Arc::clone(session)),
                ack_patience: SECOND * 15,
                queues_again: true,
                ..LockOptions::default()
            };
            let mut request = LockRequest {
                options,
                ..request(spec)
            };
            request.stream = Some(self.shard.new_stream(StreamKind::Session));
            change(&mut request);
            self.shard.apply(Command::Lock(request));
        }
    }

    fn unlock(&mut self, numbers: RangeInclusive<u8>) {
        for number in numbers {
            self.shard.apply(Command::Unlock(Unlock {
                key: "k".into(),
                owner: OWNER.into(),
                token: None,
                request_id: Some(request_id(number)),
                ..Unlock::default()
            }));
        }
    }

    fn hear(&mut self) {
        self.holders_after(MOMENT);
        self.session.hear(self.shard.now);
    }

    fn holders_after(&mut self, time: Duration) -> Vec<u8> {
        self.shard.advance(time, |_, _, _| {});
        let is_holder = |number: &u8| {
            let mut tickets = self.shard.records.tickets.iter();
            tickets.any(|ticket| ticket.hold.is_some() && ticket.spec.request_id == Some(request_id(*number)))
        };
        (1..=40).filter(is_holder).collect()
    }
}

#[test]
fn all_further_requests_of_a_silent_session_cost_one_second() {
    // With the shorter lease, the first grant is final.
    let leases: [Change; 2] = [|_| {}, |it| it.ttl = SECOND * 10];
    for lease in leases {
        let mut semaphore = Semaphore::new(lease);
        semaphore.holders_after(MOMENT * 21);
        semaphore.unlock(1..=3);
        assert_eq!(semaphore.holders_after(SECOND - MOMENT), [10, 11, 12]);
        assert_eq!(semaphore.holders_after(MOMENT), [10, 30, 31]);
    }
}

#[test]
fn a_session_that_was_just_heard_only_has_to_answer_for_the_last_permit() {
    let mut semaphore = Semaphore::new(|_| {});
    semaphore.unlock(1..=3);
    assert_eq!(semaphore.holders_after(SECOND), [10, 11, 30]);
}

#[test]
fn a_session_that_is_heard_between_its_grants_gets_all_permits() {
    let mut semaphore = Semaphore::new(|_| {});
    semaphore.unlock(1..=2);
    semaphore.hear();
    semaphore.unlock(3..=3);
    assert_eq!(semaphore.holders_after(SECOND * 20), [10, 11, 12]);
}

#[test]
fn a_message_keeps_the_other_places_of_a_session_that_misses_grants() {
    let mut semaphore = Semaphore::new(|_| {});
    semaphore.holders_after(SECOND);
    semaphore.unlock(1..=3);
    semaphore.hear();
    assert_eq!(semaphore.holders_after(SECOND), [10, 13, 14]);
}

#[test]
fn a_session_that_returns_is_not_passed_over_again() {
    let mut semaphore = Semaphore::new(|_| {});
    semaphore.lock(32..=32, &Arc::clone(&semaphore.session), |_| {});
    semaphore.holders_after(SECOND);
    semaphore.unlock(1..=3);
    semaphore.holders_after(SECOND);

    semaphore.hear();
    semaphore.holders_after(SECOND);
    semaphore.unlock(30..=30);
    assert_eq!(semaphore.holders_after(MOMENT), [10, 31, 32]);
}

#[test]
fn requests_that_cannot_queue_again_keep_their_patience() {
    let changes: [Change; 2] = [
        |it| it.options.queues_again = false,
        |it| it.options.job = Some(Arc::default()),
    ];
    for change in changes {
        let mut semaphore = Semaphore::new(change);
        semaphore.holders_after(SECOND);
        semaphore.unlock(1..=3);
        assert_eq!(semaphore.holders_after(SECOND * 15), [10, 11, 12]);
    }
}
