//! Determines whether a signal sent to `ticketlock lock` also reached the command. Forwarding it would then deliver it
//! twice, and many programs abort on a second interrupt.
//!
//! The kernel does not tell a process whether a signal was sent to it alone, to its process group (CI runners), or to
//! every process of a service (systemd). So a *witness* process (unrelated to the file store's witness) runs alongside
//! the command, with the same parent and process group, and reports the signals that it receives. The witness is a
//! shell rather than this binary, because `kill $(pidof ticketlock)` must not reach it.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use ticketlock_client::platform::{BootClock, Clock as _};

use crate::cli::signals::FORWARDED;

/// The time that a sender may need to signal several processes one after the other.
pub const SENDING_TIME: Duration = Duration::from_millis(100);
/// The time that a process may need to report a signal on a busy machine.
const REPORTING_TIME: Duration = Duration::from_secs(1);
/// The witness's script. After its first input line, it traps the signals whose numbers are its arguments, and prints
/// the number when one arrives. It answers each later line with an empty line.
const SCRIPT: &str = r#"read -r line || exit
for n; do trap "echo $n; s=1" $n; done; trap '' TSTP TTIN TTOU
while :; do s=; if read -r line; then echo; elif [ -z "$s" ]; then exit; fi; done"#;

/// The connection to a witness process, which exits when this process does.
pub struct Witness {
    pub pid: Pid,
    socket: UnixStream,
    reports: Receiver<Report>,
    /// For each signal number that the witness has reported: until when a signal to `ticketlock lock` counts as the
    /// same one.
    valid_until: HashMap<i32, Duration>,
}

/// A line that the witness has printed.
enum Report {
    /// The witness received this signal. `time` is when the line was read, on the boot clock.
    Signal { number: i32, time: Duration },
    /// The witness answered an input line, which means that it has reported all earlier signals.
    Answer,
}

impl Witness {
    /// Starts the witness in the current process group. Fails on a system without a shell.
    ///
    /// Call this before starting the command. GitLab's Docker executor signals processes from the newest to the oldest,
    /// and waits 6 s for one that survives. A newer witness would delay the command's signal by that long.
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

    /// Lets the witness report signals. Call this once the command runs, because an earlier signal has not reached it.
    pub fn activate(&mut self) {
        // This fails if a signal has killed the witness, which then reports none.
        let _ = self.socket.write_all(b"\n");
    }

    /// Kills and reaps the witness of a command that failed to start.
    pub fn stop(self) {
        let _ = kill_process(self.pid, Signal::KILL);
        let _ = waitpid(Some(self.pid), WaitOptions::empty());
    }

    /// Returns true if the witness has also received the signal that `ticketlock lock` has received at `time`. Blocks
    /// until that is known.
    pub fn has_received(&mut self, signal: Signal, time: Duration) -> bool {
        // Give the sender time to signal the witness too. Loop, so that a late answer to an earlier call's input line
        // does not cut this wait short.
        while self.read_reports(time + SENDING_TIME) {}
        // Ping the witness. A shell runs its traps before it answers, however long it had to wait for the CPU.
        if self.socket.write_all(b"\n").is_ok() {
            self.read_reports(BootClock.now() + REPORTING_TIME);
        }
        let until = self.valid_until.entry(signal.as_raw()).or_default();
        // Expire the report soon, but not immediately: `timeout` signals its child and then the group, so one report
        // must match both signals.
        *until = (*until).min(time + SENDING_TIME);
        time <= *until
    }

    /// Reads reports until `deadline` or a [`Report::Answer`]. Returns true if an answer arrived.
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
