//! Goal: all processes of a command are dead when the next holder's command starts, whatever the command does and however it
//! ends.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread;

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::wait::wait_until;

/// Commands whose processes leave the process group or ignore signals, each with a name. `SLEEP` stands for a long-running
/// process, and `READY` reports that the command has started.
const SCRIPTS: [(&str, &str); 8] = [
    ("own group", "READY; timeout 10000 SLEEP"),
    ("own session", "READY; setsid -w SLEEP"),
    ("double fork", "(setsid SLEEP &); READY; SLEEP"),
    ("ignores SIGTERM", "trap '' TERM; READY; while :; do SLEEP; done"),
    (
        "starts more after SIGTERM",
        "trap 'setsid SLEEP &' TERM; READY; while :; do SLEEP; done",
    ),
    ("stopped", "SLEEP & kill -STOP $!; READY; kill -STOP $$"),
    ("pipeline", "READY; SLEEP | cat"),
    ("own pid namespace", "READY; unshare --user --pid --fork SLEEP"),
];

#[derive(Clone, Copy, Debug)]
enum EndReason {
    Expired,
    Terminated,
    WrapperKilled,
    SupervisorKilled,
    /// The kernel runs out of memory, and kills the process with the highest OOM score.
    OutOfMemory,
    /// The wrapper is stopped for longer than the lease, for example with a debugger.
    WrapperStopped,
}

/// A running `ticketlock lock`.
struct LockProcess {
    wrapper: Child,
    /// The command reports these ids. Their order would not identify them, because process ids wrap around.
    supervisor: u32,
    command: u32,
    /// Argument of `sleep`, by which the processes of the command are found.
    marker: String,
}

impl Drop for LockProcess {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.wrapper), Signal::CONT);
        let _ = self.wrapper.kill();
        let _ = self.wrapper.wait();
        let _ = Command::new("pkill").args(["-KILL", "-f", &self.marker]).status();
    }
}

/// Returns a number that no other process has as its argument.
fn unique_marker(number: usize) -> String {
    format!("{}.{number:03}", 100_000 + std::process::id())
}

/// Starts `ticketlock lock` with a script, and waits until the script is ready.
fn start_holder(server: &ServerProcess, ttl: &str, script: &str, marker: String) -> LockProcess {
    let script = script
        .replace("SLEEP", &format!("sleep {marker}"))
        .replace("READY", "echo $PPID $$");
    let args = ["lock", "k", "--ttl", ttl, "--grace", "300ms", "--", "sh", "-c", &script];
    let mut wrapper = server
        .command(&args)
        .stdout(Stdio::piped())
        .spawn()
        .expect("the command starts");
    let mut line = String::new();
    let stdout = wrapper.stdout.take().expect("piped");
    BufReader::new(stdout).read_line(&mut line).expect("a line");
    let (supervisor, command) = line.trim_end().split_once(' ').expect("two process ids");
    LockProcess {
        wrapper,
        supervisor: supervisor.parse().expect("a number"),
        command: command.parse().expect("a number"),
        marker,
    }
}

/// Returns the ids of all descendants of a process.
fn descendants(parent: u32) -> Vec<u32> {
    let output = Command::new("pgrep")
        .args(["-P", &parent.to_string()])
        .output()
        .expect("the process runs");
    let text = String::from_utf8(output.stdout).expect("numbers");
    let children: Vec<u32> = text.lines().map(|line| line.parse().expect("a number")).collect();
    children
        .iter()
        .flat_map(|child| [vec![*child], descendants(*child)].concat())
        .collect()
}

fn signal(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("a pid");
    // Ignore errors, because the process may have ended in the meantime.
    let _ = kill_process(pid, signal);
}

