//! The supervisor: a process between `ticketlock lock` and its command, which ensures that the command never outlives
//! its lock.
//!
//! `ticketlock lock` tells the supervisor when the lock will end. The supervisor terminates the command and all its
//! descendants before then, even if `ticketlock lock` is suspended or starved of CPU. If `ticketlock lock` is killed,
//! the supervisor kills them immediately, and then releases the lock or cancels the queued request. Until they are
//! dead, it keeps the connection to the server open, because closing it would release a lock that uses
//! `--on-disconnect release`.
//!
//! The supervisor runs in its own POSIX session, so that signals sent to the command's process group do not reach it. A
//! separate process group would not be enough: when the command exits, the kernel could send SIGHUP to stopped
//! processes in the group of `ticketlock lock`.

pub mod cleanup;
mod events;
pub mod ipc;
mod leftovers;
pub mod processes;
mod relay;
mod signal_probe;
mod start;

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitCode, ExitStatus};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process, setpgid, setsid};
use ticketlock_client::platform::{BootClock, Clock as _};

use super::exit::block_on;
use super::system::{self, Process, SignalSource};
use super::{exit, signals};
use events::{
    CaughtSignals, Receivers, ReportedSignal, SupervisorEvent, catch_signals, caught_stop_signal, start_child_thread,
    start_message_thread, start_signal_thread,
};
use ipc::{CleanUp, Deadline, Job, Message};
use leftovers::LeftoverWait;
use signal_probe::{SENDING_TIME, Witness};
use start::start_command;

/// Bound: the longest sleep of the event loop, so that the supervisor notices an expired lease this soon after the
/// machine resumes from suspend.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long the event loop waits for the message thread to deliver messages that are already in the socket.
const READ_TIME: Duration = Duration::from_millis(20);

/// Bound: with `--tree`, how long the lock stays held for leftover processes to clean up after the command was told to
/// stop and has exited. GitLab's shell executor waits equally long for a cancelled job. [`Job::clean_up_limit`]
/// overrides it.
const CLEAN_UP_TIME: Duration = Duration::from_secs(10 * 60);
/// A cleanup that takes longer than this is reported, because `ticketlock lock` would otherwise seem to ignore Ctrl-C.
const SLOW_CLEAN_UP_TIME: Duration = Duration::from_secs(2);
/// Two reports of a signal within this interval may refer to the same signal.
const SAME_SIGNAL_TIME: Duration = Duration::from_secs(5);

