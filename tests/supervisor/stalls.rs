//! Goal: the command gets its `--grace` after a loss only while its lease lasts.

#![expect(clippy::expect_used, reason = "tests")]

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;

/// Needs 1.5 s to clean up after SIGTERM.
const SCRIPT: &str = "
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
print('running', flush=True)
signal.sigwait({signal.SIGTERM})
signal.sigtimedwait({signal.SIGUSR1}, 1.5)
print('cleaned up')";

fn start(server: &ServerProcess, options: &[&str]) -> LockJob {
    let args = [options, &["--grace=3s", "--", "python3", "-c", SCRIPT]].concat();
    let job = LockJob::start(server, &args, "running");
    job.wait_for_supervisor();
    job
}

fn has_cleaned_up(mut job: LockJob) -> bool {
    job.lines.any(|line| line.expect("text").contains("cleaned up"))
}

#[test]
fn a_supervisor_that_stalled_beyond_the_lease_kills_immediately() {
    let server = ServerProcess::start();
    let mut job = start(&server, &["--ttl=9s"]);

    // When the supervisor resumes, the message about the loss is already in its socket.
    job.signal("supervisor", Signal::STOP);
    kill_process(Pid::from_child(&server.child), Signal::STOP).expect("the server runs");
    job.expect("the lock was lost");
    job.signal("supervisor", Signal::CONT);

    assert!(!has_cleaned_up(job));
}
