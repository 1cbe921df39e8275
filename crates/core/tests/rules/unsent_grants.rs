//! Goal: `min_hold` applies to each grant that a client may have used, and not to a request that was given up before
//! (T5).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Unlock};
use ticketlock_core::types::{LockSpec, Outcome, StreamKind};

use crate::harness::{ShardHarness, request, request_id};

fn lock(harness: &mut ShardHarness) -> Command {
    let mut request = request(LockSpec {
        request_id: Some(request_id(1)),
        min_hold: Duration::from_secs(3600),
        ..LockSpec::exclusive("k", "owner")
    });
    request.stream = Some(harness.new_stream(StreamKind::Session));
    Command::Lock(Box::new(request))
}

fn cancel() -> Command {
    Command::Unlock(Unlock {
        key: "k".into(),
        owner: "owner".into(),
        token: None,
        request_id: Some(request_id(1)),
        outcome: Outcome::default(),
    })
}

/// Applies a request and its cancellation before anything is committed, as while the disk hangs.
fn lock_and_cancel(harness: &mut ShardHarness) {
    let commands = [lock(harness), cancel()];
    harness.change(|shard, now, step| {
        for command in commands {
            shard.apply_with_options(command.into(), now, step);
        }
    });
}

fn is_blocked(harness: &ShardHarness) -> bool {
    assert_eq!(harness.shard.totals().holders, 0);
    !harness.records.delays.is_empty()
}

#[test]
fn a_request_that_is_cancelled_before_its_grant_is_sent_blocks_nobody() {
    let mut harness = ShardHarness::new(Config::default());
    lock_and_cancel(&mut harness);
    assert!(!is_blocked(&harness));
}

#[test]
fn a_grant_that_was_sent_blocks_although_its_repetition_was_not() {
    for has_restarted in [false, true] {
        let mut harness = ShardHarness::new(Config::default());
        let first = lock(&mut harness);
        harness.apply(first);
        if has_restarted {
            harness.restart();
        }

        lock_and_cancel(&mut harness);
        assert!(is_blocked(&harness));
    }
}
