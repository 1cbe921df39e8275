//! Goal: with `--sync background`, a server pauses exactly if it cannot prove that it has lost nothing, and says so.

#![expect(clippy::expect_used, reason = "tests")]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};

/// Long enough that no test sees its end.
const LONG_BOUND: &[&str] = &["--sync", "background", "--unsynced-lease-max", "1h"];

fn serve_command(store: &str, options: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ticketlock"));
    command.args([
        "serve",
        "--store",
        store,
        "--listen",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
    ]);
    command.args(["--log", "error"]).args(options);
    command
}

fn serve(store: &Path, options: &[&str]) -> ServerProcess {
    ServerProcess::spawn(&mut serve_command(&format!("file:{}", store.display()), options))
}

fn end(mut server: ServerProcess, signal: Signal) {
    kill_process(Pid::from_child(&server.child), signal).expect("the process runs");
    server.child.wait().expect("the process ends");
}

/// Returns everything that the command has printed.
fn printed(server: &ServerProcess, args: &[&str]) -> String {
    let output = server.run(args);
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

fn is_paused(server: &ServerProcess) -> bool {
    printed(server, &["health"]).contains("PAUSED for ")
}

fn try_lock(server: &ServerProcess, key: &str) -> i32 {
    exit_code(&server.run(&["lock", key, "--detach", "--no-wait", "--ttl", "1h"]))
}

/// Returns a copy of the store of a server that was killed. For the next server, it looks like a store after a power loss.
fn copy_of_killed(options: &[&str]) -> tempfile::TempDir {
    let original = tempfile::tempdir().expect("a directory");
    end(serve(original.path(), options), Signal::KILL);
    let copy = tempfile::tempdir().expect("a directory");
    for name in ["journal.db", "journal.db-wal", "progress"] {
        std::fs::copy(original.path().join(name), copy.path().join(name)).expect("copied");
    }
    // This removes the file in /dev/shm.
    end(serve(original.path(), options), Signal::TERM);
    copy
}

#[test]
fn a_kill_and_a_clean_stop_need_no_pause() {
    let store = tempfile::tempdir().expect("a directory");
    let rounds = [
        (LONG_BOUND, Signal::KILL),
        (LONG_BOUND, Signal::TERM),
        (LONG_BOUND, Signal::KILL),
        (&[], Signal::KILL),
        (LONG_BOUND, Signal::TERM),
    ];
    for (round, (options, signal)) in rounds.into_iter().enumerate() {
        let server = serve(store.path(), options);
        assert!(!is_paused(&server), "round {round}");
        assert_eq!(try_lock(&server, &format!("key/{round}")), 0);
        assert_eq!(try_lock(&server, "key/0"), 75);
        end(server, signal);
    }
}

#[test]
fn a_pause_is_shown_and_outlasts_restarts_with_other_settings() {
    let store = copy_of_killed(LONG_BOUND);
    let short_bound = ["--sync", "background", "--unsynced-lease-max", "100ms"];
    for (options, signal) in [
        (&short_bound[..], Signal::KILL),
        (&[], Signal::KILL),
        (&[], Signal::TERM),
        (&[], Signal::TERM),
    ] {
        let server = serve(store.path(), options);
        assert!(is_paused(&server));
        assert_eq!(try_lock(&server, "key"), 75);
        for args in [
            &["show", "key"][..],
            &["why", "key"],
            &["lock", "key", "--no-wait", "true"],
        ] {
            let text = printed(&server, args);
            assert!(text.contains("a crash may have made"), "{args:?}: {text}");
        }
        end(server, signal);
    }
}

#[test]
fn a_waiter_is_granted_after_the_whole_bound() {
    let store = copy_of_killed(&["--sync", "background", "--unsynced-lease-max", "3s"]);
    let started = Instant::now();
    let server = serve(store.path(), &[]);
    assert_eq!(exit_code(&server.run(&["lock", "key", "true"])), 0);
    assert!(started.elapsed() >= Duration::from_secs(3));
    assert!(!is_paused(&server));
}

#[test]
fn other_stores_refuse_the_setting() {
    let output = serve_command("memory:", LONG_BOUND)
        .output()
        .expect("the command starts");
    assert_eq!(exit_code(&output), 78);
    assert!(String::from_utf8_lossy(&output.stderr).contains("only the file store"));
}
