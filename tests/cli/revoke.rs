//! Goal: `ticketlock revoke` asks a holder to release its lock, and takes it away after the deadline.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Stdio};
use std::time::Duration;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::wait::outlast;

use crate::jobs::{check, start};
use crate::running::Running;

/// Starts a command that holds the lock, and waits until it runs.
fn start_holder(server: &ServerProcess, script: &str) -> Child {
    let mut command = server.command(&["lock", "key", "--revoke-signal", "usr1", "--", "sh", "-c", script]);
    let mut holder = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    let stdout = holder.stdout.take().expect("piped");
    BufReader::new(stdout)
        .lines()
        .next()
        .expect("the script prints a line")
        .expect("text");
    holder
}

#[test]
fn a_holder_can_finish_its_work_before_the_deadline() {
    let server = ServerProcess::start();
    // The signal must not end the program that the script is running.
    let script =
        r#"trap 'stop=1' USR1; echo started; until [ "$stop" ]; do sleep 0.01 || exit 1; done; echo saved >&2"#;
    let mut holder = start_holder(&server, script);
    let asked = server.run(&[
        "revoke",
        "key",
        "--within",
        "60s",
        "--reason",
        "a new release",
        "-o",
        "json",
    ]);
    assert_eq!(exit_code(&asked), 0, "{asked:?}");
    assert_eq!(holder.wait().expect("ends").code(), Some(0));
    let mut messages = String::new();
    let mut stderr = holder.stderr.take().expect("piped");
    stderr.read_to_string(&mut messages).expect("text");
    assert!(
        messages.contains("requested release of the lock within 1m: a new release"),
        "{messages}"
    );
    assert!(messages.contains("saved"), "{messages}");
    let again = server.run(&["revoke", "key", "--reason", "again"]);
    assert_eq!(exit_code(&again), 75, "{again:?}");
}

#[test]
fn a_holder_that_does_not_react_loses_the_lock() {
    let server = ServerProcess::start();
    let mut holder = start_holder(&server, "trap '' USR1; echo started; exec sleep 60");
    server.run(&["revoke", "key", "--within", "50ms", "--reason", "urgent"]);
    assert_eq!(holder.wait().expect("ends").code(), Some(76), "the lock was lost");
    let history = server.run(&["history", "key"]);
    let history = String::from_utf8_lossy(&history.stdout);
    assert!(history.contains("revoked") && history.contains("urgent"), "{history}");
}

#[test]
fn the_deadline_survives_a_kill_of_the_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    for (key, within) in [("soon", "3s"), ("later", "1h")] {
        assert_eq!(exit_code(&server.run(&["lock", key, "--detach", "--ttl", "10m"])), 0);
        assert_eq!(
            exit_code(&server.run(&["revoke", key, "--within", within, "--reason", "urgent"])),
            0
        );
    }
    let server = server.kill_and_restart(&store);
    assert_eq!(exit_code(&server.run(&["lock", "soon", "--wait", "30s", "true"])), 0);
    assert_eq!(exit_code(&server.run(&["lock", "later", "--no-wait", "true"])), 75);
}

/// On a busy machine, the limit can come first. Either way, the holder has to name the cause that the server has recorded.
#[test]
fn a_forced_unlock_is_not_mistaken_for_the_end_of_max_hold() {
    let server = ServerProcess::start();
    let script = "echo $TICKETLOCK_FENCING_TOKEN; read line";
    let mut holder = Running::start(&server, "k --max-hold 10s --on-lost ignore", script);
    let token = holder.next_output();
    outlast(Duration::from_millis(9_050));
    server.run(&["force-unlock", "k", "--token", token.trim(), "--reason", "urgent"]);

    let message = holder.message_with("the lock was lost");
    let history = check(&server, "history k", 0);
    assert_eq!(
        message.contains("urgent"),
        history.contains("urgent"),
        "{message}\n{history}"
    );
    holder.go_on();
    holder.finish();
}

#[test]
fn revoke_fails_if_the_server_cannot_list_all_holders() {
    let server = start(&["--request-bytes-max=4096", "--reply-bytes-max=8192"]);
    for number in 0..20 {
        let owner = format!("--owner={number:0>200}");
        check(&server, &format!("lock key --shared --detach --ttl=1h {owner}"), 0);
    }
    let message = check(&server, "revoke key --reason urgent", 1);
    assert!(message.contains("of 20 holders"), "{message}");
    assert!(message.contains("run this command again"), "{message}");
}
