//! Goal: jobs run exactly when they should, and the server remembers and shows what ran.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

use serde_json::Value;
use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::serve_command;
use test_support::wait::wait_until;

use crate::running::{Running, assert_has};

/// Runs a command whose arguments contain no spaces. Returns all its output.
#[track_caller]
pub fn check(server: &ServerProcess, line: &str, status: i32) -> String {
    let output = server.run(&Vec::from_iter(line.split(' ')));
    assert_eq!(exit_code(&output), status, "{line}: {output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

pub fn show(server: &ServerProcess, key: &str) -> Value {
    serde_json::from_str(&check(server, &format!("show {key} -o json"), 0)).expect("JSON")
}

pub fn start(options: &[&str]) -> ServerProcess {
    let mut command = serve_command(&["--store=memory:", "--log=error"]);
    ServerProcess::spawn(command.args(options))
}

pub fn metrics_page(server: &ServerProcess) -> String {
    let address = server.announcement.split_once("http=").expect("an address").1;
    let (mut stream, mut page) = (TcpStream::connect(address).expect("connects"), String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("sent");
    stream.read_to_string(&mut page).expect("read");
    page
}

pub fn metric(server: &ServerProcess, series: &str) -> f64 {
    let page = metrics_page(server);
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.expect("the series exists").parse().expect("a number")
}

#[test]
fn a_waiting_host_only_runs_the_job_after_a_failure() {
    let server = ServerProcess::start();
    for (night, report, expected) in [("monday", " --succeeded", ""), ("tuesday", " --failed", "ran\n")] {
        let token = check(&server, &format!("lock job --once {night} --detach --ttl 10m"), 0);
        let mut waiting = server.command(&["lock", "job", "--once", night, "echo", "ran"]);
        let waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        wait_until("the second host waits", || show(&server, "job")["waiters_total"] == 1);
        check(&server, &format!("lock job --once {night} --no-wait -E 3 true"), 3);
        check(&server, &format!("unlock job --token {}{report}", token.trim()), 0);
        let output = waiting.and_then(|it| it.wait_with_output()).expect("it ends");
        assert_eq!(
            (exit_code(&output), &*output.stdout, &*output.stderr),
            (0, expected.as_bytes(), &[][..])
        );
        assert_eq!(
            check(&server, &format!("lock job --once {night} --no-wait false"), 0),
            ""
        );
        assert!(check(&server, &format!("lock job --once {night} --detach"), 75).contains("already succeeded"));
    }
    assert_eq!(metric(&server, r#"ticketlock_runs_total{outcome="failure"}"#), 1.0);
    assert_eq!(metric(&server, r#"ticketlock_runs_total{outcome="success"}"#), 2.0);
}

#[test]
fn successes_survive_a_kill_and_a_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    let [store, restored] = ["store", "restored"].map(|it| format!("file:{}/{it}", dir.path().display()));
    let (server, backup) = (
        ServerProcess::start_with(&store, "127.0.0.1:0"),
        dir.path().join("backup"),
    );
    check(&server, "lock job --once monday true", 0);
    check(&server, "lock deploy --newest --sequence 12 true", 0);
    let token = check(&server, "lock job --once tuesday --detach --ttl 10m", 0);
    let server = server.kill_and_restart(&store);
    check(&server, &format!("unlock job --token {} --succeeded", token.trim()), 0);
    check(&server, &format!("backup {}", backup.display()), 0);
    check(&server, &format!("restore {} {restored}", backup.display()), 0);
    let restored = ServerProcess::start_with(&restored, "127.0.0.1:0");
    check(&restored, "end-pause -y --reason restored", 0);
    for server in [server, restored] {
        check(&server, "lock job --once monday false", 0);
        check(&server, "lock job --once tuesday false", 0);
        assert!(
            check(&server, "lock deploy --newest --sequence 11 true", 75).contains("sequence number 12 has succeeded")
        );
        assert!(check(&server, "history job", 0).contains("once=monday"));
    }
}

#[test]
fn min_hold_continues_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "lock job --min-hold 1h true", 0);
    let left = |server: &ServerProcess| show(server, "job")["lock_delay_left_ms"].as_u64().expect("blocked");
    wait_until("three seconds of the hold have passed", || left(&server) <= 3_597_000);
    let after = left(&server.stop_and_restart(&store));
    assert!((3_500_000..3_599_000).contains(&after), "{after}");
}

#[test]
fn the_history_selects_entries_and_names_its_gaps() {
    let server = start(&["--shards=1", "--job-keys-max=2", "--runs-per-key-max=3"]);
    for (key, command, status) in [("a/1", "false", 1), ("a/2", "true", 0)] {
        check(&server, &format!("lock {key} {command}"), status);
    }
    let keys = |options: &str| {
        let output = check(&server, &format!("history -o json{options}"), 0);
        let events = output
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Vec::from_iter(events.map(|it| it["key"].as_str().expect("a key").to_owned())).join(" ")
    };
    assert_eq!(
        [keys(""), keys(" --prefix a/2"), keys(" --failed")],
        ["a/2 a/1", "a/2", "a/1"]
    );
    assert!(check(&server, "history --limit 1", 0).contains("older entries are not shown"));
    assert!(!check(&server, "history a/2", 0).contains("older"));
    (0..3).for_each(|_| drop(check(&server, "lock a/2 true", 0)));
    assert!(check(&server, "history a/2", 0).contains("older runs may be missing"));
    for key in ["b/1", "b/2", "b/3"] {
        check(&server, &format!("lock {key} --once monday true"), 0);
    }
    assert_eq!(keys(" --runs"), "b/3 b/2 a/2 a/2 a/2 a/1");
    assert!(check(&server, "history b/1", 0).contains("older runs may be missing"));
    assert_eq!(metric(&server, "ticketlock_job_ids"), 3.0);
}

#[test]
fn max_hold_counts_as_a_loss_and_as_a_failure() {
    let server = ServerProcess::start();
    check(&server, "lock job --max-hold 3s sleep 600", 76);
    assert_eq!(metric(&server, r#"ticketlock_losses_total{reason="max_hold"}"#), 1.0);
    let failed = check(&server, "history job --failed", 0);
    assert!(
        failed.contains("\nexpired ") && failed.contains("cause=max-hold"),
        "{failed}"
    );
    let history = server.run(&["history", "job", "-o", "json"]);
    let run: Value = serde_json::from_slice(&history.stdout).expect("JSON");
    assert_eq!(run["event"], "expired");
    assert_eq!(run["reason"], "MAX_HOLD");
    assert_eq!(run["outcome"]["status"], "FAILURE");
}

#[test]
fn a_job_that_exits_with_0_at_max_hold_does_not_blame_the_server() {
    let server = ServerProcess::start();
    let script = "trap 'exit 0' TERM; echo ready; sleep 600 & wait";
    let finished = Running::holding(&server, "job --once a --max-hold 4s", script).finish();
    assert_has(&finished.messages, &["exited with 0 after losing the lock"]);
    check(&server, "lock job --once a false", 1);
}

#[test]
fn permanent_locks_are_not_the_oldest() {
    let server = start(&["--permanent-prefixes=leader/,singleton/"]);
    check(&server, "lock leader/mail --detach --ttl 10m", 0);
    assert_eq!(metric(&server, "ticketlock_oldest_hold_seconds"), 0.0);
    check(&server, "lock other --detach --ttl 10m", 0);
    assert!(metric(&server, "ticketlock_oldest_hold_seconds") > 0.0);
}

#[test]
fn a_reservation_does_not_hide_the_other_holds_of_its_key() {
    let server = start(&[]);
    check(&server, "pool set staging --members a,b", 0);
    check(&server, "hold staging --permits 1 --for 1h --reason demo", 0);
    assert_eq!(metric(&server, "ticketlock_oldest_hold_seconds"), 0.0);
    check(&server, "lock staging --permits 1 --detach --ttl 10m", 0);
    assert!(metric(&server, "ticketlock_oldest_hold_seconds") > 0.0);
}

#[test]
fn a_script_without_variables_is_told_that_it_waits_for_its_caller() {
    let server = ServerProcess::start();
    let inner = format!("lock job --once a --endpoint {} --wait 3s true", server.endpoint);
    let mut outer = server.command(&["lock", "job", "--", "env", "-i", &binary()]);
    let output = outer.args(inner.split(' ')).output().expect("the process runs");
    assert_eq!(exit_code(&output), 75, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("may be waiting for itself"));
}

#[test]
fn wrong_options_are_explained() {
    let (server, long) = (ServerProcess::start(), format!("--once={}", "x".repeat(129)));
    for (options, problem) in [
        ("--once=", "the job ID is empty"),
        (&long, "once: expected 1 to 128 bytes, got 129"),
        ("--once=a --shared", "--shared"),
        ("--newest --sequence=9007199254740992", "2^53"),
    ] {
        assert!(
            check(&server, &format!("lock job {options} true"), 64).contains(problem),
            "{options}"
        );
    }
}
