//! Ends the wait for the lock if the supervisor is told to stop.
//!
//! GitLab's Docker executor signals the processes of a cancelled job one by one, the youngest first, and waits for
//! each. If the supervisor kept its signal to itself, the job could get its lock and start during that time.

use std::os::unix::net::UnixStream;
use std::{io, thread};

use rustix::net::{SendFlags, send};
use rustix::process::{Signal, getppid, kill_process};
use signal_hook::iterator::{Handle, Signals};

use crate::cli::{signals, system};

/// Returns the signals that tell this process to stop.
pub fn stop_signals() -> impl Iterator<Item = Signal> {
    signals::FORWARDED
        .into_iter()
        .filter(|signal| signals::is_termination(*signal) && !system::is_ignored(*signal))
}

/// Passes the [`stop_signals`] on to `ticketlock lock`, until the returned handle is closed. `socket` leads to that
/// process.
pub fn start(socket: &UnixStream) -> io::Result<Handle> {
    let parent = getppid();
    // Order: this fails if `ticketlock lock` has already exited, so that `parent` is another process.
    let parent = parent.filter(|_| send(socket, &[], SendFlags::DONTWAIT).is_ok());
    let mut received = Signals::new(stop_signals().map(Signal::as_raw))?;
    let handle = received.handle();

    thread::Builder::new().name("relay".to_owned()).spawn(move || {
        for signal in received.forever().filter_map(Signal::from_named_raw) {
            // If `ticketlock lock` has exited, this process has another parent.
            if let Some(parent) = parent
                && getppid() == Some(parent)
            {
                let _ = kill_process(parent, signal);
            }
        }
    })?;
    Ok(handle)
}
