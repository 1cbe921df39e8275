//! Goal: a command is told to stop one margin before any known end of its lock, and has exited before the next holder
//! starts.

#![expect(clippy::expect_used, reason = "tests")]

use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::lock_job::LockJob;

/// Works until SIGTERM, and then needs the time in its second argument to stop. It holds a file lock until it exits.
const HOLDER: &str = "
import fcntl, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
file = open(sys.argv[1])
fcntl.flock(file, fcntl.LOCK_EX)
print('running', flush=True)
signal.sigwait({signal.SIGTERM})
print('told', flush=True)
signal.sigtimedwait({signal.SIGUSR1}, float(sys.argv[2]))
print('cleaned up')";

#[derive(Clone, Copy, Debug)]
enum End {
    /// The CLI is suspended, so it renews nothing.
    Lease,
    MaxHold,
    Revoke,
}

/// A lock that ends 18 s after the start of its limit.
#[derive(Clone, Copy, Debug)]
struct Case {
    end: End,
    options: &'static str,
    margin_seconds: f64,
}

const LIMIT: Duration = Duration::from_secs(18);
const CASES: [Case; 7] = [
    case(End::Lease, "--ttl=18s", 5.0),
    case(End::MaxHold, "--max-hold=18s --grace=2m --ttl=10m", 6.0),
    case(End::MaxHold, "--max-hold=18s --ttl=6s", 5.0),
    case(End::MaxHold, "--max-hold=18s", 5.0),
    case(End::Revoke, "--grace=2m --ttl=10m", 6.0),
    case(End::Revoke, "--ttl=6s", 5.0),
    case(End::Revoke, "--ttl=18s", 5.0),
];

const fn case(end: End, options: &'static str, margin_seconds: f64) -> Case {
    Case {
        end,
        options,
        margin_seconds,
    }
}

/// Runs a holder that needs `stop_seconds` to stop, and returns whether it could finish that.
fn check(case: Case, stop_seconds: f64) -> bool {
    let server = ServerProcess::start();
    let file = tempfile::NamedTempFile::new().expect("a file");
    let path = file.path().to_str().expect("UTF-8");
    let stop_seconds = stop_seconds.to_string();
    let mut args = Vec::from_iter(case.options.split(' '));
    args.extend(["--once=today", "--", "python3", "-c", HOLDER, path, &stop_seconds]);

    let mut started = Instant::now();
    let mut job = LockJob::start(&server, &args, "running");
    // The next holder runs the job again, and fails if the first one is still alive.
    let mut next = server.command(&["lock", "k", "--once=today", "--", "flock", "-n", path, "echo", "ran"]);
    let next = thread::spawn(move || next.output().expect("it runs"));
    match case.end {
        End::Lease => job.signal("wrapper", Signal::STOP),
        End::MaxHold => {}
        End::Revoke => {
            started = Instant::now();
            for within in ["--within=18s", "--within=1h"] {
                assert_eq!(exit_code(&server.run(&["revoke", "k", within, "--reason=urgent"])), 0);
            }
        }
    }

    job.expect("told");
    // The client subtracts 2% of the limit for clock drift.
    let earliest = LIMIT.mul_f64(0.97) - Duration::from_secs_f64(case.margin_seconds);
    assert!(started.elapsed() >= earliest, "{case:?}: {:?}", started.elapsed());
    let next = next.join().expect("no panic");
    assert_eq!(next.stdout, b"ran\n", "{case:?}: {next:?}");

    job.signal("wrapper", Signal::CONT);
    let lines = Vec::from_iter(job.lines.by_ref().map(|line| line.expect("text")));
    assert_eq!(job.child.wait().expect("it ends").code(), Some(76), "{case:?}");
    let history = String::from_utf8(server.run(&["history", "k"]).stdout).expect("UTF-8");
    let cause = match case.end {
        End::Lease => "disconnected",
        End::MaxHold => "cause=max-hold",
        End::Revoke => "urgent",
    };
    assert!(history.contains(cause), "{case:?}: {history}");
    lines.iter().any(|line| line == "cleaned up")
}

#[test]
fn a_command_that_needs_half_the_margin_finishes_before_the_next_holder() {
    thread::scope(|scope| {
        for case in CASES {
            scope.spawn(move || assert!(check(case, case.margin_seconds / 2.0), "{case:?}"));
        }
    });
}

#[test]
fn a_slower_command_is_killed_before_the_next_holder() {
    thread::scope(|scope| {
        for case in CASES {
            scope.spawn(move || assert!(!check(case, 600.0), "{case:?}"));
        }
    });
}

/// The last lease ends at the deadline, so it must not be mistaken for one that could not be renewed.
#[test]
fn a_revoke_that_outlasts_the_lease_is_named() {
    let server = ServerProcess::start();
    let mut job = LockJob::start(
        &server,
        &["--ttl=9s", "--grace=3s", "-c", "echo running; sleep 600"],
        "running",
    );
    server.run(&["revoke", "k", "--within=12s", "--reason=urgent", "--owner=ann"]);
    job.expect("the lock was lost: revoked by ann: urgent");
}

#[test]
fn a_command_that_ignores_the_loss_outlives_a_revoke() {
    let server = ServerProcess::start();
    let mut job = LockJob::start(
        &server,
        &["--on-lost=ignore", "-c", "echo running; read line; exit 3"],
        "running",
    );
    server.run(&["revoke", "k", "--within=3s", "--reason=urgent"]);
    job.expect("the lock was lost");
    assert_eq!(job.child.wait().expect("it ends").code(), Some(3));
}
