//! Process and signal helpers for systems such as macOS, which have no `/proc` and do not report a signal's cause.
//!
//! A process cannot adopt orphans there. Instead, this module scans periodically, and remembers the descendants that it
//! has seen and the process groups that contain only descendants. It misses a process outside those groups whose parent
//! exits before the next scan.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, getpgid, getpgrp, getpid, getppid};
use rustix::termios::tcgetpgrp;
use signal_hook::low_level::siginfo::Origin;
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use ticketlock_client::platform::{BootClock, Clock as _};

use super::{Process, SignalSource, with_descendants};

/// `wait` only reports the exit of a direct child, so other descendants have to be polled.
pub const EXIT_CHECK_EVERY: Option<Duration> = Some(POLL_EVERY);
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How often to scan for new descendants. Each scan reads all processes on the machine.
const SEARCH_EVERY: Duration = Duration::from_secs(1);
/// Bound: searches for one call of [`descendants`].
const SEARCHES_MAX: usize = 4;

/// The signals for which [`is_ignored`] has an answer.
const PROBED_SIGNALS: [Signal; 10] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
];
/// Prints which of the signals in its arguments the shell inherited as ignored. It traps each one and sends it to
/// itself: POSIX does not let a script trap such a signal, so the trap does not run.
const PROBE_SCRIPT: &str = r#"for n; do trap "got=$n" $n; kill -$n $$; [ "$got" = $n ] || echo $n; done"#;

static KNOWN: LazyLock<Mutex<KnownDescendants>> = LazyLock::new(Mutex::default);

/// Returns a path to this program.
pub fn path_of_this_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Determines whether a key press, such as Ctrl-C, may have caused this signal. The sender does not tell, because macOS
/// reports the terminal emulator as the sender.
pub fn source_of(origin: &Origin) -> SignalSource {
    let has_key = [Signal::INT, Signal::QUIT].map(Signal::as_raw).contains(&origin.signal);
    if has_key && File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp())) {
        SignalSource::PossiblyTerminal
    } else {
        SignalSource::Other
    }
}

/// Returns true if the program was started with this signal ignored. Must first be called before any signal handler is
/// installed.
pub fn is_ignored(signal: Signal) -> bool {
    static IGNORED: LazyLock<Vec<i32>> = LazyLock::new(|| probe_ignored_signals().unwrap_or_default());
    IGNORED.contains(&signal.as_raw())
}

/// Asks a shell which signals it inherits as ignored, because `sigaction` would need unsafe code.
fn probe_ignored_signals() -> io::Result<Vec<i32>> {
    let (reader, writer) = io::pipe()?;
    let mut shell = Command::new("/bin/sh")
        .args(["-c", PROBE_SCRIPT, "signal-probe"])
        .args(PROBED_SIGNALS.map(|signal| signal.as_raw().to_string()))
        .env_clear()
        .stdin(Stdio::null())
        .stdout(writer)
        .stderr(Stdio::null())
        .spawn()?;
    let printed = io::read_to_string(reader);
    // This fails if SIGCHLD is ignored.
    let _ = shell.wait();
    Ok(printed?.lines().filter_map(|line| line.parse().ok()).collect())
}

/// Returns true if another process may be ignoring this termination signal. The system does not expose that, so assume
/// it for all but SIGTERM: `nohup` and a shell's `&` make processes ignore the others.
pub fn may_ignore(_pid: Pid, signal: Signal) -> bool {
    signal != Signal::TERM
}

/// Does nothing, because only Linux can do this.
pub fn adopt_orphans() {}

/// Does nothing, because only Linux can do this.
pub fn avoid_oom_killer() {}

/// If our parent is the leader and only member of its process group, treats all later members of that group as
/// descendants. Call this before the command starts in that group. The group of a script or pipeline contains unrelated
/// processes, so it is not claimed.
pub fn claim_group_of_parent() {
    let Some(parent) = getppid() else { return };
    let group = parent.as_raw_pid();
    let all = read_processes(ProcessesToUpdate::All);
    let members = all.iter().filter(|seen| seen.process.group == group);
    if members.map(|seen| seen.process.pid).eq([parent]) {
        let mut known = KNOWN.lock();
        known.groups.insert(group);
        known.parent = Some(parent);
    }
}

/// Remembers the command and, from now on, its descendants, so that they are still found after their parents' exit.
pub fn track_command(command: Pid) {
    if let Some(seen) = read_one(command) {
        KNOWN.lock().processes.insert(command, seen);
    }
    // If this thread fails to start, descendants are still scanned for before each signal is sent.
    let _ = thread::Builder::new().name("descendants".to_owned()).spawn(|| {
        loop {
            thread::park_timeout(SEARCH_EVERY);
            KNOWN.lock().search();
        }
    });
}

/// Waits until a process has exited. It does not have to be a child of this process.
pub async fn wait_for_exit(pid: Pid) -> anyhow::Result<()> {
    while read_process(pid).is_some() {
        tokio::time::sleep(POLL_EVERY).await;
    }
    Ok(())
}

