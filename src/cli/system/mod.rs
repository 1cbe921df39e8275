//! The CLI's platform-specific process and signal handling.
//!
//! `linux.rs` and `portable.rs` export the same functions. macOS uses `portable.rs`. The `portable` feature selects it
//! on Linux too, so that it can be tested there.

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
    /// The parent's PID.
    pub parent: i32,
    /// The process group ID.
    pub group: i32,
    /// The POSIX session ID.
    pub session: i32,
    /// The start time on the boot clock. `portable.rs` substitutes the time when it first saw the process.
    pub started: Duration,
}

/// The sender of a signal to `ticketlock lock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum SignalSource {
    /// The terminal, which sends it to the whole process group.
    Terminal,
    /// Ambiguous: treated as the terminal if the signal reached the whole process group but not the supervisor, and
    /// otherwise as `Other`.
    PossiblyTerminal,
    /// The command or one of its descendants. The signal must not be forwarded back to them.
    Command,
    Other,
}

/// Returns the processes that `is_selected` accepts and their descendants, each after its parent.
fn with_descendants(all: Vec<Process>, is_selected: impl Fn(&Process) -> bool) -> Vec<Process> {
    let by_id: HashMap<i32, Process> = all.iter().map(|process| (process.pid.as_raw_pid(), *process)).collect();
    let lineage = |process: Process| {
        let parent_of = |child: &Process| by_id.get(&child.parent).copied();
        // Bound: a PID can be reused while the processes are listed, which could create a cycle.
        std::iter::successors(Some(process), parent_of).take(by_id.len())
    };

    let mut found = all;
    found.retain(|process| lineage(*process).any(|ancestor| is_selected(&ancestor)));
    found.sort_by_cached_key(|process| lineage(*process).count());
    found
}
