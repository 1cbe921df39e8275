//! Processes and signals on systems such as macOS, which have no `/proc`, and give no cause for a signal.
//!
//! A process cannot adopt orphans there. So this module remembers the descendants that it has seen, and the process
//! groups that only descendants can be in. It misses a process in another group whose parent exits before the next
//! search.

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

/// Only the exit of a child is an event, so that of any other process has to be polled.
pub const EXIT_CHECK_EVERY: Option<Duration> = Some(POLL_EVERY);
const POLL_EVERY: Duration = Duration::from_millis(200);
/// Interval of the search for new descendants. Each search reads all processes of the machine.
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
/// Prints those signals in its arguments that it has inherited as ignored. POSIX lets no script trap these.
const PROBE_SCRIPT: &str = r#"for n; do trap "got=$n" $n; kill -$n $$; [ "$got" = $n ] || echo $n; done"#;

static KNOWN: LazyLock<Mutex<KnownDescendants>> = LazyLock::new(Mutex::default);

/// Returns a path to this program.
pub fn path_of_this_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// Finds out whether a key can have caused this signal. Its sender does not show that: for Ctrl-C, macOS names the
/// process that emulates the terminal.
pub fn source_of(origin: &Origin) -> SignalSource {
    let has_key = [Signal::INT, Signal::QUIT].map(Signal::as_raw).contains(&origin.signal);
    if has_key && File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal) == Ok(getpgrp())) {
        SignalSource::PossiblyTerminal
    } else {
        SignalSource::Other
    }
}

/// Returns true if the program was started with this signal ignored. The first call must precede all handlers.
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

/// Returns true if another process may ignore this request to end. The system does not tell, but `nohup` and a shell's
/// `&` make processes ignore all such signals except SIGTERM.
pub fn may_ignore(_pid: Pid, signal: Signal) -> bool {
    signal != Signal::TERM
}

/// Does nothing, because only Linux can do this.
pub fn adopt_orphans() {}

/// Does nothing, because only Linux can do this.
pub fn avoid_oom_killer() {}

/// If the parent of this process has a process group to itself, counts all later members of that group as descendants.
/// Call this before the command starts there. The group of a script or a pipeline has strangers, and is left alone.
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
    // Without this thread, the descendants are still searched before each signal.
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
    /// The process whose group was claimed.
    parent: Option<Pid>,
}

impl KnownDescendants {
    /// Reads all processes, and remembers and returns the descendants among them.
    fn search(&mut self) -> Vec<Process> {
        let mut all = read_processes(ProcessesToUpdate::All);
        if all.is_empty() {
            // The system has refused the list, which does not mean that anybody has exited.
            return self.processes.values().map(|seen| seen.process).collect();
        }

        // The ids of processes and groups that have ended can be given to strangers.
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

/// A process, with what tells it from a later one with the same id.
#[derive(Clone, Copy)]
struct SeenProcess {
    process: Process,
    /// Its start in seconds since 1970. macOS reports 0 for the processes of other users, such as `sudo`.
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
    let mut system = System::new();
    system.refresh_processes_specifics(selection, true, ProcessRefreshKind::nothing().without_tasks());
    system.processes().values().filter_map(convert).collect()
}

fn convert(listed: &sysinfo::Process) -> Option<SeenProcess> {
    let pid = Pid::from_raw(listed.pid().as_u32().cast_signed())?;
    let has_exited = matches!(listed.status(), ProcessStatus::Zombie | ProcessStatus::Dead);
    // These can be in group 0, which `getpgid` cannot return.
    let belongs_to_system = pid.is_init() || listed.thread_kind().is_some();
    if has_exited || belongs_to_system {
        return None;
    }

    let process = Process {
        pid,
        parent: listed.parent().map_or(0, |parent| parent.as_u32().cast_signed()),
        group: getpgid(Some(pid)).ok()?.as_raw_pid(),
        started: BootClock.now(),
    };
    Some(SeenProcess {
        process,
        start_second: listed.start_time(),
    })
}
