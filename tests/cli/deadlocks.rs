//! Goal: `why` only reports a deadlock if there is one.

use test_support::cli_server::ServerProcess;

use crate::jobs::check;
use crate::running::{Running, assert_has};

#[test]
fn nested_commands_in_a_cycle_are_a_deadlock() {
    let server = ServerProcess::start();
    let mut first = Running::holding(&server, "a", "echo ready; read line; \"$TL\" lock b true");
    let mut second = Running::start(&server, "b", "\"$TL\" lock a --owner other true");
    second.message_with("waiting for a");
    first.go_on();
    first.message_with("waiting for b");
    let why = check(&server, "why a", 0);
    assert_has(&why, &["deadlock: the holders of a, b", "Stop one of them"]);
    assert!(!why.contains("guess"), "{why}");
}

#[test]
fn independent_jobs_of_one_user_are_no_deadlock() {
    let server = ServerProcess::start();
    let _holders = ["a", "b"].map(|key| Running::holding(&server, key, "echo ready; read line"));
    let _waiters = ["a", "b"].map(|key| Running::waiting(&server, key, "true"));
    let why = check(&server, "why a", 0);
    assert_eq!(why.lines().count(), 1, "{why}");
}

#[test]
fn a_lock_of_another_server_encloses_nothing() {
    let server = ServerProcess::start();
    let other = ServerProcess::start();
    let _holders =
        ["a --owner ann", "b --owner bob"].map(|key| Running::holding(&server, key, "echo ready; read line"));
    let mut outer = Running::start(
        &other,
        "a",
        &format!("\"$TL\" lock b --endpoint {} true", server.endpoint),
    );
    outer.message_with("waiting for b");
    let why = check(&server, "why a", 0);
    assert_eq!(why.lines().count(), 1, "{why}");
}
