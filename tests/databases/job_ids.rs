//! Goal: a server protects the IDs that jobs still request, also across restarts, and says so if they leave no room.

#![expect(clippy::expect_used, reason = "tests")]

use std::path::Path;
use std::process::Output;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{serve_command, shift_clocks};

/// Starts a server whose wall clock is `days` days ahead, and which keeps the details of three runs per key.
fn start(store: &Path, days: u32, limit: &str) -> ServerProcess {
    let mut command = serve_command(&["--shards=1", "--runs-per-key-max=3", limit]);
    command
        .arg(format!("--store=file:{}", store.display()))
        .arg("--log=error");
    shift_clocks(&mut command, &format!("+{days}d"));
    command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    ServerProcess::spawn(&mut command)
}

fn import(server: &ServerProcess, file: usize) -> Output {
    server.run(&["lock", "import", &format!("--once=file-{file}.csv"), "echo", "ran"])
}

/// Requests six files, and returns how many of them were imported.
fn pass(server: &ServerProcess) -> usize {
    let outputs = Vec::from_iter((0..6).map(|file| import(server, file)));
    assert!(outputs.iter().all(|output| exit_code(output) == 0), "{outputs:?}");
    outputs.iter().filter(|output| output.stdout == b"ran\n").count()
}

fn check_ceiling(setting: &str, limit: usize) {
    let store = tempfile::tempdir().expect("a directory");
    let full = format!("--{setting}={limit}");
    assert_eq!(pass(&start(store.path(), 0, &full)), 6);
    assert_eq!(pass(&start(store.path(), 7, &full)), 0);

    let server = start(store.path(), 7, &full);
    let rejected = import(&server, 6);
    let message = String::from_utf8_lossy(&rejected.stderr);
    assert!(exit_code(&rejected) != 0 && rejected.stdout.is_empty(), "{rejected:?}");
    assert!(message.contains(&format!("--{setting},")), "{message}");
    assert!(message.contains("TOO_MANY_JOB_IDS"), "{message}");
    assert_eq!(exit_code(&server.run(&["lock", "new", "--once=monday", "true"])), 0);
    drop(server);

    let server = start(store.path(), 7, &format!("--{setting}={}", limit + 10));
    assert_eq!(import(&server, 6).stdout, b"ran\n");
    assert_eq!(pass(&server), 0);
}

#[test]
fn a_full_key_rejects_a_new_id_and_names_the_setting() {
    check_ceiling("protected-ids-per-key-max", 6);
}

#[test]
fn a_full_server_rejects_a_new_id_and_names_both_settings() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), 0, "--remembered-ids-max=10");
    assert!((0..10).all(|file| import(&server, file).stdout == b"ran\n"));
    let rejected = import(&server, 10);
    let message = String::from_utf8_lossy(&rejected.stderr);
    assert!(exit_code(&rejected) != 0 && rejected.stdout.is_empty(), "{rejected:?}");
    for part in ["--remembered-ids-max", "--protect-idle-ids-for", "TOO_MANY_JOB_IDS"] {
        assert!(message.contains(part), "{message}");
    }
    assert_eq!(pass(&server), 0);
    drop(server);

    let server = start(store.path(), 36, "--remembered-ids-max=10");
    assert_eq!(exit_code(&server.run(&["lock", "new", "--once=monday", "true"])), 0);
}

#[test]
fn a_removed_setting_names_its_replacement() {
    for setting in ["--job-ids-max=5", "--protected-ids-max=5"] {
        let output = serve_command(&[setting]).output().expect("an exit status");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && message.contains("remembered-ids-max"),
            "{message}"
        );
    }
}
