//! Finds out whether a signal to `ticketlock lock` has reached the command, too. Many programs give up at a second
//! interrupt.
//!
//! The kernel does not tell a process whether a signal was sent to it alone, to its process group (CI runners), or to
//! each process of a service (systemd). So a *witness* runs beside the command, with the same parent and group, and
//! reports the signals that it receives. It is a shell and not this program, because `kill $(pidof ticketlock)` must
//! not reach it.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal};
use ticketlock_client::platform::{BootClock, Clock as _};

use crate::cli::signals::FORWARDED;

/// The time that a sender may need to signal several processes one after the other.
pub const SENDING_TIME: Duration = Duration::from_millis(100);
/// The time that a process may need to report a signal on a busy machine.
const REPORTING_TIME: Duration = Duration::from_secs(1);
/// Prints the number of each signal in its arguments when it arrives, and an empty line for each line of its input.
const SCRIPT: &str = r#"for n; do trap "echo $n; s=1" $n; done; trap '' TSTP TTIN TTOU
while :; do s=; if read -r line; then echo; elif [ -z "$s" ]; then exit; fi; done"#;

/// The connection to a witness process, which exits when this process does.
pub struct Witness {
    pub pid: Pid,
    socket: UnixStream,
    reports: Receiver<Report>,
    /// For each reported signal, the time until which it counts as the one that `ticketlock lock` has received.
    valid_until: HashMap<i32, Duration>,
}

/// A line that the witness has printed.
enum Report {
    /// It has received the signal with this number. `time` is when the line was read, on the boot clock.
    Signal { number: i32, time: Duration },
    /// It has answered a line of its input, so it has reported all earlier signals.
    Answer,
}

impl Witness {
    /// Starts the witness in the current process group. Fails on a system without a shell.
    pub fn start() -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        let reader = BufReader::new(socket.try_clone()?);
        let (sender, reports) = channel();
        std::thread::Builder::new().name("witness".to_owned()).spawn(move || {
            for line in reader.lines().map_while(Result::ok) {
                let time = BootClock.now();
                let report = match line.parse() {
                    Ok(number) => Report::Signal { number, time },
                    Err(_) => Report::Answer,
                };
                if sender.send(report).is_err() {
                    return;
                }
            }
        })?;

        // The script is not an argument, so that it does not fill the output of `ps`.
        let child = Command::new("/bin/sh")
            .args(["-c", r#"eval "$SCRIPT""#, "signal-witness"])
            .args(FORWARDED.map(|signal| signal.as_raw().to_string()))
            .env_clear()
            .env("SCRIPT", SCRIPT)
            .stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .spawn()?;

        Ok(Self {
            pid: Pid::from_child(&child),
            socket,
            reports,
            valid_until: HashMap::new(),
        })
    }

    /// Returns true if the witness has also received the signal that `ticketlock lock` has received at `time`. Blocks
    /// until that is known.
    pub fn has_received(&mut self, signal: Signal, time: Duration) -> bool {
        // Give the sender the time to reach the witness, too. A late answer to an earlier question must not end this
        // wait.
        while self.read_reports(time + SENDING_TIME) {}
        // A shell handles its signals before it answers, however long it had to wait for the processor.
        if self.socket.write_all(b"\n").is_ok() {
            self.read_reports(BootClock.now() + REPORTING_TIME);
        }
        let until = self.valid_until.entry(signal.as_raw()).or_default();
        // The report is still needed for a moment: `timeout` signals its child, and then the group.
        *until = (*until).min(time + SENDING_TIME);
        time <= *until
    }

    /// Reads reports until `deadline`, or until a [`Report::Answer`]. Returns true in the second case.
    fn read_reports(&mut self, deadline: Duration) -> bool {
        while let Ok(report) = self.reports.recv_timeout(deadline.saturating_sub(BootClock.now())) {
            let Report::Signal { number, time } = report else {
                return true;
            };
            self.valid_until.insert(number, time + REPORTING_TIME);
        }
        false
    }
}
