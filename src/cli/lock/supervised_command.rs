//! Starts and controls the command of `ticketlock lock` through a supervisor process.

use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, getpid, getsid};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::cli::signals::{self, ReceivedSignal};
use crate::cli::supervisor::cleanup::OpenRequest;
use crate::cli::supervisor::ipc::{self, CleanUp, Deadline, Job, Message};
use crate::cli::supervisor::processes;
use crate::cli::system::{self, SignalSource};

/// A handle to the supervisor process. If this process exits, the supervisor kills the command and abandons the lock
/// request.
pub struct SupervisedCommand {
    supervisor: Child,
    socket: UnixStream,
    /// Closed when the supervisor has exited.
    messages: mpsc::UnboundedReceiver<Message>,
    /// The lock request, so that this process can abandon it if the supervisor is killed.
    request: Option<OpenRequest>,
    /// The process id of the command, after the supervisor has started it.
    pid: Option<i32>,
    /// How the command was told to stop, each with the process id of its sender if that is known.
    stops: Vec<(Stop, Option<i32>)>,
}

/// A way in which a command was told to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// By SIGHUP, SIGINT or SIGQUIT.
    Interrupted,
    /// By `--revoke-signal`.
    Revoked,
    /// By a SIGTERM sent to `ticketlock lock`, which is how service managers stop a program on purpose.
    Terminated,
}

pub enum CommandEvent {
    /// The lock is about to end, so the supervisor is terminating the command.
    Expiring,
    /// The command has exited and a termination signal has arrived, in either order, but `--tree` is still holding the
    /// lock for its descendants.
    SlowCleanUp(CleanUp),
    /// The command has failed, and these leftover processes are being terminated.
    EndingLeftovers(String),
    /// The command has failed with `code`, and a termination signal has ended the wait for `processes`, which cannot be
    /// killed. The lock must not be released.
    StoppedWaiting { code: u8, processes: String },
    /// The command has exited with this code, or was not started. Every descendant that the supervisor had to wait for
    /// has exited too.
    Ended(u8),
    /// The supervisor was killed, so this process has killed the command.
    SupervisorKilled,
}

impl SupervisedCommand {
    /// Starts the supervisor, but not the command yet.
    pub fn prepare() -> anyhow::Result<Self> {
        // If the supervisor is killed, the command becomes a child of this process.
        system::adopt_orphans();
        signals::handle_child_signals()?;

        let (socket, theirs) = UnixStream::pair()?;
        let program = system::path_of_this_program().context("cannot locate the ticketlock binary")?;
        let supervisor = Command::new(program)
            .arg(ipc::SUPERVISOR_ARGUMENT)
            .stdin(OwnedFd::from(theirs))
            .spawn()
            .context("failed to start the supervisor process")?;

        let reader = socket.try_clone()?;
        let (sender, messages) = mpsc::unbounded_channel();
        std::thread::Builder::new().name("messages".to_owned()).spawn(move || {
            while let Some((message, _files)) = ipc::receive(&reader) {
                if sender.send(message).is_err() {
                    return;
                }
            }
        })?;

        Ok(Self {
            supervisor,
            socket,
            messages,
            request: None,
            pid: None,
            stops: Vec::new(),
        })
    }

    /// Registers the request to abandon if this process or the supervisor is killed. Call this before sending the
    /// request to the server.
    pub fn set_request(&mut self, request: OpenRequest) {
        self.send(&Message::Request(Box::new(request.clone())), &[]);
        self.request = Some(request);
    }

    /// Starts the command. `connection` is the connection to the server.
    pub fn start(&mut self, job: Job, connection: Option<&TcpStream>) -> anyhow::Result<()> {
        if let Some(status) = self.supervisor.try_wait()? {
            let signal = status.signal().and_then(Signal::from_named_raw);
            if signal.is_some_and(signals::is_termination) {
                // The job was cancelled before the supervisor had installed its signal handlers. Do not start the
                // command; `next_event` reports the supervisor's death.
                return Ok(());
            }
            // The supervisor was killed during the wait, so start another one.
            let killed = std::mem::replace(self, Self::prepare()?);
            if let Some(request) = killed.request {
                self.set_request(request);
            }
        }
        let input = io::stdin();
        let mut files = vec![input.as_fd()];
        if let Some(connection) = connection {
            files.push(connection.as_fd());
        }
        Ok(ipc::send(&self.socket, &Message::Start(Box::new(job)), &files)?)
    }

