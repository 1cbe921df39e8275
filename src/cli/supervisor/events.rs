//! The events that the supervisor reacts to, and the threads and signal handlers that report them.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use std::{io, thread};

use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, wait};

use super::ipc::{self, Message};
use super::relay;
use super::signal_probe::Witness;
use crate::cli::signals;
use crate::cli::system::{self, SignalSource};

pub(super) enum SupervisorEvent {
    /// A child process has exited: the command, the witness, or an adopted orphan.
    ChildEnded(Pid, WaitStatus),
    Message(Message, Vec<OwnedFd>),
    /// The signal thread has determined which processes received this signal.
    Signal(ReportedSignal, Receivers),
    /// `ticketlock lock` has exited.
    ParentExited,
}

/// A signal that `ticketlock lock` received, or that terminated the command.
#[derive(Clone, Copy)]
pub(super) struct ReportedSignal {
    pub signal: Signal,
    pub source: SignalSource,
    /// When the supervisor learned of the signal, on the boot clock.
    pub time: Duration,
}

/// The processes that a signal has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Receivers {
    /// Only `ticketlock lock`.
    OnlyParent,
    /// The process group in which the command was started.
    Group,
    /// All processes, as when a service manager stops a service.
    All,
}

/// Maps each signal number to a flag that is set when the supervisor receives that signal.
pub(super) type CaughtSignals = HashMap<i32, Arc<AtomicBool>>;

/// Installs handlers that only record a signal, so that it cannot terminate or suspend the supervisor. Unlike ignored
/// signals, handlers are not inherited by the command.
pub(super) fn catch_signals() -> io::Result<CaughtSignals> {
    let mut caught = CaughtSignals::new();
    let others = [Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::PIPE];
    for signal in signals::FORWARDED.into_iter().chain(others) {
        if !system::is_ignored(signal) {
            let flag = caught.entry(signal.as_raw()).or_default();
            signal_hook::flag::register(signal.as_raw(), Arc::clone(flag))?;
        }
    }
    Ok(caught)
}

/// Returns a termination signal that the supervisor has received, if any.
pub(super) fn caught_stop_signal(caught: &CaughtSignals) -> Option<Signal> {
    relay::stop_signals().find(|signal| {
        let flag = caught.get(&signal.as_raw());
        flag.is_some_and(|flag| flag.load(Ordering::SeqCst))
    })
}

/// Starts the signal thread, which determines which processes received a signal. That blocks briefly, so it cannot run
/// in the event loop. The thread answers each signal sent on the returned channel with a [`SupervisorEvent::Signal`].
pub(super) fn start_signal_thread(
    mut witness: Option<Witness>,
    caught: CaughtSignals,
    events: Sender<SupervisorEvent>,
) -> io::Result<Sender<ReportedSignal>> {
    let (sender, signals) = channel();
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        for reported in signals {
            let ReportedSignal { signal, source, time } = reported;
            let has_reached_group = match &mut witness {
                Some(witness) => witness.has_received(signal, time),
                None => false,
            };
            // Reset the flag for the next signal.
            let has_reached_us = match caught.get(&signal.as_raw()) {
                Some(flag) => flag.swap(false, Ordering::SeqCst),
                None => false,
            };

            let receivers = match (has_reached_group, has_reached_us) {
                _ if source == SignalSource::Terminal => Receivers::Group,
                (true, true) => Receivers::All,
                (true, false) => Receivers::Group,
                (false, _) => Receivers::OnlyParent,
            };
            let _ = events.send(SupervisorEvent::Signal(reported, receivers));
        }
    })?;
    Ok(sender)
}

/// Starts a thread that reports messages from `ticketlock lock`, and its exit.
pub(super) fn start_message_thread(socket: UnixStream, events: &Sender<SupervisorEvent>) -> io::Result<()> {
    let events = events.clone();
    thread::Builder::new().name("messages".to_owned()).spawn(move || {
        while let Some((message, files)) = ipc::receive(&socket) {
            if events.send(SupervisorEvent::Message(message, files)).is_err() {
                return;
            }
        }
        let _ = events.send(SupervisorEvent::ParentExited);
    })?;
    Ok(())
}

/// Starts a thread that reaps child processes, including adopted orphans, and reports each exit.
pub(super) fn start_child_thread(events: Sender<SupervisorEvent>) -> io::Result<()> {
    thread::Builder::new().name("children".to_owned()).spawn(move || {
        loop {
            match wait(WaitOptions::empty()) {
                Ok(Some((pid, status))) => {
                    if events.send(SupervisorEvent::ChildEnded(pid, status)).is_err() {
                        return;
                    }
                }
                Err(rustix::io::Errno::INTR) => {}
                _ => return,
            }
        }
    })?;
    Ok(())
}
