//! Finds and signals the descendants of this process, even if they have changed their process group or session.

use std::sync::Once;
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, kill_process, test_kill_process};

use crate::cli::output::{names_and_more, print_message, printable};
use crate::cli::system::{Process, descendants, name_of, read_process};

/// Pause between two calls of [`kill`].
pub const KILL_PAUSE: Duration = Duration::from_millis(2);
/// Replaces [`KILL_PAUSE`] while only processes of other users are left, which can run for hours.
const UNKILLABLE_PAUSE: Duration = Duration::from_millis(200);
/// Bound: processes listed in a message.
const PROCESSES_NAMED_MAX: usize = 5;

/// Returns true if `pid` is a living descendant of this process.
pub fn is_descendant(pid: i32) -> bool {
    descendants()
        .iter()
        .any(|process| process.pid.as_raw_nonzero().get() == pid)
}

/// Returns true if this process is a descendant of `pid`.
pub fn is_ancestor(pid: i32) -> bool {
    let mut current = getpid();
    // Bound: a PID can be reused during the walk, which could create a cycle.
    for _ in 0..1_000 {
        let Some(process) = read_process(current) else { break };
        // The root of the process tree has parent 0, which is not a valid PID.
        let Some(parent) = Pid::from_raw(process.parent) else {
            break;
        };
        if process.parent == pid {
            return true;
        }
        current = parent;
    }
    false
}

/// Returns the process group of a living process. It is 0 if the group was created outside of this PID namespace.
pub fn group_of(pid: Pid) -> Option<i32> {
    read_process(pid).map(|process| process.group)
}

/// Lists processes for a message, as in `pid 4711 (sleep), 4712 (sh)`.
pub fn describe(alive: &[Process]) -> String {
    let describe_one = |process: &Process| match name_of(process.pid) {
        Some(name) => format!("{} ({})", process.pid.as_raw_nonzero(), printable(&name)),
        None => process.pid.as_raw_nonzero().to_string(),
    };
    let first = alive.iter().take(PROCESSES_NAMED_MAX).map(describe_one).collect();
    format!("pid {}", names_and_more(first, alive.len() as u64))
}

/// Kills all descendants, and returns once none is left.
pub async fn kill_all() {
    loop {
        let alive = descendants();
        if alive.is_empty() {
            return;
        }
        kill(&alive);
        tokio::time::sleep(kill_pause(&alive)).await;
    }
}

/// Sends SIGKILL to these processes. Repeat it until none is left, because a process can fork before it is killed.
pub fn kill(alive: &[Process]) {
    for process in alive {
        if kill_process(process.pid, Signal::KILL) == Err(Errno::PERM) {
            report_failed_kill(process.pid);
        }
    }
}

/// Returns how long to pause after calling [`kill`] for these processes.
pub fn kill_pause(alive: &[Process]) -> Duration {
    if are_unkillable(alive) {
        UNKILLABLE_PAUSE
    } else {
        KILL_PAUSE
    }
}

/// Returns true if there are processes, and this one has no permission to signal any of them.
pub fn are_unkillable(alive: &[Process]) -> bool {
    let is_unkillable = |process: &Process| test_kill_process(process.pid) == Err(Errno::PERM);
    !alive.is_empty() && alive.iter().all(is_unkillable)
}

/// Reports the first process that survives because it belongs to another user, such as a command under `sudo`.
fn report_failed_kill(pid: Pid) {
    static REPORTED: Once = Once::new();
    REPORTED.call_once(|| {
        let message = format!(
            "failed to kill process {}: permission denied; waiting for it to exit. It can overlap with the lock's next \
             holder, so kill it and the command's other processes as root. To prevent this, run `ticketlock lock` as \
             root or as the same user as the command",
            pid.as_raw_nonzero()
        );
        // Print from another thread, so that a full stderr pipe cannot delay killing the remaining processes.
        let _ = thread::Builder::new().spawn(move || print_message(&message));
    });
}
