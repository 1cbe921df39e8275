//! Goal: programs can read the server's log. It names the store, and it has one line for each change of a lock, with the key,
//! owner, token, and the time that the client waited or held the lock.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::BufReader;
use std::process::{ChildStderr, Command};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::built::binary;
use test_support::cli_server::ServerProcess;

/// A server process that writes all log messages as JSON.
struct LoggingServer {
    process: ServerProcess,
    lines: std::io::Lines<BufReader<ChildStderr>>,
}

impl LoggingServer {
    fn start(store: &str) -> Self {
        let mut command = Command::new(binary());
        command.args(["serve", "--store", store, "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]);
        let (process, lines) = ServerProcess::spawn_with_log(command.args(["--log", "debug", "--log-format", "json"]));
        Self { process, lines }
    }

    /// Waits for the next log line whose message starts with this text.
    fn wait_for(&mut self, prefix: &str) -> Value {
        let objects = self.lines.by_ref().map(|line| -> Value {
            let line = line.expect("text");
            assert!(
                !line.contains("h2::"),
                "the frames of HTTP/2 would hide everything else: {line}"
            );
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line}: {error}"))
        });
        let mut found = objects.filter(|line| line["message"].as_str().is_some_and(|text| text.starts_with(prefix)));
        found
            .next()
            .unwrap_or_else(|| panic!("the log has no message {prefix:?}"))
    }

    fn run(&self, args: &[&str]) {
        let status = Command::new(binary())
            .args(args)
            .env("TICKETLOCK_ENDPOINT", &self.process.endpoint)
            .status();
        assert!(status.expect("it runs").success(), "{args:?}");
    }
}

/// Goal: the server logs the name of its store.
#[test]
fn log_names_the_store() {
    let dir = tempfile::tempdir().expect("a directory");
    for (store, name) in [
        ("memory:".to_owned(), "memory"),
        (format!("file:{}", dir.path().display()), "file"),
    ] {
        let mut server = LoggingServer::start(&store);
        let serving = server.wait_for("serving");
        assert_eq!((&serving["store"], &serving["level"]), (&name.into(), &"INFO".into()));
        assert!(serving["durability"].is_string(), "{serving}");
        drop(server);
    }
}

/// Goal: the server keeps working if nothing reads its log. A pipe buffers 64 KiB, which is a few hundred lines.
#[test]
fn unread_log_does_not_block_the_server() {
    let mut server = LoggingServer::start("memory:");
    server.run(&["bench", "pairs", "--workers", "8", "--duration", "2s"]);
    server.run(&["lock", "k", "--no-wait", "--", "true"]);
    kill_process(Pid::from_child(&server.process.child), Signal::TERM).expect("it runs");
    assert!(server.process.child.wait().expect("it ends").success());
}

/// Goal: each grant and each release is logged in exactly one line.
#[test]
fn each_change_of_a_lock_is_one_log_line() {
    let mut server = LoggingServer::start("memory:");
    server.run(&["lock", "k", "--owner", "me", "--", "true"]);
    let granted = server.wait_for("lock acquired");
    let released = server.wait_for("lock released");
    for line in [&granted, &released] {
        assert_eq!(
            (&line["key"], &line["owner"], &line["mode"]),
            (&"k".into(), &"me".into(), &"exclusive".into())
        );
        assert!(line["token"].as_u64().is_some_and(|token| token > 0), "{line}");
        assert_eq!(line["token"], granted["token"]);
    }
    assert!(
        granted["waited_ms"].is_u64() && released["held_ms"].is_u64(),
        "{granted}\n{released}"
    );
    kill_process(Pid::from_child(&server.process.child), Signal::TERM).expect("it runs");
    let remaining = server.lines.by_ref().map(|line| line.expect("text"));
    assert_eq!(
        remaining
            .filter(|line| line.contains("lock acquired") || line.contains("lock released"))
            .count(),
        0
    );
}
