//! Runs `ticketlock lock`, and sends signals to its processes.

use std::io::{BufRead as _, BufReader, Lines, PipeReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

use crate::cli_server::ServerProcess;
use crate::process_tree::with_descendants;
use crate::wait::wait_until;

/// A `ticketlock lock k` in its own process group, with the lines of both outputs.
pub struct LockJob {
    pub child: Child,
    pub lines: Lines<BufReader<PipeReader>>,
}

impl LockJob {
    /// Starts the job, and waits for a line with this text.
    pub fn start(server: &ServerProcess, args: &[&str], first: &str) -> Self {
        Self::spawn(server.command(&[&["lock", "k"], args].concat()), first)
    }

    /// As [`start`](Self::start), for any command that runs `ticketlock lock`.
    pub fn spawn(mut command: Command, first: &str) -> Self {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().expect("a copy"))
            .stderr(writer);
        let child = command.process_group(0).spawn().expect("it starts");
        drop(command);
        let lines = BufReader::new(reader).lines();
        let mut job = Self { child, lines };
        job.expect(first);
        job
    }

    /// Waits for a line with this text.
    pub fn expect(&mut self, text: &str) {
        let found = self.lines.any(|line| line.expect("text").contains(text));
        assert!(found, "no line with {text:?}");
    }

    /// Waits until the supervisor handles signals, and returns its id. It leaves the job's process group then: once for
    /// the wait, and again after it has started the command. On a busy machine, the command can be ready before that.
    pub fn wait_for_supervisor(&self) -> Pid {
        let supervisor = *with_descendants(self.pid()).get(1).expect("a supervisor");
        wait_until("the supervisor has its own process group", || {
            getpgid(Some(supervisor)) == Ok(supervisor)
        });
        supervisor
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends a signal to some processes of the job: `wrapper`, `supervisor`, `both`, `group` or `all`.
    pub fn signal(&self, target: &str, signal: Signal) {
        let all = with_descendants(self.pid());
        let (skipped, count) = match target {
            "group" => return kill_process_group(self.pid(), signal).expect("the group exists"),
            "wrapper" => (0, 1),
            "supervisor" => (1, 1),
            "both" => (0, 2),
            _ => (0, all.len()),
        };
        for pid in all.into_iter().skip(skipped).take(count) {
            kill_process(pid, signal).expect("the process runs");
        }
    }
}

impl Drop for LockJob {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
