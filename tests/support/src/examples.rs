//! A server within the test process, and example programs that run against it as child processes.

use std::net::SocketAddr;
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::{Client, LockEvent, LockInfo, Watch, WatchChange};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::built::example_path;
use crate::programs::isolated;
use crate::server::{start_server, wait_for_lock};

/// Long enough for every event of these tests on a slow machine, so it only passes if something is wrong.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits for an event, and panics if it does not happen in time.
pub async fn complete_in_time<T>(description: &str, event: impl Future<Output = T>) -> T {
    let event = tokio::time::timeout(TIMEOUT, event).await;
    event.unwrap_or_else(|_| panic!("timeout while waiting for {description}"))
}

/// A server on free ports that runs in the runtime of the test.
pub struct ExampleServer {
    pub endpoint: String,
    /// The address that serves `/metrics`.
    pub http: SocketAddr,
    /// A client to check the state of the server.
    pub client: Client,
}

impl ExampleServer {
    pub async fn new() -> Self {
        let server = start_server(ServerConfig::default()).await;
        let (endpoint, http) = (server.endpoint.clone(), server.http);
        server.detach();
        let client = Client::connect(&endpoint).await.expect("the server responds");
        Self { endpoint, http, client }
    }

    /// Returns the command for an example, with the endpoint of this server as first argument.
    fn command(&self, name: &str, args: &[&str]) -> Command {
        let mut command = Command::from(isolated(example_path(name)));
        command.arg(&self.endpoint).args(args);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Starts an example as a child process.
    pub fn start_example(&self, name: &str, args: &[&str]) -> Process {
        let mut command = self.command(name, args);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the example starts");
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Process { child, lines }
    }

    /// Runs an example until it exits, and returns its output.
    pub async fn run_example(&self, name: &str, args: &[&str]) -> Output {
        complete_in_time("the exit of the example", self.command(name, args).output())
            .await
            .expect("the example starts")
    }

    /// Returns the events of a key that happen from now on.
    pub async fn watch_key(&self, key: &str) -> Events {
        let mut events = Events {
            watch: self.client.watch(key).await.expect("the watch starts"),
        };
        // Each shard reports when its part of the snapshot is complete.
        let shards = self.client.server_info().await.expect("the server responds").shards;
        for _ in 0..shards {
            while events.next_change().await != WatchChange::SnapshotEnd {}
        }
        events
    }

    /// Reads the state of a key until it satisfies `condition`, for conditions that have no event.
    pub async fn wait_for_lock(&self, key: &str, condition: impl Fn(&LockInfo) -> bool) -> LockInfo {
        wait_for_lock(&self.client, key, condition).await
    }
}

/// An example that runs as a child process. Dropping this kills the process.
pub struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Returns the next line that the process prints.
    pub async fn next_line(&mut self) -> String {
        let line = complete_in_time("a line of output", self.lines.next_line()).await;
        line.expect("the output is UTF-8")
            .expect("the process prints another line")
    }

    /// Waits for a line that starts with `prefix`, and returns the rest of the line.
    pub async fn wait_for_line(&mut self, prefix: &str) -> String {
        loop {
            if let Some(rest) = self.next_line().await.strip_prefix(prefix) {
                return rest.to_owned();
            }
        }
    }

    /// Waits for the end of the output, and returns all remaining lines.
    pub async fn remaining_lines(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some(line) = complete_in_time("the end of the output", self.lines.next_line())
            .await
            .expect("the output is UTF-8")
        {
            lines.push(line);
        }
        lines
    }

    pub fn send_signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.and_then(Pid::from_raw).expect("the process is running");
        kill_process(pid, signal).expect("the process is running");
    }

    pub async fn wait_for_exit(&mut self) -> ExitStatus {
        let status = complete_in_time("the exit of the example", self.child.wait()).await;
        status.expect("the process has an exit status")
    }
}

/// The events of all keys under a prefix.
pub struct Events {
    watch: Watch,
}

impl Events {
    async fn next_change(&mut self) -> WatchChange {
        let event = complete_in_time("an event of the watch", self.watch.next()).await;
        event.expect("the watch continues").expect("the server responds").change
    }

    pub async fn next(&mut self) -> LockEvent {
        loop {
            if let WatchChange::Changed(event) = self.next_change().await {
                return event;
            }
        }
    }
}
