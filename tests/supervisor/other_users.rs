//! Tests of commands that switch to another user, as `sudo` does. They need root.

#![expect(clippy::expect_used, reason = "tests")]

use std::time::Instant;

use rustix::process::{Pid, Signal};
use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::lock_job::LockJob;
use test_support::programs::isolated;

const SCRIPT: &str = "echo ready; echo $TICKETLOCK_FENCING_TOKEN; read -t 60";
const REPORT: &str = "failed to kill process";

/// Starts a `ticketlock lock` that has no permission to signal other users. The command must print `ready`.
fn start_unprivileged(server: &ServerProcess, args: &[&str]) -> LockJob {
    let mut command = isolated("setpriv");
    command.args(["--bounding-set=-kill", "--inh-caps=-kill", &binary()]);
    command.args(["lock", "k", "--endpoint", &server.endpoint]).args(args);
    let job = LockJob::spawn(command, "ready");
    job.wait_for_supervisor();
    job
}

/// Starts a command that `ticketlock lock` has no permission to signal. It exits when its stdin is closed.
fn start_unkillable_job(server: &ServerProcess) -> LockJob {
    let args = ["--on-lost=kill", "--", "setpriv", "--reuid=65534", "bash", "-c", SCRIPT];
    start_unprivileged(server, &args)
}

/// Starts a command that leaves a process of another user behind, and then runs `ending`. That process has no output,
/// and exits when the job's stdin is closed.
fn start_with_leftover(server: &ServerProcess, options: &[&str], ending: &str) -> LockJob {
    let script = format!(
        "trap 'exit 3' TERM; exec 3<&0
        read started < <(exec setpriv --reuid=65534 bash -c 'echo; read -t 60 <&3' 2>/dev/null)
        echo ready; {ending}"
    );
    start_unprivileged(server, &[options, &["--", "bash", "-c", &script]].concat())
}

/// Returns how often the main thread of a process has gone to sleep. Unlike its CPU time, this does not depend on the
/// speed of the machine.
fn sleeps_of(pid: Pid) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).expect("it runs");
    let count = status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.expect("a count").trim().parse().expect("a number")
}

fn expect_one_report(mut job: LockJob) {
    job.expect(REPORT);
    drop(job.child.stdin.take());
    let rest: Vec<String> = job.lines.by_ref().map_while(Result::ok).collect();
    assert!(!rest.iter().any(|line| line.contains(REPORT)), "{rest:?}");
}

#[test]
fn a_failed_kill_is_reported_when_the_lock_is_lost() {
    let server = ServerProcess::start();
    let mut job = start_unkillable_job(&server);
    let token = job.lines.next().expect("a token").expect("text");
    let forced = server.run(&["force-unlock", "k", "--token", &token, "--reason=test"]);
    assert_eq!(exit_code(&forced), 0, "{forced:?}");
    expect_one_report(job);
}

#[test]
fn a_failed_kill_is_reported_when_the_cli_or_its_supervisor_is_killed() {
    for target in ["wrapper", "supervisor"] {
        let server = ServerProcess::start();
        let job = start_unkillable_job(&server);
        job.signal(target, Signal::KILL);
        expect_one_report(job);
    }
}

#[test]
fn the_lock_is_held_without_spinning_until_a_leftover_exits() {
    let server = ServerProcess::start();
    let mut job = start_with_leftover(&server, &["--grace=0s"], "exit 3");
    job.expect(REPORT);

    let supervisor = job.wait_for_supervisor();
    let started = Instant::now();
    let before = sleeps_of(supervisor);
    server.expect_locked_for("k", "2s");
    let per_second = (sleeps_of(supervisor) - before) / started.elapsed().as_secs();
    assert!(per_second < 30, "{per_second} wakeups per second");

    drop(job.child.stdin.take());
    assert_eq!(job.child.wait().expect("it ends").code(), Some(3));
    assert_eq!(exit_code(&server.run(&["lock", "k", "--wait=5s", "true"])), 0);
}

#[test]
fn sigterm_ends_the_wait_for_a_leftover_and_lets_the_lock_expire() {
    for options in [
        ["--grace=0s", "--on-lost=term"],
        ["--grace=1h", "--on-disconnect=release"],
    ] {
        let server = ServerProcess::start();
        let mut job = start_with_leftover(&server, &[&options[..], &["--ttl=9s"]].concat(), "exit 3");
        // `wait` would close it.
        let _input = job.child.stdin.take();
        server.expect_locked_for("k", "2s");

        job.signal("wrapper", Signal::TERM);
        job.expect("exiting without releasing the lock");
        assert_eq!(job.child.wait().expect("it ends").code(), Some(3));
        assert!(job.lines.next().is_none(), "the output has ended");
        server.expect_locked_for("k", "1s");
        assert_eq!(exit_code(&server.run(&["lock", "k", "--wait=30s", "true"])), 0);
    }
}

#[test]
fn after_an_earlier_signal_the_cli_waits_for_a_leftover() {
    let server = ServerProcess::start();
    let mut job = start_with_leftover(&server, &["--grace=0s"], "sleep 60 & wait");
    job.signal("wrapper", Signal::TERM);
    job.expect(REPORT);
    server.expect_locked_for("k", "1s");

    job.signal("wrapper", Signal::TERM);
    server.expect_locked_for("k", "1s");
    assert_eq!(job.child.try_wait().expect("a status"), None);
}
