//! Goal: the workers of a failed command do not run beside its retry, while daemons and the background processes of a
//! successful command survive.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::Write as _;

use rustix::process::Signal;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::lock_job::LockJob;

/// The CLI's exit status after a loss.
const LOST: i32 = 76;

/// Starts a command whose worker holds a file lock until the test writes a line. `launcher` starts that worker. Once
/// the worker runs, the command exits with `status`.
fn start(server: &ServerProcess, options: &[&str], launcher: &str, status: u8, path: &str) -> LockJob {
    let worker = "echo running; echo >$0.started; read line <&3; echo finished";
    let script = format!(
        "mkfifo $0.started; exec 3<&0; ({launcher} flock $0 sh -c '{worker}' $0) & read line <$0.started; exit {status}"
    );
    LockJob::start(
        server,
        &[options, &["--", "sh", "-c", &script, path]].concat(),
        "running",
    )
}

#[test]
fn only_the_workers_of_a_failed_command_are_terminated() {
    let server = ServerProcess::start();
    for (options, launcher, status, survives) in [
        ("--grace=1s", "", 1, false),
        ("--grace=1s", "timeout 600", 1, false),
        ("--grace=300ms", "trap '' TERM;", 1, false),
        ("--on-lost=kill", "", 1, false),
        ("--grace=5s", "setsid", 1, true),
        ("--on-lost=kill", "setsid", 1, true),
        ("--grace=5s", "", 0, true),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        let path = format!("{}/file", folder.path().display());
        let mut job = start(&server, &[options], launcher, status, &path);

        let next = server.run(&["lock", "k", "--", "flock", "-n", &path, "true"]);
        assert_eq!(exit_code(&next), i32::from(survives), "{options} {launcher} {status}");
        assert_eq!(job.child.wait().expect("it ends").code(), Some(status.into()));
    }
}

#[test]
fn the_workers_of_a_failed_command_can_finish_under_the_lock() {
    let server = ServerProcess::start();
    for option in ["--ttl=3s", "--on-lost=kill"] {
        let folder = tempfile::tempdir().expect("a folder");
        let path = format!("{}/file", folder.path().display());
        let mut job = start(&server, &["--grace=1h", option], "", 3, &path);

        server.expect_locked_for("k", "2s");
        job.child
            .stdin
            .as_mut()
            .expect("a pipe")
            .write_all(b"\n")
            .expect("written");
        let rest: Vec<String> = job.lines.by_ref().map_while(Result::ok).collect();
        assert_eq!(rest, ["finished"]);
        assert_eq!(job.child.wait().expect("it ends").code(), Some(3));
    }
}

#[test]
fn terminated_workers_are_named() {
    let server = ServerProcess::start();
    let script = "sleep 600 & echo started; echo $!; exit 3";
    let mut job = LockJob::start(&server, &["--grace=1s", "-c", script], "started");

    let pid = job.lines.next().expect("a line").expect("text");
    job.expect(&format!(
        "terminating the processes that it left behind: pid {pid} (sleep)"
    ));
}

#[test]
fn a_signal_a_loss_or_a_known_end_cuts_the_time_to_finish_short() {
    let server = ServerProcess::start();
    let script = "sleep 600 & echo started; echo $TICKETLOCK_FENCING_TOKEN; exit 3";
    for (cause, max_hold, status) in [("signal", "1h", 3), ("loss", "1h", LOST), ("known end", "6s", 3)] {
        let mut job = LockJob::start(
            &server,
            &["--grace=1h", "--max-hold", max_hold, "-c", script],
            "started",
        );
        let token = job.lines.next().expect("a token").expect("text");
        server.expect_locked_for("k", "1s");

        if cause == "signal" {
            job.signal("wrapper", Signal::TERM);
        } else if cause == "loss" {
            let forced = server.run(&["force-unlock", "k", "--token", &token, "--reason=test"]);
            assert_eq!(exit_code(&forced), 0, "{forced:?}");
        }
        job.expect("terminating the processes that it left behind");
        assert_eq!(job.child.wait().expect("it ends").code(), Some(status), "{cause}");
    }
}

#[test]
fn tree_waits_for_the_workers_of_a_failed_command() {
    let server = ServerProcess::start();
    let folder = tempfile::tempdir().expect("a folder");
    let path = format!("{}/file", folder.path().display());
    let mut job = start(&server, &["--tree", "--grace=100ms"], "", 3, &path);

    server.expect_locked_for("k", "2s");
    job.child
        .stdin
        .as_mut()
        .expect("a pipe")
        .write_all(b"\n")
        .expect("written");
    job.expect("finished");
    assert_eq!(job.child.wait().expect("it ends").code(), Some(3));
}
