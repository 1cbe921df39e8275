//! Goal: no recovery ends a lease that was confirmed without a commit, or keeps a dead waiter for long (G8, T10).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::command::{Command, LockRequest, Renew, Unlock};
use ticketlock_core::options::LockOptions;
use ticketlock_core::record::{ActivePeriod, Change};
use ticketlock_core::types::{LockSpec, OnDisconnect, SameOwner, StreamKind, Time, Token};
use ticketlock_core::{Config, Recovery, Shard, Step};

use crate::harness::{ShardHarness, request, request_id};
use crate::proptest_config;
use crate::stored_records::StoredRecords;

/// The lease of [`request`].
const TTL: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);

/// Two clients each have the same owner, so the second of them re-enters.
fn spec(client: u8) -> LockSpec {
    LockSpec {
        request_id: Some(request_id(client)),
        same_owner: SameOwner::Reenter,
        ..LockSpec::exclusive("k", format!("owner-{}", client / 2))
    }
}

fn lock(harness: &mut ShardHarness, mut request: LockRequest, kind: StreamKind) -> Command {
    request.stream = Some(harness.new_stream(kind));
    Command::Lock(request)
}

fn unlock(client: u8) -> Command {
    Command::Unlock(Unlock {
        key: "k".into(),
        owner: spec(client).owner,
        token: None,
        request_id: Some(request_id(client)),
        ..Unlock::default()
    })
}

fn renewal(token: Token) -> Renew {
    Renew {
        key: "k".into(),
        owner: "".into(),
        token,
        ..Renew::default()
    }
}

fn presuming_harness() -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.configure(|config| config.presumes_acks = true);
    harness
}

/// Sends a request as a job on a new stream.
fn request_job(harness: &mut ShardHarness, mut request: LockRequest, kind: StreamKind) {
    let options = LockOptions {
        job: Some(Arc::default()),
        ..LockOptions::default()
    };
    request.stream = Some(harness.new_stream(kind));
    harness.apply(Command::Lock(LockRequest { options, ..request }));
}

/// Grants the lock to `waiter` after a wait, and returns its token.
fn hand_over(harness: &mut ShardHarness, waiter: LockRequest) -> Token {
    let first = lock(harness, request(spec(0)), StreamKind::Session);
    harness.apply(first);
    request_job(harness, waiter, StreamKind::Session);
    harness.apply(unlock(0));
    harness.grants.last().unwrap().token
}

fn renew_at_once(harness: &mut ShardHarness, token: Token) -> Option<Duration> {
    harness
        .shard
        .renew_at_once(&renewal(token), harness.now, &Step::new(|| 0))
}

fn is_held_after(harness: &mut ShardHarness, time: Duration) -> bool {
    harness.advance(time, |_, _, _| {});
    harness.shard.totals().holders == 1
}

#[test]
fn a_recovery_keeps_a_grant_whose_acknowledgement_had_no_commit() {
    let mut harness = presuming_harness();
    let token = hand_over(&mut harness, request(spec(2)));
    // This writes the record again.
    harness.request_revoke("k", token, TTL * 2);
    assert_eq!(renew_at_once(&mut harness, token), Some(TTL));

    harness.restart();
    assert!(is_held_after(&mut harness, TTL - SECOND));
    assert!(!is_held_after(&mut harness, SECOND));
}

#[test]
fn a_running_server_withdraws_the_grant_of_a_silent_waiter() {
    let mut harness = presuming_harness();
    let renewal = renewal(hand_over(&mut harness, request(spec(2))));
    assert_eq!(
        harness.shard.heartbeat_at_once(&renewal, harness.now, &Step::new(|| 0)),
        None
    );
    assert!(!is_held_after(&mut harness, Config::default().ack_timeout));
    assert!(harness.runs().is_empty());
}

#[test]
fn a_dead_waiter_does_not_block_a_key_for_long() {
    let waiters = [
        LockRequest::new(spec(2), TTL * 2 + SECOND),
        request(LockSpec {
            on_disconnect: OnDisconnect::Grace(TTL * 3),
            ..spec(2)
        }),
        request(LockSpec {
            lock_delay: TTL + SECOND,
            ..spec(2)
        }),
        request(LockSpec {
            min_hold: TTL * 3,
            ..spec(2)
        }),
    ];
    for waiter in waiters {
        let mut harness = presuming_harness();
        let token = hand_over(&mut harness, waiter);
        assert_eq!(renew_at_once(&mut harness, token), None);

        harness.restart();
        assert!(!is_held_after(&mut harness, Config::default().recovery_grace));
        assert!(harness.records.delays.is_empty());
    }
}

#[test]
fn a_grant_that_was_stored_as_unacknowledged_needs_a_commit() {
    let mut harness = ShardHarness::new(Config::default());
    let token = hand_over(&mut harness, request(spec(2)));
    harness.configure(|config| config.presumes_acks = true);
    harness.restart();
    request_job(&mut harness, request(spec(2)), StreamKind::Session);
    assert_eq!(renew_at_once(&mut harness, token), None);
}

