//! Goal: `hold` exits with 0 only once the key is held, and leaves nothing in the queue otherwise.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use jiff::Timestamp;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::wait::wait_until;

use crate::jobs::{check, show, start};
use crate::running::assert_has;

/// Starts `hold k`, and returns it with the message that it prints when it begins to wait.
fn waiting_hold(server: &ServerProcess, options: &str) -> (Child, String) {
    let line = format!("hold k --reason repair -o json {options}");
    let mut command = server.command(&Vec::from_iter(line.split(' ')));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut hold = command.spawn().expect("it starts");
    let mut message = String::new();
    let mut errors = BufReader::new(hold.stderr.as_mut().expect("a pipe"));
    errors.read_line(&mut message).expect("a message");
    (hold, message)
}

fn result_of(hold: Child, status: i32) -> Value {
    let output = hold.wait_with_output().expect("it ends");
    assert_eq!(exit_code(&output), status, "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn time_of(value: &Value) -> Timestamp {
    value.as_str().expect("text").parse().expect("a time")
}

#[test]
fn a_hold_waits_for_longer_than_its_duration_and_counts_it_from_the_grant() {
    let server = ServerProcess::start();
    check(&server, "freeze k --for 5s --reason release", 0);
    let thawed_at = time_of(&show(&server, "k")["freeze"]["until"]);
    let (hold, message) = waiting_hold(&server, "--for 3s");
    assert_has(&message, &["waiting for k: frozen by", "release"]);

    let result = result_of(hold, 0);
    assert_eq!(result["held"], true);
    let until = time_of(&result["until"]);
    assert!(until >= thawed_at + Duration::from_secs(3), "{result}");
    assert!(until < thawed_at + Duration::from_secs(30), "{result}");
}

#[test]
fn a_waiting_hold_keeps_a_colleagues_extension() {
    let server = ServerProcess::start();
    let token = check(&server, "lock k --detach --ttl 1h --owner job", 0);
    let (hold, _) = waiting_hold(&server, "--for 10m");
    let ticket = show(&server, "k")["waiters"][0]["ticket"].take();
    check(
        &server,
        &format!("extend k --ticket {ticket} --for 3d --reason restore --owner bob"),
        0,
    );
    let extended = show(&server, "k")["waiters"][0]["metadata"].take();

    check(&server, &format!("unlock k --token {}", token.trim()), 0);
    assert_eq!(time_of(&result_of(hold, 0)["until"]), time_of(&extended["until"]));
    assert_eq!(show(&server, "k")["holders"][0]["metadata"], extended);
}

#[test]
fn a_waiting_reservation_survives_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "pool set k --members a", 0);
    let token = check(&server, "lock k --exclusive --detach --ttl 1h --owner job", 0);
    let (hold, message) = waiting_hold(&server, "--for 1h --permits 1");
    assert_has(&message, &["job"]);

    let server = server.kill_and_restart(&store);
    check(&server, &format!("unlock k --token {}", token.trim()), 0);
    let result = result_of(hold, 0);
    assert_eq!(result["member"], "a");
    assert_eq!(show(&server, "k")["holders"][0]["ticket"], result["ticket"]);
}

#[test]
fn a_wait_that_ends_without_a_grant_leaves_no_request() {
    let server = ServerProcess::start();
    check(&server, "lock k --detach --ttl 1h --owner job", 0);
    let assert_empty_queue = || assert_eq!(show(&server, "k")["waiters_total"], 0);

    for limit in ["0", "300ms"] {
        let timed_out = check(&server, &format!("hold k --for 1h --reason repair --wait {limit}"), 75);
        assert_has(&timed_out, &["not granted within", "job"]);
        assert_empty_queue();
    }

    // Do not use SIGINT, because it is ignored if the tests run in the background of a script.
    let (mut hold, _) = waiting_hold(&server, "--for 1h");
    kill_process(Pid::from_child(&hold), Signal::TERM).expect("sent");
    assert!(!hold.wait().expect("it ends").success());
    assert_empty_queue();

    let (hold, _) = waiting_hold(&server, "--for 1h");
    let ticket = &show(&server, "k")["waiters"][0]["ticket"];
    check(&server, &format!("cancel k --ticket {ticket} --reason no"), 0);
    assert_eq!(result_of(hold, 75)["held"], false);
}

#[test]
fn a_hold_can_be_queued_without_waiting() {
    let server = ServerProcess::start();
    check(&server, "freeze k --for 1h --reason release", 0);
    let queued = check(&server, "hold k --for 1h --reason repair --queue", 0);
    assert_has(&queued, &["the request is queued", "frozen by"]);

    check(&server, "thaw k", 0);
    wait_until("the hold is granted", || show(&server, "k")["holders_total"] == 1);
}

#[test]
fn an_operator_who_cannot_see_the_grant_is_told_to_queue() {
    let hash = ticketlock::internals::access::hash("secret");
    let access =
        format!("[[rule]]\nidentity = 'blind'\nallow = ['hold']\n[[token]]\nidentity = 'blind'\nsha256 = '{hash}'\n");
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, access).expect("written");
    // Without a socket for operators, the commands use their tokens.
    let path = file.path().to_str().expect("text");
    let server = start(&["--admin-socket=missing/admin.sock", "--http=off", "--access", path]);
    let run = |line: &str, status| {
        let mut command = server.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("TICKETLOCK_TOKEN", "secret").output().expect("it runs");
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        String::from_utf8(output.stderr).expect("text")
    };

    run("hold k --for 1h --reason first --owner ann", 0);
    assert_has(
        &run("hold k --for 1h --reason second --owner bob", 77),
        &["inspect", "--queue"],
    );
    run("release k --reason withdrawn --owner bob", 75);
}
