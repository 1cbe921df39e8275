//! Finds and signals all descendants of this process, even if they have changed their process group or session.
//!
//! On Linux, orphaned descendants become children of this process, so all of them are found. Other systems do not support that:
//! there, `ps` finds only descendants whose ancestors are alive.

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
    /// Id of its process group.
    pub group: i32,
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

/// Makes the kernel kill other processes first if memory runs out. This needs privileges; without them, nothing changes.
pub fn avoid_oom_killer() {
    #[cfg(target_os = "linux")]
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
}

/// Returns all living descendants of this process.
pub fn descendants() -> Vec<Process> {
    // A list of children is only reliable if nobody exits while it is read, and orphans move to the list of this process.
    for _ in 0..WALKS_MAX {
        let Some(own) = children_of(getpid()) else { break };
        let (mut found, mut unread) = (Vec::new(), VecDeque::from(own.clone()));
        while let Some(pid) = unread.pop_front() {
            found.extend(read_process(pid).map(|(process, _)| process));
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

/// Finds the descendants among all processes. If a thousand commands do this at once, the machine stalls.
fn search_descendants() -> Vec<Process> {
    let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
    for (process, parent) in list_processes() {
        children.entry(parent).or_default().push(process);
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
    let parent_of = |child: &i32| Some(read_process(Pid::from_raw(*child)?)?.1).filter(|parent| *parent > 0);
    // Bound: process ids can be reused while they are read, which could form a circle.
    let ancestors = std::iter::successors(Some(getpid().as_raw_nonzero().get()), parent_of);
    ancestors.skip(1).take(1_000).any(|it| it == pid)
}

/// Returns the process group of a living process. It is 0 if the group was created outside of this PID namespace.
pub fn group_of(pid: Pid) -> Option<i32> {
    read_process(pid).map(|(process, _)| process.group)
}

/// Kills all descendants. Returns true if there were none. Call it until then, because a process can start another one before it
/// is killed.
pub fn kill_all() -> bool {
    let alive = descendants();
    for process in &alive {
        let _ = kill_process(process.pid, Signal::KILL);
    }
    alive.is_empty()
}

/// Returns all living processes, each with the id of its parent.
#[cfg(target_os = "linux")]
fn list_processes() -> Vec<(Process, i32)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    pids.filter_map(read_process).collect()
}

/// Returns a process and the id of its parent, if it is alive.
#[cfg(target_os = "linux")]
fn read_process(pid: Pid) -> Option<(Process, i32)> {
    let text = std::fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let text = String::from_utf8_lossy(&text);
    // Split after the program name, which can contain spaces and parentheses.
    let mut fields = text.rsplit_once(") ")?.1.split(' ');
    let (state, parent, group) = (
        fields.next()?,
        fields.next()?.parse().ok()?,
        fields.next()?.parse().ok()?,
    );
    (!["Z", "X"].contains(&state)).then_some((Process { pid, group }, parent))
}

#[cfg(not(target_os = "linux"))]
fn read_process(pid: Pid) -> Option<(Process, i32)> {
    list_processes().into_iter().find(|(process, _)| process.pid == pid)
}

#[cfg(not(target_os = "linux"))]
fn list_processes() -> Vec<(Process, i32)> {
    let output = std::process::Command::new("ps")
        .args(["-axo", "pid=,ppid=,pgid="])
        .output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let line = |line: &str| {
        let mut numbers = line.split_whitespace().map(str::parse::<i32>);
        let (pid, parent, group) = (numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?);
        let pid = Pid::from_raw(pid)?;
        Some((Process { pid, group }, parent))
    };
    text.lines().filter_map(line).collect()
}
