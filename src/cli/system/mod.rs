//! What the command needs to know about processes and signals, as far as it differs between systems.
//!
//! `linux.rs` and `portable.rs` have the same functions. macOS uses the second, and the feature `portable` selects it
//! on Linux, so that its tests can run there.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;

use std::collections::HashMap;
use std::time::Duration;

use rustix::process::Pid;
use serde::{Deserialize, Serialize};

#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub use linux::*;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub use portable::*;

#[derive(Clone, Copy, Debug)]
pub struct Process {
    pub pid: Pid,
    /// Id of its parent process.
    pub parent: i32,
    /// Id of its process group.
    pub group: i32,
    /// Time of its start on the boot clock. The portable code takes the time at which it first saw the process.
    pub started: Duration,
}

/// The sender of a signal to `ticketlock lock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum SignalSource {
    /// The terminal, which sends it to the whole process group.
    Terminal,
    /// The terminal if the signal has reached the whole process group, and otherwise another process.
    PossiblyTerminal,
    /// A process of the command, which must not get its own signal back.
    Command,
    Other,
}

/// Returns the processes that `is_selected` accepts and their descendants, each after its parent.
fn with_descendants(all: Vec<Process>, is_selected: impl Fn(&Process) -> bool) -> Vec<Process> {
    let by_id: HashMap<i32, Process> = all.iter().map(|process| (process.pid.as_raw_pid(), *process)).collect();
    let lineage = |process: Process| {
        let parent_of = |child: &Process| by_id.get(&child.parent).copied();
        // Bound: process ids can be reused while they are read, which could form a circle.
        std::iter::successors(Some(process), parent_of).take(by_id.len())
    };

    let mut found = all;
    found.retain(|process| lineage(*process).any(|ancestor| is_selected(&ancestor)));
    found.sort_by_cached_key(|process| lineage(*process).count());
    found
}
