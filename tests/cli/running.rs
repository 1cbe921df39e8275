//! Runs `ticketlock lock` in the background, for tests that act while it waits or holds its lock.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ChildStderr, ChildStdout, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use test_support::built::binary;
use test_support::cli_server::ServerProcess;
use test_support::programs::isolated;
use test_support::wait::wait_until;

use crate::jobs::show;

/// A `ticketlock lock` in its own process group. Dropping it kills the process.
pub struct Running {
    child: Child,
    output: BufReader<ChildStdout>,
    messages: BufReader<ChildStderr>,
}

/// What is left when the process has ended.
#[derive(Debug)]
pub struct Finished {
    pub code: i32,
    pub output: String,
    pub messages: String,
}

impl Running {
    /// Starts `ticketlock lock` with options that contain no spaces. In the shell script, `$TL` is this program.
    pub fn start(server: &ServerProcess, options: &str, script: &str) -> Self {
        let mut command = server.command(&["lock", "--ttl=5m"]);
        command.args(options.split(' ')).args(["--", "sh", "-c", script]);
        command.env("TL", binary()).process_group(0);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let messages = BufReader::new(child.stderr.take().expect("a pipe"));
        Self {
            child,
            output,
            messages,
        }
    }

    /// As [`start`](Self::start), and waits until the script has printed a line.
    pub fn holding(server: &ServerProcess, options: &str, script: &str) -> Self {
        let mut running = Self::start(server, options, script);
        running.next_output();
        running
    }

    /// As [`start`](Self::start), and waits until the request is in the queue. The options begin with the key.
    pub fn waiting(server: &ServerProcess, options: &str, script: &str) -> Self {
        let key = options.split(' ').next().expect("a key");
        let waiters = || show(server, key)["waiters_total"].as_u64();
        let before = waiters();
        let running = Self::start(server, options, script);
        wait_until("the request is in the queue", || waiters() > before);
        running
    }

    pub fn next_output(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.expect("the script prints a line").expect("text")
    }

    /// Waits for a message that contains `part`.
    pub fn message_with(&mut self, part: &str) -> String {
        let mut lines = (&mut self.messages).lines().map_while(Result::ok);
        lines.find(|line| line.contains(part)).expect("the message is printed")
    }

    /// Ends a `read` of the script.
    pub fn go_on(&mut self) {
        let input = self.child.stdin.as_mut().expect("a pipe");
        input.write_all(b"\n").expect("written");
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the process runs");
    }

    pub fn signal_group(&self, signal: Signal) {
        kill_process_group(Pid::from_child(&self.child), signal).expect("the process runs");
    }

    pub fn finish(mut self) -> Finished {
        let mut output = String::new();
        let mut messages = String::new();
        self.output.read_to_string(&mut output).expect("text");
        self.messages.read_to_string(&mut messages).expect("text");
        let code = self
            .child
            .wait()
            .expect("it ends")
            .code()
            .expect("no signal has ended it");
        Finished { code, output, messages }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // These only fail if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[track_caller]
pub fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in: {text}");
    }
}

/// Runs the first command of a subcommand that a message suggests in a shell, as a user would.
#[track_caller]
pub fn paste(server: &ServerProcess, message: &str, subcommand: &str) {
    let (_, rest) = message
        .split_once(&format!(": ticketlock {subcommand} "))
        .expect("a suggestion");
    let script = format!("\"$0\" {subcommand} {}", rest.lines().next().expect("arguments"));
    let mut shell = isolated("sh");
    shell.args(["-c", &script, &binary().to_string()]);
    let output = shell
        .env("TICKETLOCK_ENDPOINT", &server.endpoint)
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{script}: {output:?}");
}
