//! Finds and signals all descendants of this process, even if they have changed their process group or session.
//!
//! On Linux, orphaned descendants become children of this process, so all of them are found. Other systems do not
//! support that: there, `ps` finds only descendants whose ancestors are alive.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};

/// Pause between two calls of [`kill_all`].
pub const KILL_PAUSE: Duration = Duration::from_millis(2);
/// Bound: attempts to follow the lists of children before all processes are read.
const WALKS_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
pub struct Process {
    pub pid: Pid,
    /// Id of its parent process.
    pub parent: i32,
    /// Id of its process group.
    pub group: i32,
    /// Time of its start on the boot clock. Zero outside of Linux.
    pub started: Duration,
}

/// Makes orphaned descendants children of this process (Linux only).
pub fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    // Fails on Linux before 3.4. There, a command that becomes a daemon can survive the loss of its lock.
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Waits until a process has exited. It does not have to be a child of this process.
#[cfg(target_os = "linux")]
pub async fn wait_for_exit(pid: u32) -> anyhow::Result<()> {
    use rustix::event::{PollFd, PollFlags, poll};
    use rustix::process::{PidfdFlags, pidfd_open};
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return Ok(());
    };
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        process => process?,
    };
    // The file descriptor becomes readable when the process has exited.
    let wait = move || poll(&mut [PollFd::new(&process, PollFlags::IN)], None);
    tokio::task::spawn_blocking(wait).await??;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub async fn wait_for_exit(_pid: u32) -> anyhow::Result<()> {
    unreachable!("pid_space returns None on this system")
}

/// Makes the kernel kill other processes first if memory runs out. This needs privileges; without them, nothing
/// changes.
pub fn avoid_oom_killer() {
    #[cfg(target_os = "linux")]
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
    let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
    for process in list_processes() {
        children.entry(process.parent).or_default().push(process);
    }
    let mut found = children.remove(&getpid().as_raw_nonzero().get()).unwrap_or_default();
    let mut next = 0;
    while let Some(process) = found.get(next) {
        found.extend(children.remove(&process.pid.as_raw_nonzero().get()).unwrap_or_default());
        next += 1;
    }
    found
}

/// Returns true if `pid` is a living descendant of this process.
pub fn is_descendant(pid: i32) -> bool {
    descendants()
        .iter()
        .any(|process| process.pid.as_raw_nonzero().get() == pid)
}

/// Returns true if this process is a descendant of `pid`.
pub fn is_ancestor(pid: i32) -> bool {
    let mut current = getpid();
    // Bound: process ids can be reused while they are read, which could form a circle.
    for _ in 0..1_000 {
        let Some(process) = read_process(current) else { break };
        // The parent of the first process is 0, which is no valid id.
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

/// Kills all descendants. Returns true if there were none. Call it until then, because a process can start another one
/// before it is killed.
pub fn kill_all() -> bool {
    let alive = descendants();
    for process in &alive {
        let _ = kill_process(process.pid, Signal::KILL);
    }
    alive.is_empty()
}

/// Returns all living processes.
#[cfg(target_os = "linux")]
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
#[cfg(target_os = "linux")]
fn read_process(pid: Pid) -> Option<Process> {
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

#[cfg(not(target_os = "linux"))]
fn read_process(pid: Pid) -> Option<Process> {
    list_processes().into_iter().find(|process| process.pid == pid)
}

#[cfg(not(target_os = "linux"))]
fn list_processes() -> Vec<Process> {
    let output = std::process::Command::new("ps")
        .args(["-axo", "pid=,ppid=,pgid="])
        .output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let parse_line = |line: &str| {
        let mut numbers = line.split_whitespace().map(str::parse::<i32>);
        let pid = Pid::from_raw(numbers.next()?.ok()?)?;
        let parent = numbers.next()?.ok()?;
        let group = numbers.next()?.ok()?;
        Some(Process {
            pid,
            parent,
            group,
            started: Duration::ZERO,
        })
    };
    text.lines().filter_map(parse_line).collect()
}
