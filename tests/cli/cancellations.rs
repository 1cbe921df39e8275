//! Goal: a cancelled job never starts, and one that runs can clean up for as long as it has its lock.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::io::Write as _;

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;
use test_support::side_by_side;
use test_support::wait::wait_until;

use crate::jobs::{check, show};

/// A shell that SIGTERM ends at once. Its child cleans up with a further process, which needs a line of input.
const SLOW_CLEAN_UP: &str =
    r#"sh -c 'trap "echo cleaning; head -n 1 && echo saved; exit" TERM; echo ready; read line'; true"#;
/// A shell that SIGTERM ends at once. Its child ignores that signal.
const ENDLESS_CLEAN_UP: &str = r#"sh -c 'trap "" TERM; echo ready; exec sleep 600'; true"#;

#[test]
fn a_signal_for_the_supervisor_ends_the_wait() {
    let server = ServerProcess::start();
    check(&server, "lock k --detach --ttl 10m", 0);
    let mut job = LockJob::start(&server, &["--wait=60s", "true"], "waiting for");
    job.wait_for_supervisor();

    job.signal("supervisor", Signal::TERM);
    assert_eq!(job.child.wait().expect("it ends").code(), Some(143));
    wait_until("the queue is empty", || show(&server, "k")["waiters_total"] == 0);
}

#[test]
fn tree_waits_for_a_slow_clean_up() {
    // A third of the lease is 4 s, and the default of `--grace` is 5 s. Neither limits the clean-up.
    let cases = [
        ("wrapper", "--verbose"),
        ("group", "--verbose"),
        ("wrapper", "--grace=5m"),
    ];
    side_by_side(cases, |(target, option)| {
        let server = ServerProcess::start();
        let mut job = LockJob::start(&server, &["--tree", "--ttl=12s", option, "-c", SLOW_CLEAN_UP], "ready");
        job.wait_for_supervisor();
        job.signal(target, Signal::TERM);
        job.expect("cleaning");

        server.expect_locked_for("k", "6s");
        writeln!(job.child.stdin.as_ref().expect("piped")).expect("the job runs");
        job.expect("saved");
        assert_eq!(job.child.wait().expect("it ends").code(), Some(143));
    });
}

#[test]
fn a_slow_clean_up_names_its_process() {
    let server = ServerProcess::start();
    let mut job = LockJob::start(
        &server,
        &["--tree", "--verbose", "--grace=1m", "-c", ENDLESS_CLEAN_UP],
        "ready",
    );
    job.signal("wrapper", Signal::TERM);

    let mut lines = job.lines.by_ref().map_while(Result::ok);
    let report = lines
        .find(|line| line.contains("--tree is waiting up to"))
        .expect("a report");
    let (_, pid) = report.rsplit_once("pid ").expect("a process");
    let (pid, _name) = pid.split_once(" (").expect("a name");
    let pid = Pid::from_raw(pid.parse().expect("a number")).expect("an id");
    kill_process(pid, Signal::KILL).expect("the process runs");
    check(&server, "lock k --wait 30s true", 0);
    assert_eq!(job.child.wait().expect("it ends").code(), Some(143));
}

#[test]
fn a_stated_grace_ends_a_clean_up() {
    // The last one equals the default.
    side_by_side(["--grace=0s", "--grace=300ms", "--grace=5s"], |grace| {
        let server = ServerProcess::start();
        let mut job = LockJob::start(&server, &["--tree", grace, "-c", ENDLESS_CLEAN_UP], "ready");
        job.signal("wrapper", Signal::TERM);

        let status = wait_until("the job has ended", || job.child.try_wait().expect("a status"));
        assert_eq!(status.code(), Some(143), "{grace}");
        check(&server, "lock k --no-wait true", 0);
    });
}

#[test]
fn a_clean_up_ends_with_its_lock() {
    let server = ServerProcess::start();
    let mut job = LockJob::start(&server, &["--tree", "--on-lost=kill", "-c", ENDLESS_CLEAN_UP], "ready");
    job.signal("group", Signal::TERM);
    server.expect_locked_for("k", "1s");

    let token = &show(&server, "k")["holders"][0]["fencing_token"];
    check(&server, &format!("force-unlock k --token {token} --reason test"), 0);
    let status = wait_until("the job has ended", || job.child.try_wait().expect("a status"));
    assert_eq!(status.code(), Some(76));
}
