//! Goal: the whole system keeps its guarantees in many random simulations with faults, and a seed always gives the same run,
//! byte for byte. A failure prints its seed. Run it again with `make sim SEEDS=N`.
//!
//! These tests run few seeds, because their build is not optimised. `make sim` runs 3,000.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::process::Command;

/// Runs the simulation and prints its output. Returns true if all seeds succeeded.
fn run_seeds(arguments: &[&str]) -> bool {
    let output = Command::new(env!("CARGO_BIN_EXE_ticketlock-sim"))
        .args(arguments)
        .output()
        .expect("it runs");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    eprint!("{}", String::from_utf8_lossy(&output.stdout));
    output.status.success()
}

#[test]
fn guarantees_are_kept_under_faults() {
    assert!(run_seeds(&["0..12"]));
}

#[test]
fn a_seed_always_gives_the_same_run() {
    assert!(run_seeds(&["1002..1004", "--twice"]));
}

/// A client with plain streams cannot connect for ten seconds. It would use up its ports if each of its unlocks tried to connect.
#[test]
fn an_outage_causes_few_connections() {
    assert!(run_seeds(&["7481"]));
}

/// A server becomes a standby while it acquires its shards. A client with plain streams must still learn that another one is active.
#[test]
fn a_failed_takeover_sends_clients_to_the_active_server() {
    assert!(run_seeds(&["2883"]));
}

/// The unlock of a job returns after a backup without its success was restored. The job may run again then.
#[test]
fn a_success_after_the_backup_does_not_count() {
    assert!(run_seeds(&["2439"]));
}

/// The result of a write is lost while the operator restores the second of two partitions.
#[test]
fn an_interrupted_restore_is_begun_again() {
    assert!(run_seeds(&["138796691"]));
}

/// A standby's successive reads reach two primaries, and it later takes over.
#[test]
fn a_standby_never_mixes_two_histories() {
    assert!(run_seeds(&["149"]));
}
