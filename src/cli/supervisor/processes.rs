//! Finds and signals the descendants of this process, even if they have changed their process group or session.

use std::sync::Once;
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::cli::output::print_message;
use crate::cli::system::{Process, descendants, read_process};

/// Pause between two calls of [`kill_all`].
pub const KILL_PAUSE: Duration = Duration::from_millis(2);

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

/// Sends SIGKILL to all descendants, and returns true if there were none. Call it repeatedly until it does, because a
/// process can fork before it is killed.
pub fn kill_all() -> bool {
    kill(&descendants())
}

/// Like [`kill_all`], but only for these processes.
pub fn kill(alive: &[Process]) -> bool {
    for process in alive {
        if kill_process(process.pid, Signal::KILL) == Err(Errno::PERM) {
            report_failed_kill(process.pid);
        }
    }
    alive.is_empty()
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