    /// Kills the supervisor. Call this once the command is not running and the server has released the lock or
    /// cancelled the request.
    pub async fn finish(mut self) {
        let _ = self.supervisor.kill().await;
    }

    /// Abandons the request after [`CommandEvent::SupervisorKilled`], so that the server records the lock as lost.
    pub async fn abandon(&self) {
        if let Some(request) = &self.request {
            request.abandon().await;
        }
    }

    /// Sends a message to the supervisor. Errors are ignored, because [`next_event`](Self::next_event) reports if it
    /// has exited.
    fn send(&self, message: &Message, files: &[BorrowedFd<'_>]) {
        let _ = ipc::send(&self.socket, message, files);
    }

    /// Tells the supervisor when to stop the command, unless it gets another deadline before then.
    pub fn set_deadline(&self, deadline: Deadline) {
        self.send(&Message::Deadline(deadline), &[]);
    }

    /// Tells the supervisor to terminate the command because its lock is lost.
    pub fn end_after_loss(&self) {
        self.send(&Message::Lost, &[]);
    }

    /// Sends the `--revoke-signal` signal to the command, but not to its descendants.
    pub fn ask_to_stop(&mut self, signal: Signal) {
        self.stops.push((Stop::Revoked, None));
        self.send(&Message::CommandSignal(signal.as_raw()), &[]);
    }

    /// Forwards a signal to the command, unless the command has received or sent that signal itself.
    pub fn forward_signal(&mut self, received: ReceivedSignal) {
        let source = match received.sender {
            // When a terminal closes, the kernel sends SIGHUP only to the session leader, so the command has not
            // received it.
            None if received.signal == Signal::HUP && getsid(None).is_ok_and(|leader| leader == getpid()) => {
                SignalSource::Other
            }
            // The command can signal its own process group, which is also ours. Compare its PID too, because it may
            // have exited since.
            Some(sender) if Some(sender) == self.pid || processes::is_descendant(sender) => SignalSource::Command,
            _ => received.source,
        };

        if signals::is_termination(received.signal) && source != SignalSource::Command {
            let stop = if received.signal == Signal::TERM {
                Stop::Terminated
            } else {
                Stop::Interrupted
            };
            self.stops.push((stop, received.sender));
        }

        self.send(&Message::Signal(received.signal.as_raw(), source), &[]);
    }

    /// Returns all ways in which the command was told to stop. Signals that it has sent itself do not count.
    pub fn stops(&self) -> Vec<Stop> {
        // Filter again here, because a short-lived command can send a signal and exit before its PID is known to
        // `forward_signal`.
        let is_from_others = |sender: &Option<i32>| sender.is_none() || *sender != self.pid;
        let from_others = self.stops.iter().filter(|(_, sender)| is_from_others(sender));
        from_others.map(|(stop, _)| *stop).collect()
    }

    /// Gives the supervisor a new connection to the server, which it keeps open instead of the old one.
    pub fn replace_connection(&self, connection: &TcpStream) {
        self.send(&Message::Connection, &[connection.as_fd()]);
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next_event(&mut self) -> CommandEvent {
        while let Some(message) = self.messages.recv().await {
            match message {
                Message::Started(pid) => {
                    self.pid = Some(pid);
                    if let Some(command) = Pid::from_raw(pid) {
                        system::track_command(command);
                    }
                }
                Message::SlowCleanUp(clean_up) => return CommandEvent::SlowCleanUp(clean_up),
                Message::EndingLeftovers(processes) => return CommandEvent::EndingLeftovers(processes),
                Message::StoppedWaiting { code, processes } => return CommandEvent::StoppedWaiting { code, processes },
                Message::Ended(code) => return CommandEvent::Ended(code),
                _ => return CommandEvent::Expiring,
            }
        }
        // The supervisor was killed. Wait for it, because this process adopts its children only once it has exited.
        let _ = self.supervisor.wait().await;
        // Order: kill all processes before the caller releases the lock.
        processes::kill_all().await;
        CommandEvent::SupervisorKilled
    }
}