fn run(name: &str, script: &str, reason: EndReason, number: usize) {
    let server = ServerProcess::start();
    let marker = unique_marker(number);
    let needs_expiry = matches!(reason, EndReason::Expired | EndReason::WrapperStopped);
    // The supervisor has a tenth of the lease, and at most a second, to kill all processes.
    let ttl = if needs_expiry { "10s" } else { "1h" };
    let holder = start_holder(&server, ttl, script, marker.clone());
    let wrapper = holder.wrapper.id();
    // The next holder succeeds if it finds no process of the command. The brackets keep the pattern from matching its own command
    // line.
    let (first, rest) = marker.split_at(1);
    let check = format!("! pgrep -x -f 'sleep [{first}]{rest}'");
    let mut next = server
        .command(&["lock", "k", "--wait", "60s", "--", "sh", "-c", &check])
        .spawn()
        .expect("the command starts");
    wait_until("the next job waits", || {
        let shown = server.run(&["show", "k", "-o", "json"]);
        String::from_utf8_lossy(&shown.stdout).contains("\"ticket\"")
    });
    match reason {
        EndReason::Expired => {
            signal(server.child.id(), Signal::STOP);
            wait_until("all processes of the job have ended", || {
                descendants(wrapper).is_empty()
            });
            signal(server.child.id(), Signal::CONT);
        }
        EndReason::Terminated => {
            signal(wrapper, Signal::TERM);
            if name.contains("SIGTERM") {
                // The command ignores SIGTERM, so a service manager would kill the wrapper.
                signal(wrapper, Signal::KILL);
            }
        }
        EndReason::WrapperKilled => signal(wrapper, Signal::KILL),
        EndReason::SupervisorKilled => signal(holder.supervisor, Signal::KILL),
        EndReason::OutOfMemory => {
            let score = |pid: u32| -> i32 {
                let text = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).expect("the process runs");
                text.trim().parse().expect("a number")
            };
            // Without the privilege for this, the kernel only compares the sizes of the processes.
            let protect = ["-c", "{ echo -1000 > /proc/self/oom_score_adj; } 2> /dev/null"];
            let status = Command::new("sh").args(protect).status();
            let own = score(std::process::id());
            let lowest = if status.expect("sh runs").success() { -1000 } else { own };
            assert_eq!(
                (score(holder.supervisor), score(holder.command)),
                (lowest, own),
                "the kernel must not kill the supervisor first"
            );
            signal(holder.command, Signal::KILL);
        }
        EndReason::WrapperStopped => signal(wrapper, Signal::STOP),
    }
    let status = next.wait().expect("the command ends");
    assert!(
        status.success(),
        "{name}, {reason:?}: a process of the command still runs ({status})"
    );
}

fn run_all(reasons: &[EndReason]) {
    for (round, reason) in reasons.iter().enumerate() {
        // Run all scripts at the same time, so that the machine is busy.
        thread::scope(|scope| {
            for (index, (name, script)) in SCRIPTS.into_iter().enumerate() {
                scope.spawn(move || run(name, script, *reason, round * SCRIPTS.len() + index));
            }
        });
    }
}

#[test]
fn all_processes_are_dead_when_the_next_holder_starts() {
    run_all(&[
        EndReason::Expired,
        EndReason::Terminated,
        EndReason::WrapperKilled,
        EndReason::SupervisorKilled,
        EndReason::OutOfMemory,
        EndReason::WrapperStopped,
    ]);
}

/// The connection to the server outlives `ticketlock lock`, so that the lock is not released while processes are being killed.
#[test]
fn the_supervisor_keeps_the_lock_until_all_processes_are_dead() {
    let server = ServerProcess::start();
    let mut holder = start_holder(&server, "1h", "READY; SLEEP", unique_marker(100));
    let supervisor = holder.supervisor;
    // Stop the supervisor, as if it did not get any CPU time. It must get a new parent in the same session, because the kernel
    // would continue it otherwise.
    set_child_subreaper(Some(getpid())).expect("Linux");
    signal(supervisor, Signal::STOP);
    holder.wrapper.kill().expect("the process runs");
    holder.wrapper.wait().expect("the command ends");
    assert_eq!(exit_code(&server.run(&["lock", "k", "--no-wait", "--", "true"])), 75);
    signal(supervisor, Signal::CONT);
    assert_eq!(exit_code(&server.run(&["lock", "k", "--wait", "60s", "--", "true"])), 0);
}

/// Only `ticketlock lock` renews the lease, so the command continues if its supervisor did not run for a while.
#[test]
fn a_stopped_supervisor_does_not_end_the_command() {
    let server = ServerProcess::start();
    let holder = start_holder(&server, "5s", "READY; SLEEP", unique_marker(101));
    let supervisor = holder.supervisor;
    signal(supervisor, Signal::STOP);
    // Longer than the lease that the supervisor knows.
    server.expect_locked_for("k", "6s");
    signal(supervisor, Signal::CONT);
    server.expect_locked_for("k", "6s");
}
