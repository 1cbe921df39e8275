//! Unit tests for leases, queue order and step size. The tests for the full set of rules are in `tests/rules/`.

use alloc::string::ToString as _;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::{Command, LockRequest, Released, Reply, Unlock, UnlockReply};
use crate::output::{Effect, Event, Step};
use crate::record::Records;
use crate::recovery::Recovery;
use crate::types::{LockSpec, Mode, OnDisconnect, RequestId, SameOwner, Stream, StreamId, StreamKind, Time, Token};
use crate::{Config, Shard};

fn new_shard(now: Time) -> Shard {
    Shard::recover(Config::default(), Records::default(), Recovery::at(now))
}

fn request(owner: &str, stream: u64, kind: StreamKind) -> LockRequest {
    let mut spec = LockSpec::exclusive("a", owner);
    spec.request_id = Some(RequestId([7; 16]));
    let id = StreamId(stream);
    LockRequest {
        stream: Some(Stream { id, kind }),
        ..LockRequest::new(spec, Duration::from_secs(30))
    }
}

fn lock(owner: &str, stream: u64) -> Command {
    Command::Lock(request(owner, stream, StreamKind::Plain))
}

/// Returns the streams and tokens of all `Granted` events in a step.
fn grants(step: &Step) -> Vec<(u64, Token)> {
    let granted = |effect: &Effect| match effect {
        Effect::Push {
            stream,
            event: Event::Granted(granted),
            ..
        } => Some((stream.0, granted.token)),
        _ => None,
    };
    step.effects.iter().filter_map(granted).collect()
}

/// Applies a command and commits its changes immediately.
fn apply(shard: &mut Shard, command: Command, now: Time) -> (Reply, Vec<(u64, Token)>) {
    let mut step = Step::new(|| 0);
    let reply = shard.apply(command, now, &mut step);
    let granted = grants(&step);
    shard.release_step(&mut step, || now, |_| {});
    shard.check_invariants();
    (reply, granted)
}

fn unlock(owner: &str, token: Token) -> Command {
    Command::Unlock(Unlock {
        key: Arc::from("a"),
        owner: Arc::from(owner),
        token: Some(token),
        ..Unlock::default()
    })
}

/// A resent grant is valid for a full `ack_timeout` after the retry (T2), even if its commit takes until after the
/// original ack deadline.
#[test]
fn a_resent_grant_survives_a_slow_commit() {
    let mut shard = new_shard(Time(1));
    let at = |millis: u64| Time(millis * 1_000_000);
    apply(&mut shard, lock("x", 1), at(1));
    apply(&mut shard, Command::Lock(request("y", 2, StreamKind::Session)), at(2));
    let (_, granted) = apply(&mut shard, unlock("x", Token(1)), at(3));
    let token = granted.first().map(|(_, token)| *token).unwrap_or_default();

    let mut retry = request("y", 3, StreamKind::Session);
    retry.attach_number = 1;
    let mut steps = Step::new(|| 0);
    shard.apply(Command::Lock(retry), at(1_000), &mut steps);
    shard.apply(Command::FireTimers, at(1_500), &mut steps);
    shard.release_step(&mut steps, || at(1_800), |_| {});
    shard.release_step(&mut steps, || at(1_800), |_| {});

    apply(&mut shard, Command::FireTimers, at(2_700));
    let (reply, _) = apply(&mut shard, unlock("y", token), at(2_750));
    assert_eq!(reply, Reply::Unlock(Ok(UnlockReply::Released(Released::default()))));
}

/// Commit latency counts towards `max_hold`, for both the client and the server.
#[test]
fn a_late_commit_shortens_the_grant_of_a_bounded_hold() {
    let mut shard = new_shard(Time(1));
    let at = |seconds: u64| Time(seconds * 1_000_000_000);
    let mut request = request("x", 1, StreamKind::Plain);
    Arc::make_mut(&mut request.spec).max_hold = Some(Duration::from_secs(10));
    let mut step = Step::new(|| 0);
    shard.apply(Command::Lock(request), at(1), &mut step);

    let mut received = None;
    shard.release_step(
        &mut step,
        || at(5),
        |effect| {
            if let Effect::Push {
                event: Event::Granted(granted),
                ..
            } = effect
            {
                received = Some((granted.ttl, granted.max_hold_left));
            }
        },
    );

    let left = Duration::from_secs(6);
    assert_eq!(received, Some((left, Some(left))));
}

