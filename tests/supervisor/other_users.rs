//! Tests of commands that switch to another user, as `sudo` does. They need root.

use rustix::process::Signal;
use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::lock_job::LockJob;
use test_support::programs::isolated;

const SCRIPT: &str = "echo ready; echo $TICKETLOCK_FENCING_TOKEN; read -t 60";
const REPORT: &str = "failed to kill process";

/// Starts a command that `ticketlock lock` has no permission to signal. It exits when its stdin is closed.
fn start_unkillable_job(server: &ServerProcess) -> LockJob {
    let mut command = isolated("setpriv");
    command.args(["--bounding-set=-kill", "--inh-caps=-kill", &binary()]);
    command.args(["lock", "k", "--endpoint", &server.endpoint, "--on-lost=kill", "--"]);
    command.args(["setpriv", "--reuid=65534", "bash", "-c", SCRIPT]);
    let job = LockJob::spawn(command, "ready");
    job.wait_for_supervisor();
    job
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
