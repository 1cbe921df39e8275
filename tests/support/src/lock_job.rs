//! Runs `ticketlock lock`, and sends signals to its processes.

use std::io::{BufRead as _, BufReader, Lines, PipeReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};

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
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let mut command = server.command(&[&["lock", "k"], args].concat());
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

    /// Waits until the supervisor can tell who else receives a signal. On a busy machine, the command can be ready before that.
    pub fn wait_for_supervisor(&self) {
        self.wait_for_thread("signals");
    }

    /// Waits until the supervisor has a thread with this name.
    pub fn wait_for_thread(&self, thread_name: &str) {
        let processes = with_descendants(self.pid());
        let supervisor = processes.get(1).expect("a supervisor").as_raw_nonzero();
        wait_until(&format!("the supervisor has started its thread {thread_name}"), || {
            let threads = std::fs::read_dir(format!("/proc/{supervisor}/task")).expect("the supervisor runs");
            let mut names = threads
                .flatten()
                .flat_map(|it| std::fs::read_to_string(it.path().join("comm")));
            names.any(|name| name.trim_end() == thread_name)
        });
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
