//! Finds the processes that another process has started.

use std::fs;
use std::process::Command;

use rustix::process::Pid;

/// Returns the children of a process, in the order of their ids.
pub fn children(parent: Pid) -> Vec<Pid> {
    let list = list_children(&parent.as_raw_nonzero().to_string());
    let mut children: Vec<i32> = list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
    children.sort_unstable();
    children.into_iter().filter_map(Pid::from_raw).collect()
}

/// Returns the ids of the children, with white space between them.
fn list_children(parent: &str) -> String {
    // Each macOS has `pgrep`, but a small Linux does not.
    if !cfg!(target_os = "linux") {
        let output = Command::new("pgrep").args(["-P", parent]).output().expect("pgrep runs");
        return String::from_utf8_lossy(&output.stdout).into_owned();
    }

    // Each thread has its own list. An error means that the thread or the process has ended.
    let threads = fs::read_dir(format!("/proc/{parent}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let lists: Vec<String> = threads
        .flat_map(|thread| fs::read_to_string(thread.path().join("children")))
        .collect();
    lists.join(" ")
}

/// Returns a process and all its descendants. Each process is followed by its own descendants.
pub fn with_descendants(pid: Pid) -> Vec<Pid> {
    let descendants = children(pid).into_iter().flat_map(with_descendants);
    std::iter::once(pid).chain(descendants).collect()
}
