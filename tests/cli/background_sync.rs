//! Goal: with `--sync background`, a server pauses exactly if it cannot prove that it has lost nothing, and says so.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::{serve_command, ticketlock_command};

/// Long enough that no test sees its end.
const LONG_BOUND: &[&str] = &["--sync", "background", "--unsynced-lease-max", "1h"];

fn quiet_server(store: &str, options: &[&str]) -> Command {
    let mut command = serve_command(&["--store", store]);
    command.args(["--log", "error"]).args(options);
    command
}

fn serve(store: &Path, options: &[&str]) -> ServerProcess {
    ServerProcess::spawn(&mut quiet_server(&format!("file:{}", store.display()), options))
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

fn witness_of(store: &Path) -> PathBuf {
    let database = std::fs::metadata(store.join("journal.db")).expect("a database");
    let name = format!("ticketlock-{}-{}-{}", database.uid(), database.dev(), database.ino());
    Path::new("/dev/shm").join(name)
}

/// Only Linux has a witness. Other systems pause after each kill.
#[cfg(target_os = "linux")]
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
            assert!(text.contains("the server may have lost"), "{args:?}: {text}");
        }
        end(server, signal);
    }
}

#[test]
fn the_history_names_the_pause_that_a_job_has_met() {
    let store = copy_of_killed(LONG_BOUND);
    let server = serve(store.path(), &[]);
    for wait in ["--no-wait", "--wait=1s"] {
        assert_eq!(exit_code(&server.run(&["lock", "key", wait, "true"])), 75);
    }
    end(server, Signal::TERM);

    let history = printed(&serve(store.path(), &[]), &["history", "key"]);
    assert_eq!(history.matches("cause=paused").count(), 2, "{history}");
}

#[test]
fn a_list_warns_of_forgotten_holders_and_a_backup_keeps_the_pause() {
    let store = copy_of_killed(LONG_BOUND);
    let server = serve(store.path(), &[]);
    let backups = tempfile::tempdir().expect("a directory");
    let path = |name: &str| backups.path().join(name).display().to_string();
    let warns = |args: &[&str]| {
        let output = server.run(args);
        assert_eq!(exit_code(&output), 0, "{args:?}");
        String::from_utf8_lossy(&output.stderr).contains("may be missing")
    };
    assert!(warns(&["ls"]));
    let restore = |name: &str| {
        assert!(!warns(&["backup", &path(name)]));
        let store = path(&format!("{name}-restored"));
        assert_eq!(exit_code(&server.run(&["restore", &path(name), &store])), 0);
        printed(&serve(Path::new(&store), &[]), &["health"])
    };
    let during = restore("during");
    assert!(
        during.contains("PAUSED for 59m") || during.contains("PAUSED for 1h"),
        "{during}"
    );

    assert_eq!(exit_code(&server.run(&["end-pause", "-y", "--reason=test"])), 0);
    assert!(!warns(&["ls"]));
    let after = restore("after");
    assert!(
        after.contains("PAUSED for ") && !after.contains("PAUSED for 59m") && !after.contains("PAUSED for 1h"),
        "{after}"
    );
}

#[test]
fn an_operator_ends_the_pause() {
    let store = copy_of_killed(LONG_BOUND);
    let server = serve(store.path(), &[]);
    assert_eq!(exit_code(&server.run(&["end-pause", "-y", "--reason="])), 64);
    assert!(is_paused(&server));

    let end_pause = ["end-pause", "-y", "--reason=all holders are stopped"];
    assert_eq!(exit_code(&server.run(&end_pause)), 0);
    assert_eq!(try_lock(&server, "key"), 0);
    assert_eq!(exit_code(&server.run(&end_pause)), 75);
    end(server, Signal::TERM);
    assert!(!is_paused(&serve(store.path(), &[])));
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

/// The witness of the release 0.4 names no boot.
#[cfg(target_os = "linux")]
#[test]
fn a_witness_without_the_present_boot_proves_nothing() {
    let present = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("Linux");
    for boot in ["00000000-0000-4000-8000-000000000000", ""] {
        let store = tempfile::tempdir().expect("a directory");
        end(serve(store.path(), LONG_BOUND), Signal::KILL);
        let witness = witness_of(store.path());
        let written = std::fs::read(&witness).expect("a witness");
        let entry = written
            .strip_suffix(present.trim().as_bytes())
            .expect("it names the boot");
        std::fs::write(&witness, [entry, boot.as_bytes()].concat()).expect("written");

        assert!(is_paused(&serve(store.path(), &[])), "{boot:?}");
    }
}

#[test]
fn the_unit_for_systemd_keeps_the_witness() {
    let unit = include_str!("../../packaging/ticketlock.service");
    assert!(unit.lines().any(|line| line == "RemoveIPC=no"));
    assert!(!unit.contains("DynamicUser"), "it implies RemoveIPC=yes");
}

#[test]
fn only_its_identity_renews_and_unlocks_by_token_during_a_pause() {
    let folder = tempfile::tempdir().expect("a directory");
    let store = folder.path().join("store");
    let access = folder.path().join("access.toml").display().to_string();
    let rule = |name| format!("[[rule]]\nidentity = '{name}'\nprefix = ''\nallow = ['acquire', 'inspect']\n");
    std::fs::write(&access, ["ann", "bob"].map(rule).concat()).expect("written");
    let [ann, bob] = ["ann", "bob"].map(|name| {
        let mut command = ticketlock_command();
        let output = command.args(["new-token", name, "--access", &access]).output();
        String::from_utf8(output.expect("the command starts").stdout).expect("text")
    });

    let server = serve(&store, &[LONG_BOUND, &["--access", &access]].concat());
    let tokens = ["renew", "unlock"].map(|key| (key, take_plain_lock(&server, key, ann.trim())));
    end(server, Signal::KILL);
    if cfg!(target_os = "linux") {
        std::fs::remove_file(witness_of(&store)).expect("a witness");
    }

    let server = serve(&store, &["--access", &access]);
    for (action, token) in tokens {
        let run_as = |secret: &str| {
            let mut command = server.command(&[action, action, "--token", &token.to_string()]);
            command
                .env("TICKETLOCK_TOKEN", secret.trim())
                .output()
                .expect("the command starts")
        };
        assert_ne!(exit_code(&run_as(&bob)), 0);
        let output = run_as(&ann);
        assert_eq!(exit_code(&output), 0, "{output:?}");
    }
}

/// Returns the token of a new lock. The command would request a job, which a power loss never puts in doubt.
fn take_plain_lock(server: &ServerProcess, key: &str, secret: &str) -> u64 {
    let body = format!(r#"{{"key": "{key}", "owner": "worker", "ttl": "600s"}}"#);
    let request = format!(
        "POST /v1/try-lock HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {secret}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(server.endpoint.trim_start_matches("http://")).expect("the server listens");
    stream.write_all(request.as_bytes()).expect("sent");

    let response = std::io::read_to_string(stream).expect("a response");
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
    let token = body
        .pointer("/granted/fencing_token")
        .and_then(serde_json::Value::as_str);
    token.expect("a grant").parse().expect("a number")
}

#[test]
fn other_stores_refuse_the_setting() {
    let output = quiet_server("memory:", LONG_BOUND)
        .output()
        .expect("the command starts");
    assert_eq!(exit_code(&output), 78);
    assert!(String::from_utf8_lossy(&output.stderr).contains("only supported by the file store"));
}
