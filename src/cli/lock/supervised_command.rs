//! Starts and controls the command of `ticketlock lock` through a supervisor process.

use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, getpid, getsid};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::cli::signals::{self, ReceivedSignal};
use crate::cli::supervisor::cleanup::OpenRequest;
use crate::cli::supervisor::ipc::{self, CleanUp, Job, Message};
use crate::cli::supervisor::processes;
use crate::cli::system::{self, SignalSource};

/// The supervisor of a command. If this process exits, the supervisor kills the command and ends its lock request.
pub struct SupervisedCommand {
    supervisor: Child,
    socket: UnixStream,
    /// Closed when the supervisor has exited.
    messages: mpsc::UnboundedReceiver<Message>,
    /// The lock request, so that this process can end it if the supervisor is killed.
    request: Option<OpenRequest>,
    /// The process id of the command, after the supervisor has started it.
    pid: Option<i32>,
    /// How the command was told to stop, each with the process id of its sender if that is known.
    stops: Vec<(Stop, Option<i32>)>,
}

/// A way in which a command was told to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// By a signal other than SIGTERM that asks a program to end.
    Interrupted,
    /// By `--revoke-signal`.
    Revoked,
    /// By SIGTERM for `ticketlock lock`, with which service managers stop a program on purpose.
    Terminated,
}

pub enum CommandEvent {
    /// The lease is about to end, so the supervisor ends the command.
    Expiring,
    /// The command was stopped, but its processes still keep the lock.
    SlowCleanUp(CleanUp),
    /// The command has ended with this exit code, and all processes that had to end with it.
    Ended(u8),
    /// The supervisor was killed, and then the command, too.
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

    /// Names the request that has to end if one of the two processes is killed. Call this before it is sent.
    pub fn set_request(&mut self, request: OpenRequest) {
        self.send(&Message::Request(Box::new(request.clone())), &[]);
        self.request = Some(request);
    }

    /// Starts the command. `connection` is the connection to the server.
    pub fn start(&mut self, job: Job, connection: Option<&TcpStream>) -> anyhow::Result<()> {
        if let Some(status) = self.supervisor.try_wait()? {
            let signal = status.signal().and_then(Signal::from_named_raw);
            if signal.is_some_and(signals::is_termination) {
                // The job was cancelled before the supervisor could handle signals. `next_event` reports its end.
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

    /// Ends the supervisor, because the command is not running and the server has ended the request.
    pub async fn finish(mut self) {
        let _ = self.supervisor.kill().await;
    }

    /// Ends the request as lost, after [`CommandEvent::SupervisorKilled`].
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

    /// Tells the supervisor at which time on the boot clock the lease ends.
    pub fn set_lease_end(&self, time: Duration) {
        self.send(&Message::LeaseEnd(time), &[]);
    }

    /// Ends the command, because its lock is lost.
    pub fn end_after_loss(&self) {
        self.send(&Message::Lost, &[]);
    }

    /// Tells the command to stop with a signal, which the processes that it has started do not receive.
    pub fn ask_to_stop(&mut self, signal: Signal) {
        self.stops.push((Stop::Revoked, None));
        self.send(&Message::CommandSignal(signal.as_raw()), &[]);
    }

    /// Forwards a signal to the command, unless the command has received or sent that signal itself.
    pub fn forward_signal(&mut self, received: ReceivedSignal) {
        let source = match received.sender {
            // If a terminal is closed, the kernel only tells the leader of its session.
            None if received.signal == Signal::HUP && getsid(None).is_ok_and(|leader| leader == getpid()) => {
                SignalSource::Other
            }
            // A command can send a signal to its own process group, which is ours. It may have ended since.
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
        // A short command can send a signal and end before its process id is known here.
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
                Message::Ended(code) => return CommandEvent::Ended(code),
                _ => return CommandEvent::Expiring,
            }
        }
        // The supervisor was killed. Its children only become those of this process when it has exited.
        let _ = self.supervisor.wait().await;
        // Order: kill all processes before the caller releases the lock.
        while !processes::kill_all() {
            tokio::time::sleep(processes::KILL_PAUSE).await;
        }
        CommandEvent::SupervisorKilled
    }
}
