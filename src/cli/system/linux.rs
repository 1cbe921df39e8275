//! Processes and signals on Linux, from `/proc`. Orphaned descendants become children of this process, so all
//! descendants are found.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, getpid, pidfd_open};
use signal_hook::low_level::siginfo::{Cause, Origin};

use super::{Process, SignalSource, with_descendants};

/// There is no need to poll for the end of the last descendant. It has become a child by then, so its end is an event.
pub const EXIT_CHECK_EVERY: Option<Duration> = None;
/// Bound: attempts to follow the lists of children before all processes are read.
const WALKS_MAX: usize = 4;

/// Returns a path to this program. It works even if the file was replaced or deleted after the start.
pub fn path_of_this_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

/// Tells the terminal's signals from those of processes.
pub fn source_of(origin: &Origin) -> SignalSource {
    match origin.cause {
        Cause::Sent(_) => SignalSource::Other,
        _ => SignalSource::Terminal,
    }
}

/// Returns true if the program was started with this signal ignored.
pub fn is_ignored(signal: Signal) -> bool {
    is_ignored_by("self", signal)
}

/// Returns true if another process ignores this signal.
pub fn may_ignore(pid: Pid, signal: Signal) -> bool {
    is_ignored_by(pid.as_raw_nonzero(), signal)
}

/// Returns true if the process with this name in `/proc` ignores the signal.
fn is_ignored_by(process: impl std::fmt::Display, signal: Signal) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    // This line has a hexadecimal mask, whose lowest bit stands for signal 1.
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0);
    mask & (1 << (signal.as_raw() - 1)) != 0
}

/// Makes orphaned descendants children of this process.
pub fn adopt_orphans() {
    // Fails on Linux before 3.4. There, a command that becomes a daemon can survive the loss of its lock.
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Does nothing, because [`adopt_orphans`] is enough.
pub fn claim_group_of_parent() {}

/// Does nothing, because [`adopt_orphans`] is enough.
pub fn track_command(_command: Pid) {}

/// Waits until a process has exited. It does not have to be a child of this process.
pub async fn wait_for_exit(pid: Pid) -> anyhow::Result<()> {
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        process => process?,
    };
    // The file descriptor becomes readable when the process has exited.
    let wait = move || poll(&mut [PollFd::new(&process, PollFlags::IN)], None);
    tokio::task::spawn_blocking(wait).await??;
    Ok(())
}

/// Makes the kernel kill other processes first if memory runs out. This needs privileges; without them, nothing
/// changes.
pub fn avoid_oom_killer() {
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
}

/// Returns all living descendants of this process, each after its parent.
pub fn descendants() -> Vec<Process> {
    // A list of children is only reliable if nobody exits while it is read, and orphans move to the list of this
    // process.
    for _ in 0..WALKS_MAX {
        let Some(own) = children_of(getpid()) else { break };
        let mut found = Vec::new();
        let mut unread = VecDeque::from(own.clone());
        while let Some(pid) = unread.pop_front() {
            if let Some(process) = read_process(pid) {
                found.push(process);
            }
            unread.extend(children_of(pid).unwrap_or_default());
        }
        if children_of(getpid()) == Some(own) {
            return found;
        }
    }

    search_descendants()
}

/// Returns the children of all threads of a process, or `None` if the system does not list them.
fn children_of(pid: Pid) -> Option<Vec<Pid>> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).ok()?;
    let lists = threads
        .flatten()
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
    let list = lists.reduce(|all, next| all + " " + &next)?;
    list.split_whitespace()
        .map(|pid| Pid::from_raw(pid.parse().ok()?))
        .collect()
}

/// Finds the descendants by reading all processes. This is the last resort: if a thousand commands do it at once, the
/// machine stalls.
fn search_descendants() -> Vec<Process> {
    let this = getpid().as_raw_pid();
    with_descendants(list_processes(), |process| process.parent == this)
}

/// Returns all living processes.
fn list_processes() -> Vec<Process> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let pid_of = |entry: std::fs::DirEntry| {
        let number = entry.file_name().to_str()?.parse().ok()?;
        Pid::from_raw(number)
    };
    entries.flatten().filter_map(pid_of).filter_map(read_process).collect()
}

/// Returns a process if it is alive.
pub fn read_process(pid: Pid) -> Option<Process> {
    let text = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let text = String::from_utf8_lossy(&text);
    // Split after the program name, which can contain spaces and parentheses.
    let (_, after_name) = text.rsplit_once(") ")?;
    let mut fields = after_name.split(' ');
    let state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    // The 22nd field counts hundredths of a second.
    let started = Duration::from_millis(fields.nth(16)?.parse().ok()?) * 10;
    let has_exited = state == "Z" || state == "X";
    if has_exited {
        return None;
    }
    Some(Process {
        pid,
        parent,
        group,
        started,
    })
}