/// A waiter that has missed its grant in a crash resumes or cancels its request.
#[test]
fn a_waiter_that_returns_notices_no_difference() {
    let story = |mut harness: ShardHarness, resumes_on: Option<StreamKind>| {
        let limited = LockSpec {
            max_hold: Some(TTL * 2),
            min_hold: TTL,
            ..spec(2)
        };
        let token = hand_over(&mut harness, request(limited.clone()));
        harness.restart();
        assert!(is_held_after(&mut harness, SECOND * 5));

        let mut answers = Vec::new();
        if let Some(kind) = resumes_on {
            let resumed = lock(&mut harness, request(limited), kind);
            answers.push(harness.apply(resumed));
            answers.push(harness.apply(Command::Renew(renewal(token))));
        }
        answers.push(harness.apply(unlock(2)));
        (answers, harness.runs(), harness.records.delays)
    };
    for resumes_on in [None, Some(StreamKind::Session), Some(StreamKind::Plain)] {
        let expected = story(ShardHarness::new(Config::default()), resumes_on);
        assert_eq!(story(presuming_harness(), resumes_on), expected);
    }
}

#[derive(Clone, Debug)]
enum Action {
    Lock(u8, Duration, StreamKind),
    Unlock(u8),
    Renew(Option<Duration>),
    RenewAtOnce,
    Commit,
    Wait,
    Restart,
}

fn any_action() -> impl Strategy<Value = Action> {
    let ttl = || prop::sample::select(vec![TTL / 2, TTL, TTL * 4]);
    let kind = prop::sample::select(vec![StreamKind::Session, StreamKind::Session, StreamKind::Plain]);
    prop_oneof![
        4 => (0..4_u8, ttl(), kind).prop_map(|(client, ttl, kind)| Action::Lock(client, ttl, kind)),
        3 => (0..4_u8).prop_map(Action::Unlock),
        1 => prop::option::of(ttl()).prop_map(Action::Renew),
        4 => Just(Action::RenewAtOnce),
        12 => Just(Action::Commit),
        1 => Just(Action::Wait),
        1 => Just(Action::Restart),
    ]
}

/// A shard whose steps wait for [`Action::Commit`].
struct SlowShard {
    harness: ShardHarness,
    pending: Step,
    /// The changes of each pending step.
    commits: VecDeque<Vec<Change>>,
}

impl SlowShard {
    fn run(&mut self, action: &Action) {
        let harness = &mut self.harness;
        let now = harness.now;
        let token = holder(&harness.shard, now).unwrap_or_default();
        match *action {
            Action::Lock(client, ttl, kind) => {
                let command = lock(harness, LockRequest::new(spec(client), ttl), kind);
                self.apply(command);
            }
            Action::Unlock(client) => self.apply(unlock(client)),
            Action::Renew(ttl) => self.apply(Command::Renew(Renew { ttl, ..renewal(token) })),
            Action::RenewAtOnce => {
                let by_heartbeat = harness.shard.heartbeat_at_once(&renewal(token), now, &self.pending);
                let by_token = harness.shard.renew_at_once(&renewal(token), now, &self.pending);
                if let Some(lease) = by_heartbeat.max(by_token) {
                    self.check_recoveries(token, lease);
                }
            }
            Action::Commit => {
                for change in self.commits.pop_front().unwrap_or_default() {
                    harness.records.apply(change);
                }
                harness.shard.release_step(&mut self.pending, || now, drop);
            }
            Action::Wait => harness.now = now.after(SECOND * 2 / 3),
            Action::Restart => {
                harness.now = now.after(SECOND);
                harness.shard = recover(&mut harness.records, harness.now);
                self.pending = Step::new(|| 0);
                self.commits.clear();
            }
        }
    }

    fn apply(&mut self, command: Command) {
        self.harness.shard.apply(command, self.harness.now, &mut self.pending);
        let changes = self.pending.take_changes(self.pending.changes.len());
        self.commits.push_back(changes);
    }

    /// Checks that the hold lasts for `lease` if the server crashes now, with any number of the pending steps stored.
    fn check_recoveries(&self, token: Token, lease: Duration) {
        let now = self.harness.now;
        let last_moment = now.after(lease - Duration::from_millis(1));
        for stored in 0..=self.commits.len() {
            let mut records = self.harness.records.clone();
            for change in self.commits.iter().take(stored).flatten() {
                records.apply(change.clone());
            }

            let mut shard = recover(&mut records, now);
            while let Some(deadline) = shard.next_deadline().filter(|deadline| *deadline <= last_moment) {
                shard.apply(Command::FireTimers, deadline, &mut Step::new(|| 0));
            }
            assert_eq!(holder(&shard, last_moment), Some(token), "with {stored} further steps");
        }
    }
}

/// Starts a server without any downtime.
fn recover(records: &mut StoredRecords, now: Time) -> Shard {
    records.periods.push(ActivePeriod(now.since(Time::default())));
    let config = Config {
        presumes_acks: true,
        ..Config::default()
    };
    Shard::recover(config, records.load(), Recovery::at(now))
}

fn holder(shard: &Shard, now: Time) -> Option<Token> {
    shard.get("k", 0, None, now).holders.first().map(|holder| holder.token)
}

proptest! {
    #![proptest_config(proptest_config(2_000))]

    #[test]
    fn each_recovery_keeps_a_lease_that_was_confirmed_at_once(actions in prop::collection::vec(any_action(), 1..200)) {
        let mut shard = SlowShard {
            harness: presuming_harness(),
            pending: Step::new(|| 0),
            commits: VecDeque::new(),
        };
        for action in &actions {
            shard.run(action);
        }
    }
}
