//! Finds the processes that another process has started.

use std::fs;

use rustix::process::Pid;

/// Returns the children of a process, in the order of their ids.
pub fn children(parent: Pid) -> Vec<Pid> {
    // Each thread has its own list. An error means that the thread or the process has ended.
    let threads = fs::read_dir(format!("/proc/{}/task", parent.as_raw_nonzero()));
    let mut children: Vec<i32> = Vec::new();
    for thread in threads.into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(list.split_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
    }
    children.sort_unstable();
    children.into_iter().filter_map(Pid::from_raw).collect()
}

/// Returns a process and all its descendants. Each process is followed by its own descendants.
pub fn with_descendants(pid: Pid) -> Vec<Pid> {
    let descendants = children(pid).into_iter().flat_map(with_descendants);
    std::iter::once(pid).chain(descendants).collect()
}
