//! Tests of the locking rules: scripts with examples for each rule, and random operations that are compared with a
//! simple model.
//!
//! Most rules have an example script named after them in `scripts`, such as
//! `q1_queue_order.txt`. The others have Rust tests:
//!
//! | Rules | File |
//! |---|---|
//! | G7, C4 | `token_unlocks.rs` |
//! | G8, T10 | `stored_leases.rs` |
//! | G9 | `sessions.rs`, `turn_notices.rs`, `session_invariants/` |
//! | G10 | `additional_permits.rs`, `session_invariants/` |
//! | T2 | `promises.rs` |
//! | T8 | `manual.rs` |
//! | T9 | `revokes.rs` |
//! | C3 | `deadlocks.rs` |
//! | R6 | `jobs/records.rs` |
//! | R7, R8 | `jobs/protection.rs`, `jobs/protection_model.rs`, `jobs/workload.rs` |
//! | S1, S2, S3 | `unsynced.rs` |

#![expect(
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::unwrap_used,
    reason = "tests"
)]

mod additional_permits;
mod causes;
mod control;
mod deadlocks;
mod harness;
mod invariants;
mod jobs;
mod long_queue;
mod manual;
mod model;
mod model_comparison;
mod operations;

mod partitions;
mod promises;
mod revokes;
mod script;
mod script_arguments;
mod script_texts;
mod session_invariants;
mod sessions;
mod step_report;
mod stored_leases;
mod stored_records;
mod survey;
mod token_unlocks;
mod turn_notices;
mod unsent_grants;
mod unsynced;

use proptest::test_runner::{Config, RngSeed};

/// Returns a configuration for `cases` random cases if `TICKETLOCK_ALL_CASES` is set, and otherwise for a tenth of
/// them. They are the same in each run, unless `PROPTEST_RNG_SEED` or `PROPTEST_CASES` is set. For a failure, proptest
/// prints the shortest sequence of operations that causes it.
fn proptest_config(cases: u32) -> Config {
    let environment = Config::default();
    let config = Config {
        failure_persistence: None,
        cases: match std::env::var_os("PROPTEST_CASES") {
            Some(_) => environment.cases,
            None if std::env::var_os("TICKETLOCK_ALL_CASES").is_some() => cases,
            None => cases / 10,
        },
        rng_seed: match environment.rng_seed {
            RngSeed::Random => RngSeed::Fixed(8476),
            seed => seed,
        },
        ..environment
    };
    eprintln!("seed: {}, cases: {}", config.rng_seed, config.cases);
    config
}
