//! Goal: callers that pass no options, as those of earlier releases, can express the same as before.

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Reply, Unlock};
use ticketlock_core::options::{RequestOptions, WithOptions};
use ticketlock_core::types::{KeptBy, LockSpec, Outcome, StreamKind};

use crate::harness::{ShardHarness, request};

#[test]
fn lasting_options_are_read_from_the_record() {
    let mut options = RequestOptions::default();
    (options.is_manual, options.kept_by) = (true, KeptBy::Nothing);
    let stored = request(LockSpec::exclusive("k", "o")).with(options.clone()).request;
    assert_eq!(stored.spec.client.as_deref(), Some(LockSpec::MANUAL_CLIENT));
    assert_eq!(WithOptions::from(stored).options, options.lasting());
    assert!(options.fit_into_records());
}

#[test]
fn an_abandoned_lock_is_an_outcome_without_options() {
    let mut options = RequestOptions::default();
    options.is_abandoned = true;
    let unlock = Unlock {
        key: "k".into(),
        owner: "o".into(),
        token: None,
        request_id: None,
        outcome: Outcome::default(),
    };
    let without = Unlock::from(unlock.with(options.clone()));
    assert_eq!(WithOptions::from(without).options, options);
}

#[test]
fn kept_by_can_be_set_afterwards() {
    let mut harness = ShardHarness::new(Config::default());
    let (mut request, stream) = (
        request(LockSpec::exclusive("k", "o")),
        harness.new_stream(StreamKind::Plain),
    );
    request.stream = Some(stream);
    let (Reply::Lock(Ok(Some(ticket))), _) = harness.apply(Command::Lock(Box::new(request))) else {
        panic!("a ticket was expected")
    };
    harness.shard.set_kept_by(ticket, stream.id, KeptBy::Nothing);
    harness.advance(Duration::from_secs(3600), |_, _, _| {});
    assert_eq!(harness.shard.totals().holders, 0);
}
