//! Messages between `ticketlock lock` and its supervisor process, over a Unix socket. They can carry open file
//! descriptors.
//!
//! None of this is passed in arguments: other users could read the request id, and `pkill -f` would end the supervisor
//! together with the command.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

use super::cleanup::OpenRequest;
use crate::cli::system::SignalSource;

/// Makes this program a supervisor.
pub const SUPERVISOR_ARGUMENT: &str = "__supervisor";
/// Bound: file descriptors in one message.
const FILES_MAX: usize = 2;

#[derive(Deserialize, Serialize)]
pub enum Message {
    /// To the supervisor: end this request on the server if `ticketlock lock` dies.
    Request(Box<OpenRequest>),
    /// To the supervisor: start the command. The files are its standard input, and the connection to the server.
    Start(Box<Job>),
    /// To the supervisor: the file is a new connection to the server.
    Connection,
    /// To the supervisor: the lease ends at this time on the boot clock, which includes the time that the machine was
    /// suspended.
    LeaseEnd(Duration),
    /// To the supervisor: the lock is lost.
    Lost,
    /// To the supervisor: `ticketlock lock` has received this signal.
    Signal(i32, SignalSource),
    /// To the supervisor: send this signal to the command, but not to the processes that it has started.
    CommandSignal(i32),
    /// From the supervisor: the command runs with this process id.
    Started(i32),
    /// From the supervisor: the lease is about to end, so the supervisor ends the command.
    Expiring,
    /// From the supervisor: the command was stopped, but its processes still keep the lock.
    SlowCleanUp(CleanUp),
    /// From the supervisor: the command has ended with this exit code, and all processes that had to end with it.
    Ended(u8),
}

/// The processes that a stopped command has left behind with `--tree`.
#[derive(Deserialize, Serialize)]
pub struct CleanUp {
    /// The ids of the first few processes.
    pub pids: Vec<i32>,
    /// The number of all processes.
    pub total: u64,
    /// The time after which the supervisor ends them.
    pub time_left: Duration,
}

/// A command, and the way in which the supervisor ends it.
#[derive(Deserialize, Serialize)]
pub struct Job {
    /// The first end of the lease on the boot clock, in case `ticketlock lock` is paused before it sends
    /// [`Message::LeaseEnd`]. `None` if the command may run without the lock.
    pub lease_end: Option<Duration>,
    /// The program, followed by its arguments.
    pub command: Vec<OsString>,
    /// Added to the environment of the command.
    pub variables: Vec<(String, String)>,
    /// Signal that asks the command to end.
    pub signal: i32,
    /// Time between that signal and SIGKILL.
    pub grace: Duration,
    /// All processes must be dead this long before the lease ends.
    pub margin: Duration,
    /// True if the lock is needed until the last descendant has ended (`--tree`).
    pub waits_for_descendants: bool,
    /// With `--tree`: the time after which the processes that a stopped command has left behind are killed, if the user
    /// has stated one. It can exceed `grace`, because the lease is renewed meanwhile.
    pub clean_up_limit: Option<Duration>,
}

/// Sends a message as its length and JSON. Fails if the socket is full, so that a stopped process does not block the
/// other one.
pub fn send(mut socket: &UnixStream, message: &Message, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let bytes = [&json.len().to_ne_bytes(), json.as_slice()].concat();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(files));
    }
    // SIGPIPE ends neither process, so a closed socket only causes an error.
    let flags = SendFlags::DONTWAIT;
    let sent = sendmsg(socket, &[IoSlice::new(&bytes)], &mut ancillary, flags)?;
    // Only a long command line is split.
    socket.write_all(bytes.get(sent..).unwrap_or_default())
}

/// Waits for a message. Returns `None` if the other process has exited.
pub fn receive(mut socket: &UnixStream) -> Option<(Message, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut length = [0; size_of::<usize>()];
    let mut parts = [IoSliceMut::new(&mut length)];
    let received = retry_on_intr(|| recvmsg(socket, &mut parts, &mut ancillary, RecvFlags::empty())).ok()?;

    let mut files = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            files.extend(received);
        }
    }
    // The command must not inherit them. macOS has no flag of `recvmsg` for this, and the receiver starts no process
    // meanwhile.
    for file in &files {
        fcntl_setfd(file, FdFlags::CLOEXEC).ok()?;
    }

    // `recvmsg` may have returned only the first bytes of the length.
    socket.read_exact(length.get_mut(received.bytes..)?).ok()?;
    let mut json = vec![0; usize::from_ne_bytes(length)];
    socket.read_exact(&mut json).ok()?;
    Some((serde_json::from_slice(&json).ok()?, files))
}