/// Returns the living descendants of this process, each after its parent.
pub fn descendants() -> Vec<Process> {
    let ids = |found: &[Process]| found.iter().map(|process| process.pid).collect::<HashSet<_>>();
    let mut known = KNOWN.lock();
    let mut found = known.search();
    // If a process starts a child and exits during a search, only the next search finds that child.
    for _ in 1..SEARCHES_MAX {
        let earlier = std::mem::replace(&mut found, known.search());
        if ids(&earlier) == ids(&found) {
            break;
        }
    }
    found
}

/// Returns the name of a process's program, without its arguments.
pub fn name_of(pid: Pid) -> Option<String> {
    let id = sysinfo::Pid::from_u32(pid.as_raw_pid().unsigned_abs());
    let system = load(ProcessesToUpdate::Some(&[id]))?;
    Some(system.process(id)?.name().to_string_lossy().into_owned())
}

/// Returns a process if it is alive.
pub fn read_process(pid: Pid) -> Option<Process> {
    read_one(pid).map(|seen| seen.process)
}

/// What earlier searches have found.
#[derive(Default)]
struct KnownDescendants {
    processes: HashMap<Pid, SeenProcess>,
    /// The process groups whose members are all descendants, except for this process and `parent`.
    groups: HashSet<i32>,
    /// Our parent, if [`claim_group_of_parent`] claimed its process group.
    parent: Option<Pid>,
}

impl KnownDescendants {
    /// Reads all processes, and remembers and returns the descendants among them.
    fn search(&mut self) -> Vec<Process> {
        let mut all = read_processes(ProcessesToUpdate::All);
        if all.is_empty() {
            // An empty list means that listing failed, not that the processes have exited.
            return self.processes.values().map(|seen| seen.process).collect();
        }

        // Forget exited processes and empty groups, because unrelated processes can reuse their IDs.
        self.processes
            .retain(|_, known| all.iter().any(|seen| seen.is_same(known)));
        self.groups
            .retain(|group| all.iter().any(|seen| seen.process.group == *group));

        let this = getpid();
        all.retain(|seen| seen.process.pid != this && Some(seen.process.pid) != self.parent);
        let mut found = with_descendants(all.iter().map(|seen| seen.process).collect(), |process| {
            process.parent == this.as_raw_pid()
                || self.processes.contains_key(&process.pid)
                || self.groups.contains(&process.group)
        });

        for process in &mut found {
            if let Some(seen) = all.iter().find(|seen| seen.process.pid == process.pid) {
                let first_seen = self.processes.entry(process.pid).or_insert(*seen);
                process.started = first_seen.process.started;
            }
            if process.group == process.pid.as_raw_pid() {
                self.groups.insert(process.group);
            }
        }
        found
    }
}

/// A process with its start time, which distinguishes it from a later process that reuses the PID.
#[derive(Clone, Copy)]
struct SeenProcess {
    process: Process,
    /// The start time in Unix seconds. macOS reports 0 for other users' processes, such as `sudo`.
    start_second: u64,
}

impl SeenProcess {
    fn is_same(&self, other: &Self) -> bool {
        let is_start_hidden = self.start_second == 0 || other.start_second == 0;
        self.process.pid == other.process.pid && (is_start_hidden || self.start_second == other.start_second)
    }
}

fn read_one(pid: Pid) -> Option<SeenProcess> {
    let id = sysinfo::Pid::from_u32(pid.as_raw_pid().unsigned_abs());
    read_processes(ProcessesToUpdate::Some(&[id])).pop()
}

/// Returns those of the selected processes that are alive.
fn read_processes(selection: ProcessesToUpdate<'_>) -> Vec<SeenProcess> {
    let Some(system) = load(selection) else {
        return Vec::new();
    };
    system.processes().values().filter_map(convert).collect()
}

fn load(selection: ProcessesToUpdate<'_>) -> Option<System> {
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(selection, true, ProcessRefreshKind::nothing().without_tasks());
    Some(system)
}

fn convert(listed: &sysinfo::Process) -> Option<SeenProcess> {
    let pid = Pid::from_raw(listed.pid().as_u32().cast_signed())?;
    let has_exited = matches!(listed.status(), ProcessStatus::Zombie | ProcessStatus::Dead);
    // Init and kernel threads can be in process group 0, which rustix's `getpgid` cannot represent.
    let belongs_to_system = pid.is_init() || listed.thread_kind().is_some();
    if has_exited || belongs_to_system {
        return None;
    }

    let process = Process {
        pid,
        parent: listed.parent().map_or(0, |parent| parent.as_u32().cast_signed()),
        group: getpgid(Some(pid)).ok()?.as_raw_pid(),
        session: listed.session_id().map_or(0, |session| session.as_u32().cast_signed()),
        started: BootClock.now(),
    };
    Some(SeenProcess {
        process,
        start_second: listed.start_time(),
    })
}
