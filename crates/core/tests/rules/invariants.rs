//! Applies random operations to a shard with very low limits, and checks its invariants after each operation.

use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::Config;

use crate::harness::ShardHarness;
use crate::operations::{Operation, OperationResult, any_operation};
use crate::proptest_config;

proptest! {
    #![proptest_config(proptest_config(1_500))]

    /// The invariants hold for any sequence of operations and for any limits, and the shard is empty in the end.
    #[test]
    fn operations_keep_all_invariants(
        batch_max in 1..6_usize,
        ends_max in 1..20_usize,
        waiters_max in 2..12_u32,
        presumes_acks in any::<bool>(),
        operations in proptest::collection::vec(any_operation(), 1..200),
    ) {
        let mut harness = ShardHarness::new(Config {
            batch_max,
            ends_max,
            waiters_max,
            claims_max: 3,
            presumes_acks,
            ..Config::default()
        });
        harness.change_run_limits(|limits| {
            limits.keys_max = 1;
            limits.runs_per_key_max = 2;
            limits.ids_max = 3;
        });

        for (number, operation) in (1..).zip(&operations) {
            operation.run(&mut harness, number);
            harness.trim_history();
            for key in harness.shard.list("", None, 10, 10, harness.now) {
                let has_record = harness.records.outcomes.iter().any(|outcome| outcome.key == key.key);
                prop_assert_eq!(key.pending_outcome.is_some(), has_record, "the pending outcome and its record");
            }
        }

        harness.drain();
    }

    /// The same operations have the same results, regardless of the seed of the hash maps.
    #[test]
    fn results_are_reproducible(operations in proptest::collection::vec(any_operation(), 1..60), seed in any::<u64>()) {
        let run = |hash_seed: u64| {
            let mut harness = ShardHarness::new(Config { hash_seed, ..Config::default() });
            let mut results = Vec::new();
            for (number, operation) in (1..).zip(&operations) {
                match operation.run(&mut harness, number) {
                    OperationResult::Command(_, reply, sent) => results.push(format!("{reply:?} {sent:?}")),
                    OperationResult::Controlled(_, refusal, sent) => results.push(format!("{refusal:?} {sent:?}")),
                    OperationResult::Deadlines(deadlines) => results.push(format!("{deadlines:?}")),
                    OperationResult::Restarted | OperationResult::NoTarget => {}
                }
            }
            harness.advance(Duration::from_secs(60), |_, sent, _| results.push(format!("{sent:?}")));
            results
        };
        prop_assert_eq!(run(1), run(seed));
    }
}

/// An operation without a target does nothing, so that proptest can remove any other operation from a failing sequence.
#[test]
fn operation_without_target_does_nothing() {
    let mut harness = ShardHarness::new(Config::default());
    assert!(matches!(
        Operation::ForceUnlock { grant: 0 }.run(&mut harness, 1),
        OperationResult::NoTarget
    ));
    harness.drain();
}
