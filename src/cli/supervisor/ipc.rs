//! Messages between `ticketlock lock` and its supervisor process, over a Unix socket. They can carry open file
//! descriptors.
//!
//! None of this is passed as command-line arguments: other users could read the request ID, and a `pkill -f` for the
//! command would also match the supervisor.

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

/// The hidden first argument that makes the `ticketlock` binary run as a supervisor.
pub const SUPERVISOR_ARGUMENT: &str = "__supervisor";
/// Bound: file descriptors in one message.
const FILES_MAX: usize = 2;

#[derive(Deserialize, Serialize)]
pub enum Message {
    /// To the supervisor: abandon this request on the server if `ticketlock lock` dies.
    Request(Box<OpenRequest>),
    /// To the supervisor: start the command. The attached file descriptors are the command's stdin and, if there is
    /// one, the connection to the server.
    Start(Box<Job>),
    /// To the supervisor: the attached file descriptor is a new connection to the server, which replaces the old one.
    Connection,
    /// To the supervisor: this deadline replaces the previous one.
    Deadline(Deadline),
    /// To the supervisor: the lock is lost.
    Lost,
    /// To the supervisor: `ticketlock lock` has received this signal.
    Signal(i32, SignalSource),
    /// To the supervisor: send this signal to the command, but not to its descendants.
    CommandSignal(i32),
    /// From the supervisor: the command has started with this PID.
    Started(i32),
    /// From the supervisor: the lock is about to end, so the supervisor is terminating the command.
    Expiring,
    /// From the supervisor: the command has exited and a termination signal has arrived, in either order, but `--tree`
    /// is still holding the lock for its descendants.
    SlowCleanUp(CleanUp),
    /// From the supervisor: the command has failed, and these leftover processes are being terminated.
    EndingLeftovers(String),
    /// From the supervisor: the command has failed with `code`, and a termination signal has ended the wait for
    /// `processes`, which cannot be killed. The lock must not be released.
    StoppedWaiting { code: u8, processes: String },
    /// From the supervisor: the command has exited with this code, or was not started. Every descendant that the
    /// supervisor had to wait for has exited too.
    Ended(u8),
}

/// The descendants that `--tree` is still waiting for after the command was told to stop and has exited.
#[derive(Deserialize, Serialize)]
pub struct CleanUp {
    /// The processes, as text for a message.
    pub processes: String,
    /// The time left until the supervisor terminates them.
    pub time_left: Duration,
}

/// When the command has to stop because its lock is about to end. The times are on the boot clock, which keeps running
/// while the machine is suspended.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub struct Deadline {
    /// When to send the `--signal` signal.
    pub ask_at: Duration,
    /// When to send SIGKILL.
    pub kill_at: Duration,
}

/// The command to run, and how the supervisor terminates it.
#[derive(Deserialize, Serialize)]
pub struct Job {
    /// The initial deadline, in case `ticketlock lock` stalls before it sends [`Message::Deadline`]. `None` if the
    /// command may keep running without the lock (`--on-lost ignore`).
    pub deadline: Option<Deadline>,
    /// The program, followed by its arguments.
    pub command: Vec<OsString>,
    /// Added to the environment of the command.
    pub variables: Vec<(String, String)>,
    /// The signal that asks the command to exit (`--signal`).
    pub signal: i32,
    /// Time between that signal and SIGKILL.
    pub grace: Duration,
    /// How long the leftover processes of a failed command may run before that signal. Unlike `grace`, it is not capped
    /// by the TTL, because the lease is still renewed.
    pub finish_time: Duration,
    /// True if the lock is held until the last descendant has exited (`--tree`).
    pub waits_for_descendants: bool,
    /// With `--tree` and an explicit `--grace`: how long leftover processes may clean up before they are killed. It can
    /// exceed `grace`, which is capped by the TTL, because the lease is still renewed during the cleanup.
    pub clean_up_limit: Option<Duration>,
}

/// Sends a message as length-prefixed JSON. Fails instead of blocking if the socket buffer is full, so that a suspended
/// process cannot block its peer.
pub fn send(mut socket: &UnixStream, message: &Message, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let bytes = [&json.len().to_ne_bytes(), json.as_slice()].concat();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(files));
    }
    // Neither process dies of SIGPIPE, so writing to a closed socket only returns an error.
    let flags = SendFlags::DONTWAIT;
    let sent = sendmsg(socket, &[IoSlice::new(&bytes)], &mut ancillary, flags)?;
    // Write the rest after a partial send, which only happens with a long command line.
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
    // The command must not inherit these descriptors. macOS lacks `MSG_CMSG_CLOEXEC`, but setting the flag afterwards
    // is safe because the receiver spawns no process in between.
    for file in &files {
        fcntl_setfd(file, FdFlags::CLOEXEC).ok()?;
    }

    // `recvmsg` may have returned only the first bytes of the length.
    socket.read_exact(length.get_mut(received.bytes..)?).ok()?;
    let mut json = vec![0; usize::from_ne_bytes(length)];
    socket.read_exact(&mut json).ok()?;
    Some((serde_json::from_slice(&json).ok()?, files))
}
