//! Runs the real `ticketlock serve` on a free port, and other `ticketlock` commands with this server.

use std::io::{BufRead as _, BufReader, Lines};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, ExitStatus, Output, Stdio};

use rustix::process::{Pid, Signal};

use crate::built::binary;
use crate::ports::free_port;
use crate::programs::{isolated, ticketlock_command};

/// A running server, which is killed when this is dropped.
pub struct ServerProcess {
    pub child: Child,
    /// Value for `--endpoint`, with the port that the server has chosen.
    pub endpoint: String,
    /// The line with the addresses, which the server prints when it is ready.
    pub announcement: String,
}

impl ServerProcess {
    /// Starts a server on a free port, with the memory store.
    pub fn start() -> Self {
        Self::start_with("memory:", "127.0.0.1:0")
    }

    /// Starts a server with this `--store` and `--listen`, and waits until it is ready.
    pub fn start_with(store: &str, listen: &str) -> Self {
        Self::start_program(binary().as_ref(), store, listen)
    }

    /// As [`start_with`](Self::start_with), with the program of any release.
    pub fn start_program(program: &Path, store: &str, listen: &str) -> Self {
        // The port has to stay free while a test restarts the server.
        let listen = match listen {
            "127.0.0.1:0" => format!("127.0.0.1:{}", free_port()),
            _ => listen.to_owned(),
        };
        let mut command = isolated(program);
        command.args(["serve", "--store", store, "--listen", &listen]);
        Self::spawn(command.args(["--http", "127.0.0.1:0", "--log", "error"]))
    }

    /// Starts a `serve` command, and waits until the server is ready.
    pub fn spawn(command: &mut Command) -> Self {
        Self::try_spawn(command).expect("the server gets ready")
    }

    /// As [`spawn`](Self::spawn), but returns the exit status if the server ends before it is ready.
    pub fn try_spawn(command: &mut Command) -> Result<Self, ExitStatus> {
        let child = command.stdout(Stdio::piped()).spawn().expect("the server starts");
        let (endpoint, announcement) = Default::default();
        // Order: if reading fails, dropping this value kills the process.
        let mut server = Self {
            child,
            endpoint,
            announcement,
        };
        let stdout = server.child.stdout.take().expect("piped");
        let Some(line) = BufReader::new(stdout).lines().next() else {
            return Err(server.child.wait().expect("the process ends"));
        };
        let line = line.expect("utf-8");
        let grpc = line.split_whitespace().find_map(|it| it.strip_prefix("grpc="));
        server.endpoint = format!("http://{}", grpc.expect("the address"));
        server.announcement = line;
        Ok(server)
    }

    /// As [`spawn`](Self::spawn), and also returns the lines of the log.
    pub fn spawn_with_log(command: &mut Command) -> (Self, Lines<BufReader<ChildStderr>>) {
        let mut server = Self::spawn(command.stderr(Stdio::piped()));
        let log = BufReader::new(server.child.stderr.take().expect("piped")).lines();
        (server, log)
    }

    /// Kills the server, and starts it again with the same address and store.
    pub fn kill_and_restart(mut self, store: &str) -> Self {
        self.child.kill().expect("the process runs");
        self.child.wait().expect("the process ends");
        Self::start_with(store, self.endpoint.trim_start_matches("http://"))
    }

    /// Stops the server with SIGTERM.
    pub fn stop(&mut self) {
        let pid = Pid::from_child(&self.child);
        rustix::process::kill_process(pid, Signal::TERM).expect("the process runs");
        let status = self.child.wait().expect("the process ends");
        assert!(status.success(), "{status}");
    }

    /// Stops the server with SIGTERM, and starts it again with the same address and store.
    pub fn stop_and_restart(mut self, store: &str) -> Self {
        self.stop();
        Self::start_with(store, self.endpoint.trim_start_matches("http://"))
    }

    /// Stops the server with `ticketlock drain`, and starts it again with the same address and store.
    pub fn drain_and_restart(mut self, store: &str) -> Self {
        let drained = self.run(&["drain", "--reason", "a new release"]);
        let stdout = String::from_utf8_lossy(&drained.stdout);
        assert!(stdout.contains("persisted in the store"), "{drained:?}");
        let status = self
            .child
            .try_wait()
            .expect("the status can be read")
            .expect("drain returns after the server has exited");
        assert!(status.success(), "{status}");
        Self::start_with(store, self.endpoint.trim_start_matches("http://"))
    }

    /// Waits until `ticketlock verify` was granted this number of locks.
    pub fn wait_for_grants(&self, count: usize) {
        let mut watch = self.command(&["watch", "verify/", "-o", "json"]);
        let mut watch = watch.stdout(Stdio::piped()).spawn().expect("the command starts");
        let lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
        let grants = lines.map_while(Result::ok).filter(|line| line.contains("granted"));
        assert_eq!(grants.take(count).count(), count);
        watch.kill().expect("the process runs");
        watch.wait().expect("the process ends");
    }

    /// Returns a `ticketlock` command that uses this server.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = ticketlock_command();
        command.args(args).env("TICKETLOCK_ENDPOINT", &self.endpoint);
        command.stdin(Stdio::null());
        command
    }

    /// Runs a `ticketlock` command, and waits for its end.
    pub fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().expect("the process runs")
    }

    /// Checks that a command which waits for `duration` does not get the lock, and that the lock is still taken afterwards.
    #[track_caller]
    pub fn expect_locked_for(&self, key: &str, duration: &str) {
        // On a busy machine, this command may report the server as unavailable, because it only waits half a second for the refusal.
        let waited = self.run(&["lock", key, "--wait", duration, "--", "true"]);
        assert!(matches!(exit_code(&waited), 69 | 75), "{waited:?}");
        let tried = self.run(&["lock", key, "--no-wait", "--", "true"]);
        assert_eq!(exit_code(&tried), 75, "{tried:?}");
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn exit_code(output: &Output) -> i32 {
    output.status.code().expect("no signal ended the command")
}
