//! Goal: a server with a file store can be killed at any moment, and loses nothing that it has acknowledged. `ticketlock verify`
//! checks this, and the tests also check that it finds the violations of a server that loses its locks.
//!
//! `TICKETLOCK_KILLS` sets the number of kills.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::ports::free_port;
use test_support::programs::serve_command;

/// Starts `ticketlock verify` with this seed. It runs until [`stop_verify`].
fn start_verify(server: &ServerProcess, seed: &str) -> Child {
    let mut command = server.command(&["verify", "--against", &server.endpoint, "--for", "10h", "--seed", seed]);
    command.args(["--ttl", "1s", "--as-operator", "-o", "json"]);
    command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command starts")
}

/// Returns the exit code of `ticketlock verify`, and the violations that it has found.
fn stop_verify(verify: Child) -> (i32, Vec<String>) {
    kill_process(Pid::from_child(&verify), Signal::TERM).expect("the process runs");
    let output = verify.wait_with_output().expect("the process ends");
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    eprintln!("{result}");
    let violations = result.get("violations").and_then(|it| it.as_array()).expect("a list");
    (exit_code(&output), violations.iter().map(ToString::to_string).collect())
}

#[test]
fn a_killed_server_loses_nothing() {
    kill_repeatedly("always");
}

#[test]
fn a_killed_server_that_syncs_in_the_background_loses_nothing() {
    kill_repeatedly("background");
}

fn kill_repeatedly(sync: &str) {
    let kills = std::env::var("TICKETLOCK_KILLS").map_or(20, |it| it.parse().expect("a number"));
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let listen = format!("127.0.0.1:{}", free_port());
    let start = || {
        let mut command = serve_command(&["--store", &store, "--listen", &listen]);
        ServerProcess::spawn(command.args(["--log", "error", "--sync", sync]))
    };
    let mut server = start();
    let verify = start_verify(&server, "1");
    for _ in 0..kills {
        server.wait_for_grants(300);
        server.child.kill().expect("the process runs");
        server.child.wait().expect("the process ends");
        server = start();
    }
    assert_eq!(stop_verify(verify), (0, Vec::new()));
}

#[test]
fn verify_detects_a_server_that_loses_its_locks() {
    let mut server = ServerProcess::start();
    let verify = start_verify(&server, "2");
    server.wait_for_grants(300);
    server = server.kill_and_restart("memory:");
    server.wait_for_grants(300);
    let (code, violations) = stop_verify(verify);
    assert_eq!(code, 1);
    assert!(
        violations.iter().any(|it| it.contains("leases are kept")),
        "{violations:?}"
    );
}
