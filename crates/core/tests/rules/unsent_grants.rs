//! Goal: `min_hold` and the default disconnect policy apply to each grant that a client may have used, and not to a
//! request that was given up before (T5, T11).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Reply, Unlock};
use ticketlock_core::types::{DetachCause, LockSpec, OnDisconnect, Stream, StreamKind, TicketId};

use crate::harness::{ShardHarness, request, request_id};

fn lock(stream: Stream) -> Command {
    let mut request = request(LockSpec {
        request_id: Some(request_id(1)),
        on_disconnect: OnDisconnect::Release,
        min_hold: Duration::from_secs(3600),
        ..LockSpec::exclusive("k", "owner")
    });
    request.stream = Some(stream);
    Command::Lock(request)
}

/// Returns the command by which a client gives up its request.
type GiveUp = fn(TicketId, Stream) -> Command;

fn cancel(_: TicketId, _: Stream) -> Command {
    Command::Unlock(Unlock {
        key: "k".into(),
        owner: "owner".into(),
        token: None,
        request_id: Some(request_id(1)),
        ..Unlock::default()
    })
}

fn close_stream(ticket: TicketId, stream: Stream) -> Command {
    Command::Detach {
        key: "k".into(),
        ticket,
        stream: stream.id,
        cause: DetachCause::Closed,
    }
}

/// Applies a request and its end before anything is committed, as while the disk hangs.
fn lock_and_give_up(harness: &mut ShardHarness, give_up: GiveUp) {
    let stream = harness.new_stream(StreamKind::Session);
    harness.change(|shard, now, step| {
        let reply = shard.apply(lock(stream), now, step);
        let Reply::Lock(Ok(Some(ticket))) = reply else {
            unreachable!("the key is free: {reply:?}");
        };
        shard.apply(give_up(ticket, stream), now, step);
    });
}

fn is_blocked(harness: &ShardHarness) -> bool {
    assert_eq!(harness.shard.totals().holders, 0);
    !harness.records.delays.is_empty()
}

#[test]
fn a_request_that_is_given_up_before_its_grant_is_sent_blocks_nobody() {
    for give_up in [cancel, close_stream] {
        let mut harness = ShardHarness::new(Config::default());
        lock_and_give_up(&mut harness, give_up);
        assert!(!is_blocked(&harness));
    }
}

#[test]
fn a_grant_that_was_sent_blocks_although_its_repetition_was_not() {
    for has_restarted in [false, true] {
        let mut harness = ShardHarness::new(Config::default());
        let stream = harness.new_stream(StreamKind::Session);
        harness.apply(lock(stream));
        if has_restarted {
            harness.restart();
        }

        lock_and_give_up(&mut harness, cancel);
        assert!(is_blocked(&harness));
    }
}

fn with_default_policy(mut command: Command) -> Command {
    if let Command::Lock(request) = &mut command {
        request.options.outlives_stream = true;
    }
    command
}

/// Sends the same request on each stream and closes the last one, all before anything is committed.
fn close_before_commit(harness: &mut ShardHarness, stream_count: usize) {
    let streams = Vec::from_iter((0..stream_count).map(|_| harness.new_stream(StreamKind::Plain)));
    harness.change(|shard, now, step| {
        let mut last = None;
        for stream in streams {
            let reply = shard.apply(with_default_policy(lock(stream)), now, step);
            let Reply::Lock(Ok(Some(ticket))) = reply else {
                unreachable!("the key is free: {reply:?}");
            };
            last = Some(close_stream(ticket, stream));
        }
        shard.apply(last.unwrap(), now, step);
    });
}

#[test]
fn the_default_policy_releases_a_grant_that_was_never_sent() {
    let mut harness = ShardHarness::new(Config::default());
    close_before_commit(&mut harness, 1);
    assert!(!is_blocked(&harness));
}

#[test]
fn the_default_policy_keeps_a_grant_that_an_earlier_stream_may_receive() {
    let mut harness = ShardHarness::new(Config::default());
    close_before_commit(&mut harness, 2);
    assert_eq!(harness.shard.totals().holders, 1);
}

#[test]
fn the_default_policy_keeps_a_recovered_grant() {
    let mut harness = ShardHarness::new(Config::default());
    let stream = harness.new_stream(StreamKind::Plain);
    harness.apply(with_default_policy(lock(stream)));
    harness.restart();

    close_before_commit(&mut harness, 1);
    assert_eq!(harness.shard.totals().holders, 1);
}