/// Steps stay bounded in size, even if many leases with many claims expire at the same time.
#[test]
fn a_step_is_small_however_much_expires() {
    let mut shard = new_shard(Time(1));
    for number in 0..3_000_u32 {
        let spec = LockSpec {
            request_id: Some(RequestId(u128::from(number).to_be_bytes())),
            on_disconnect: OnDisconnect::Lease,
            same_owner: SameOwner::Reenter,
            ..LockSpec::exclusive(alloc::format!("k{}", number % 30), "x")
        };
        let request = LockRequest::new(spec, Duration::from_secs(1));
        apply(&mut shard, Command::TryLock(request), Time(2));
    }

    let now = Time(1_500_000_000);
    while shard.next_deadline().is_some_and(|deadline| deadline <= now) {
        let mut step = Step::new(|| 0);
        shard.apply(Command::FireTimers, now, &mut step);
        assert!(step.changes.len() < 2_500, "{} changes", step.changes.len());
        shard.release_step(&mut step, || now, |_| {});
    }
    assert_eq!(shard.totals().holders, 0);
}

/// Three clients request a lock. Each unlock grants the next waiter a higher token, and no state is left at the end.
#[test]
fn grants_in_order_and_leaves_nothing() {
    let mut shard = new_shard(Time(1));
    let mut granted = Vec::new();
    for (owner, stream) in [("x", 1), ("y", 2), ("z", 3)] {
        granted.extend(apply(&mut shard, lock(owner, stream), Time(2)).1);
    }
    assert_eq!(granted, [(1, Token(1))], "only the first is granted");

    let mut token = Token(1);
    for (owner, next) in [("x", Some(2)), ("y", Some(3)), ("z", None)] {
        let (reply, granted) = apply(&mut shard, unlock(owner, token), Time(3));
        assert_eq!(reply, Reply::Unlock(Ok(UnlockReply::Released(Released::default()))));
        assert_eq!(granted.first().map(|(stream, _)| *stream), next);
        assert!(granted.iter().all(|(_, new)| *new > token), "tokens grow");
        token = granted.first().map_or(token, |(_, token)| *token);
    }

    assert_eq!(shard.totals(), crate::shard::Totals::default());
    assert_eq!(shard.next_deadline(), None, "no timer is left");
}

/// Goal: reading a key with thousands of holders returns only some of them, but the caller can still tell whether it
/// holds the key and whether a token is valid.
#[test]
fn a_view_of_many_holders_is_small() {
    let mut shard = new_shard(Time::default());
    let mut tokens = Vec::new();
    for number in 0..3_000 {
        let mut request = request(&alloc::format!("owner {number}"), number, StreamKind::Plain);
        Arc::make_mut(&mut request.spec).mode = Mode::Shared;
        Arc::make_mut(&mut request.spec).request_id = None;
        let mut step = Step::new(|| 0);
        shard.apply(Command::Lock(request), Time::default(), &mut step);
        tokens.extend(grants(&step).into_iter().map(|(_, token)| token));
        shard.release_step(&mut step, Time::default, |_| {});
    }

    let view = shard.get("a", 10, Some("owner 2999"), Time::default());
    assert_eq!((view.holders.len(), view.holders_total), (1_000, 3_000));
    assert!(view.is_held_by_caller);
    assert!(!shard.get("a", 10, Some("other"), Time::default()).is_held_by_caller);

    let last = shard.check_token("a", tokens[2_999], Time::default());
    assert_eq!(
        last.holder.map(|holder| holder.spec.owner.to_string()).as_deref(),
        Some("owner 2999")
    );
    assert_eq!(last.lowest_valid, tokens.first().copied());
}

/// A shard's newest keys are not sorted yet. Pagination merges sorted and unsorted keys, even after keys have been
/// removed and added.
#[test]
fn pages_of_many_keys_are_complete_and_sorted() {
    let (mut shard, mut keys) = (new_shard(Time(0)), Vec::new());
    for number in 0..400 {
        let key: Arc<str> = (number * 7_919 % 1_000).to_string().into();
        let mut spec = LockSpec::exclusive(key.clone(), "owner");
        spec.on_disconnect = OnDisconnect::Lease;
        let request = LockRequest::new(spec, Duration::from_nanos(number % 3 * 100 + 1));
        keys.push((key, Time(number).after(request.ttl)));
        apply(&mut shard, Command::TryLock(request), Time(number));
    }

    keys.retain(|(key, end)| *end > Time(399) && key.starts_with('4'));
    keys.sort();

    let mut listed: Vec<Arc<str>> = Vec::new();
    for _ in &keys {
        let page = shard.list("4", listed.last().map(|key| &**key), 3, 0, Time(399));
        listed.extend(page.into_iter().map(|view| view.key));
    }
    assert!(listed.len() > 6 && listed.iter().eq(keys.iter().map(|(key, _)| key)));
}
