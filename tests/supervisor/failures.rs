//! Goal: the workers of a failed command do not run beside its retry, while daemons and the background processes of a
//! successful command survive.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::Write as _;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::lock_job::LockJob;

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
        ("--grace=5s", "", 1, false),
        ("--grace=5s", "timeout 600", 1, false),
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