/// The supervisor's entry point. Runs the command once `ticketlock lock` has acquired the lock.
///
/// `ticketlock lock` normally kills the supervisor when it is done. If it exits without doing so, this function
/// abandons its request and returns.
pub fn main() -> anyhow::Result<ExitCode> {
    let caught = catch_signals()?;
    signals::handle_child_signals()?;
    system::adopt_orphans();

    // The supervisor's stdin is the socket to `ticketlock lock`. The command's stdin arrives over that socket.
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let relay = relay::start(&socket)?;

    // Move to a new process group, to survive a SIGKILL sent to the original group while the request is waiting.
    // `setsid` must wait until the command has inherited the current session.
    let group = processes::group_of(getpid()).unwrap_or_default();
    if group != 0 {
        setpgid(None, None)?;
    }

    let mut request = None;
    while let Some((message, files)) = ipc::receive(&socket) {
        match message {
            Message::Request(latest) => request = Some(latest),
            Message::Start(job) => {
                system::claim_group_of_parent();
                // Order: close the relay before checking for a caught signal. A relayed signal must also prevent the
                // start here, because it may have reached `ticketlock lock` too late.
                relay.close();
                if let Some(signal) = caught_stop_signal(&caught) {
                    let _ = ipc::send(&socket, &Message::Ended(signals::exit_code(signal)), &[]);
                } else {
                    supervise(*job, files, &socket, group, &caught)?;
                }
            }
            _ => {}
        }
    }

    let _ = close_outputs();
    block_on(async {
        if let Some(request) = request {
            request.abandon().await;
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// Lets go of stdout and stderr, so that a supervisor that outlives `ticketlock lock` does not delay a reader's EOF.
fn close_outputs() -> io::Result<()> {
    let null = std::fs::File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    Ok(())
}

/// Runs the command in the process group `group`, and reports its exit code. `files` are the descriptors attached to
/// [`Message::Start`].
fn supervise(job: Job, files: Vec<OwnedFd>, socket: &UnixStream, group: i32, caught: &CaughtSignals) -> io::Result<()> {
    if group != 0 && setpgid(None, Pid::from_raw(group)).is_err() {
        // The group does not exist any more, so `ticketlock lock` is dead.
        return Ok(());
    }

    let mut witness = Witness::start().ok();
    let mut files = files.into_iter();
    let command = match start_command(&job, files.next()) {
        Ok(command) => command,
        Err(code) => {
            if let Some(witness) = witness {
                witness.stop();
            }
            let _ = ipc::send(socket, &Message::Ended(code), &[]);
            return Ok(());
        }
    };
    let _ = ipc::send(socket, &Message::Started(command.as_raw_nonzero().get()), &[]);
    if let Some(witness) = &mut witness {
        witness.activate();
    }
    let session = system::read_process(getpid()).map_or(0, |this| this.session);

    // Order: call `setsid` and `avoid_oom_killer` only after spawning the command and the witness, which would
    // otherwise inherit the new session and the OOM score.
    setsid()?;
    // Until `setsid`, the supervisor also received signals sent to the command's group. Forget those, or they would be
    // mistaken for signals sent to all processes (`Receivers::All`).
    for flag in caught.values() {
        flag.store(false, Ordering::SeqCst);
    }
    system::avoid_oom_killer();
    system::track_command(command);

    let (sender, events) = channel();
    start_message_thread(socket.try_clone()?, &sender)?;
    let mut supervisor = Supervisor {
        events,
        socket,
        deadline: job.deadline,
        job,
        command,
        witness: witness.as_ref().map(|witness| witness.pid),
        signals: start_signal_thread(witness, caught.clone(), sender.clone())?,
        unresolved_signals: 0,
        group,
        session,
        leftovers: None,
        signalled_at: None,
        has_stopped_waiting: false,
        _connection: files.next(),
        ask_at: None,
        clean_up_start: None,
        has_reported_clean_up: false,
        kill_at: None,
        asked: HashMap::new(),
        was_asked_to_end: false,
        has_parent: true,
        exit_code: None,
    };
    start_child_thread(sender)?;

    let code = supervisor.run();
    supervisor.finish(code);
    Ok(())
}

struct Supervisor<'a> {
    events: Receiver<SupervisorEvent>,
    /// Socket to `ticketlock lock`.
    socket: &'a UnixStream,
    job: Job,
    command: Pid,
    /// The PID of the [`Witness`] while it runs. It is a child of the supervisor, but not one of the command's
    /// processes.
    witness: Option<Pid>,
    /// Channel to the thread of [`start_signal_thread`].
    signals: Sender<ReportedSignal>,
    /// The number of signals that the signal thread has not answered yet.
    unresolved_signals: usize,
    /// Process group in which the command was started.
    group: i32,
    /// POSIX session in which the command was started.
    session: i32,
    /// Set if the command has failed on its own, without `--tree`. Processes in other sessions then outlive the lock.
    leftovers: Option<LeftoverWait>,
    /// When `ticketlock lock` first received a termination signal that the command did not send. This includes Ctrl-C.
    signalled_at: Option<Duration>,
    /// True once [`Message::StoppedWaiting`] was sent.
    has_stopped_waiting: bool,
    /// The connection to the server. The supervisor never uses it, but keeps it open in case `ticketlock lock` dies.
    _connection: Option<OwnedFd>,
    /// `None` if the command may keep running without the lock.
    deadline: Option<Deadline>,
    /// When to next send the `--signal` signal to the command's leftover processes.
    ask_at: Option<Duration>,
    /// When the `--tree` cleanup period ([`CLEAN_UP_TIME`]) began. `deadline` is still enforced during that period,
    /// as if the command were running.
    clean_up_start: Option<Duration>,
    has_reported_clean_up: bool,
    /// When to send SIGKILL to all remaining processes. Set once they have a deadline to exit, for example because the
    /// lock is lost or about to be lost.
    kill_at: Option<Duration>,
    /// The processes that were asked to exit, by a termination signal or by the `--signal` signal during a cleanup,
    /// each with the time of the latest request.
    asked: HashMap<Pid, Duration>,
    /// True if someone sent a termination signal for the command. See [`note_request`](Self::note_request).
    was_asked_to_end: bool,
    /// False after `ticketlock lock` has exited.
    has_parent: bool,
    /// Set once the command has exited.
    exit_code: Option<u8>,
}

impl Supervisor<'_> {
    /// Runs the event loop until no process that needs the lock is left, and returns the command's exit code.
    fn run(&mut self) -> u8 {
        loop {
            let now = BootClock.now();
            // Order: before the check of the deadline, so that a known end does not turn the failure into a loss.
            if self.leftovers_finish_by().is_some_and(|time| time <= now) {
                self.end_leftovers(now);
            }
            if self.kill_at.is_none()
                && let Some(deadline) = self.deadline
                && deadline.ask_at <= now
            {
                // If the supervisor itself was suspended, a later deadline may still be unread in the socket.
                if let Ok(event) = self.events.recv_timeout(READ_TIME) {
                    self.handle_event(event);
                    continue;
                }
                let _ = ipc::send(self.socket, &Message::Expiring, &[]);
                self.end_processes_by(deadline.kill_at);
            }

            let clean_up_time = self.job.clean_up_limit.unwrap_or(CLEAN_UP_TIME);
            let clean_up_end = self.clean_up_start.map(|start| start.saturating_add(clean_up_time));
            if clean_up_end.is_some_and(|end| end <= now) {
                match self.job.clean_up_limit {
                    Some(_) => self.kill_at = Some(now),
                    None => self.end_processes_by(now + self.job.grace),
                }
            }
            if self.unresolved_signals == 0 && self.ask_at.is_some_and(|time| time <= now) {
                if let Some(start) = self.clean_up_start {
                    self.ask_at = Some(now + CHECK_EVERY);
                    self.ask_to_clean_up(start);
                    self.report_slow_clean_up(now.saturating_sub(start), clean_up_time);
                } else {
                    self.ask_at = None;
                    self.ask_to_end();
                }
            }

            // No grace period outlasts the lock.
            let kill_at = self
                .kill_at
                .map(|time| self.deadline.map_or(time, |deadline| time.min(deadline.kill_at)));
            let is_killing = kill_at.is_some_and(|time| time <= now);
            let remaining = self.awaited_processes();
            if is_killing {
                processes::kill(&remaining);
            }
            if remaining.is_empty()
                && let Some(code) = self.exit_code
            {
                return code;
            }
            self.stop_waiting_if_interrupted(&remaining);

            let poll_every = system::EXIT_CHECK_EVERY.filter(|_| self.exit_code.is_some());
            let poll_at = poll_every.map(|interval| now + interval);
            let clean_up_end = clean_up_end.filter(|end| *end > now);
            let expiring_at = self.deadline.map(|deadline| deadline.ask_at);
            let finish_by = self.leftovers_finish_by();
            let deadlines = [kill_at.or(expiring_at), self.ask_at, clean_up_end, finish_by, poll_at];
            let pause = match deadlines.into_iter().flatten().min() {
                _ if is_killing => processes::kill_pause(&remaining),
                Some(next) => next.saturating_sub(now).clamp(processes::KILL_PAUSE, CHECK_EVERY),
                None => CHECK_EVERY,
            };
            if let Ok(event) = self.events.recv_timeout(pause) {
                self.handle_event(event);
            }
        }
    }

    /// Kills the witness and reports the exit code. Then waits for `ticketlock lock` to exit, because it can still be
    /// killed before it has released the lock.
    fn finish(mut self, code: u8) {
        if let Some(witness) = self.witness {
            let _ = kill_process(witness, Signal::KILL);
        }
        self.wait_while(|this| this.witness.is_some());
        let _ = ipc::send(self.socket, &Message::Ended(code), &[]);
        self.wait_while(|this| this.has_parent);
    }

    /// Waits while `condition` holds. Handles only process exits, so that no more signals are forwarded.
    fn wait_while(&mut self, condition: impl Fn(&Self) -> bool) {
        while condition(self)
            && let Ok(event) = self.events.recv()
        {
            if matches!(event, SupervisorEvent::ChildEnded(..) | SupervisorEvent::ParentExited) {
                self.handle_event(event);
            }
        }
    }

    fn handle_event(&mut self, event: SupervisorEvent) {
        match event {
            SupervisorEvent::ChildEnded(pid, status) if pid == self.command => {
                self.exit_code = Some(exit::code_of_status(ExitStatus::from_raw(status.as_raw())));
                // Unless the command has succeeded of its own accord, terminate its leftover processes too.
                let signal = status.terminating_signal().and_then(Signal::from_named_raw);
                if let Some(signal) = signal
                    && signals::is_termination(signal)
                {
                    // Determine now which other processes received this signal, because `ticketlock lock` may report it
                    // much later, or never.
                    self.resolve_signal(signal, SignalSource::Command);
                    self.end_remaining_processes();
                } else if self.was_asked_to_end {
                    self.end_remaining_processes();
                } else if status.signaled() {
                    self.end_processes_by(BootClock.now() + self.job.grace);
                } else if self.exit_code != Some(0) {
                    self.wait_for_leftovers();
                }
            }
            SupervisorEvent::ChildEnded(pid, _) if Some(pid) == self.witness => self.witness = None,
            SupervisorEvent::ChildEnded(..) => {}
            SupervisorEvent::Message(Message::Connection, files) => self._connection = files.into_iter().next(),
            SupervisorEvent::Message(Message::Deadline(deadline), _) => self.deadline = Some(deadline),
            SupervisorEvent::Message(Message::Lost, _) => match &mut self.leftovers {
                Some(leftovers) => leftovers.cut_short(),
                None => self.end_processes_by(BootClock.now() + self.job.grace),
            },
            SupervisorEvent::Message(Message::Signal(number, source), _) => {
                let Some(signal) = Signal::from_named_raw(number) else {
                    return;
                };
                self.resolve_signal(signal, source);
                if signals::is_termination(signal) && source != SignalSource::Command {
                    self.signalled_at.get_or_insert(BootClock.now());
                }
                // Ctrl-C is not treated as a termination request for a foreground command, which decides for itself
                // what happens to its descendants.
                let is_in_foreground = || processes::group_of(self.command) == Some(self.group);
                if source == SignalSource::Other || (source != SignalSource::Command && !is_in_foreground()) {
                    self.note_request(signal);
                }
            }
            SupervisorEvent::Message(Message::CommandSignal(number), _) => {
                let Some(signal) = Signal::from_named_raw(number) else {
                    return;
                };
                self.note_request(signal);
                if self.exit_code.is_none() {
                    // Order: record the descendants before signalling the command, because the portable implementation
                    // can only discover its children while it is alive.
                    system::descendants();
                    let _ = kill_process(self.command, signal);
                }
            }
            SupervisorEvent::Message(..) => {}
            SupervisorEvent::Signal(mut reported, receivers) => {
                self.unresolved_signals -= 1;
                if reported.source == SignalSource::PossiblyTerminal && receivers != Receivers::Group {
                    reported.source = SignalSource::Other;
                    self.note_request(reported.signal);
                }
                self.forward_signal(reported.signal, reported.source, receivers);
            }
            SupervisorEvent::ParentExited => {
                self.has_parent = false;
                // Order: skip the grace period, because all processes must be dead before the lock is released.
                self.kill_at = Some(Duration::ZERO);
            }
        }
    }

    /// Asks the signal thread which processes have just received `signal`. The answer arrives as a
    /// [`SupervisorEvent::Signal`].
    fn resolve_signal(&mut self, signal: Signal, source: SignalSource) {
        let time = BootClock.now();
        if self.signals.send(ReportedSignal { signal, source, time }).is_ok() {
            self.unresolved_signals += 1;
        }
    }

    /// Returns the command and its descendants, as far as they are still alive and not spared.
    fn processes(&self) -> impl Iterator<Item = Process> {
        let is_spared = |process: &Process| self.leftovers.is_some() && process.session != self.session;
        system::descendants()
            .into_iter()
            .filter(move |process| Some(process.pid) != self.witness && !is_spared(process))
    }

    /// Returns the processes that have to exit before the lock is released, besides a command that is still running.
    fn awaited_processes(&self) -> Vec<Process> {
        if self.kill_at.is_some() || self.leftovers.is_some() || self.job.waits_for_descendants {
            self.processes().collect()
        } else {
            Vec::new()
        }
    }

    /// Records a termination request if `signal` is a termination signal. If there has been such a request and the
    /// command has already exited, as when `--tree` is waiting, terminates its leftover processes.
    fn note_request(&mut self, signal: Signal) {
        if signals::is_termination(signal) {
            self.was_asked_to_end = true;
            if self.job.waits_for_descendants {
                // Forget older signals, so that a process that survived one is signalled again.
                let now = BootClock.now();
                self.asked.retain(|_, time| *time + SAME_SIGNAL_TIME > now);
            }
        }
        if self.was_asked_to_end && self.exit_code.is_some() {
            self.end_remaining_processes();
        }
    }

    /// Asks all processes to exit now, and schedules SIGKILL for `time`. Does nothing if SIGKILL is already scheduled.
    fn end_processes_by(&mut self, time: Duration) {
        if self.kill_at.is_none() {
            self.kill_at = Some(time);
            self.ask_at = None;
            self.asked.clear();
            self.ask_to_end();
        }
    }

    /// Schedules the termination of the command's leftover processes. Signalling them waits until it is known which of
    /// them already received the same signal as the command.
    fn end_remaining_processes(&mut self) {
        if self.kill_at.is_some() || self.leftovers.is_some() {
            return;
        }

        let now = BootClock.now();
        self.ask_at = Some(now + SENDING_TIME);
        if self.job.waits_for_descendants {
            self.clean_up_start.get_or_insert(now);
        } else {
            self.kill_at = Some(now + self.job.grace);
        }
    }

    /// Starts a limited wait for the processes that a failed command has left in its session. `--tree` has no limit.
    fn wait_for_leftovers(&mut self) {
        if self.kill_at.is_none() && !self.job.waits_for_descendants {
            self.leftovers = Some(LeftoverWait::start(BootClock.now(), self.job.finish_time));
        }
    }

    /// Returns when to terminate the leftover processes of a failed command, unless that has already begun.
    fn leftovers_finish_by(&self) -> Option<Duration> {
        let leftovers = self.leftovers.as_ref().filter(|_| self.kill_at.is_none())?;
        Some(leftovers.finish_by(self.signalled_at, self.deadline))
    }

    /// Schedules the termination of a failed command's leftover processes, and tells `ticketlock lock` which they are.
    fn end_leftovers(&mut self, now: Duration) {
        self.ask_at = Some(now);
        self.kill_at = Some(now + self.job.grace);

        let remaining = Vec::from_iter(self.processes());
        if !remaining.is_empty() {
            let message = Message::EndingLeftovers(processes::describe(&remaining));
            let _ = ipc::send(self.socket, &message, &[]);
        }
    }

    /// Lets `ticketlock lock` exit if it was told to while it only waits for processes that cannot be killed. The
    /// supervisor stays until they have exited, as it does if `ticketlock lock` is killed.
    fn stop_waiting_if_interrupted(&mut self, remaining: &[Process]) {
        if let (Some(leftovers), Some(code)) = (&self.leftovers, self.exit_code)
            && leftovers.is_interrupted(self.signalled_at)
            && !self.has_stopped_waiting
            && processes::are_unkillable(remaining)
        {
            self.has_stopped_waiting = true;
            let _ = close_outputs();
            let processes = processes::describe(remaining);
            let _ = ipc::send(self.socket, &Message::StoppedWaiting { code, processes }, &[]);
        }
    }

    /// Sends the `--signal` signal to the processes that are not in `asked` yet. Spares the helpers that a signalled
    /// process runs for its cleanup, as long as their parent is alive. `start` is when the cleanup period began.
    fn ask_to_clean_up(&mut self, start: Duration) {
        let signal = Signal::from_named_raw(self.job.signal).unwrap_or(Signal::TERM);
        let processes: Vec<Process> = self.processes().collect();
        // Maps the PID of each process that is cleaning up to its process group.
        let mut cleaning = HashMap::new();

        for process in processes {
            // A child that predates the cleanup and is in another group, such as `timeout`, is not a helper. It merely
            // missed the signal.
            let is_new = process.started + SENDING_TIME >= start;
            let is_helping = cleaning
                .get(&process.parent)
                .is_some_and(|group| is_new || *group == process.group);
            if is_helping || self.asked.contains_key(&process.pid) {
                cleaning.insert(process.pid.as_raw_nonzero().get(), process.group);
            } else {
                let _ = kill_process(process.pid, signal);
                self.asked.insert(process.pid, BootClock.now());
            }
            let _ = kill_process(process.pid, Signal::CONT);
        }
    }

    /// Tells `ticketlock lock` once which processes delay its exit.
    fn report_slow_clean_up(&mut self, elapsed: Duration, limit: Duration) {
        if self.has_reported_clean_up || self.kill_at.is_some() || elapsed < SLOW_CLEAN_UP_TIME {
            return;
        }
        self.has_reported_clean_up = true;

        let remaining = Vec::from_iter(self.processes());
        if !remaining.is_empty() {
            let clean_up = CleanUp {
                processes: processes::describe(&remaining),
                time_left: limit.saturating_sub(elapsed),
            };
            let _ = ipc::send(self.socket, &Message::SlowCleanUp(clean_up), &[]);
        }
    }

    /// Sends the `--signal` signal to every process, except those whose entry in `asked` is less than a grace period
    /// old. [`end_processes_by`](Self::end_processes_by) clears `asked` first, so it spares none.
    fn ask_to_end(&self) {
        // Without a grace period, the processes only get SIGKILL.
        if self.job.grace.is_zero() {
            return;
        }
        let signal = Signal::from_named_raw(self.job.signal).unwrap_or(Signal::TERM);
        for process in self.processes() {
            let asked_at = self.asked.get(&process.pid);
            let is_ending = asked_at.is_some_and(|time| *time + self.job.grace > BootClock.now());
            if !is_ending {
                let _ = kill_process(process.pid, signal);
            }
            // A stopped process handles the signal only after it continues.
            let _ = kill_process(process.pid, Signal::CONT);
        }
    }

    /// Forwards a signal to the processes in the command's group that have not already received it. For a termination
    /// signal, records which processes it reached, so that [`ask_to_end`](Self::ask_to_end) does not send them a second
    /// one.
    fn forward_signal(&mut self, signal: Signal, source: SignalSource, receivers: Receivers) {
        let is_forwarded = source != SignalSource::Command && self.exit_code.is_none();
        let command_group = processes::group_of(self.command);

        let mut asked = HashMap::new();
        for process in self.processes() {
            let is_target = is_forwarded && Some(process.group) == command_group;
            let has_received =
                receivers == Receivers::All || (receivers == Receivers::Group && process.group == self.group);
            if is_target && !has_received {
                let _ = kill_process(process.pid, signal);
            }
            if is_target && signals::is_termination(signal) && source == SignalSource::Other {
                let _ = kill_process(process.pid, Signal::CONT);
            }
            if (is_target || has_received) && !system::may_ignore(process.pid, signal) {
                asked.insert(process.pid, BootClock.now());
            }
        }

        if signals::is_termination(signal) {
            self.asked.extend(asked);
        }
    }
}
