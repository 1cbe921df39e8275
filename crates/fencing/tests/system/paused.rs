//! Pauses a client between its last check of the lock and its write until another client holds the lock.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use test_support::server::serve;
use ticketlock_fencing::{Fence, TOKEN_MAX};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::counter::{Counter, CounterLocation};

/// The timeout for each step. It is only reached if a test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Pauses a writer with and without a fence. Without a fence, an update is lost; with a fence, the late write is
/// rejected.
pub async fn check_paused_writer(location: impl Fn(&str) -> CounterLocation) {
    let unguarded_counter = Counter {
        location: location("plain"),
        is_fenced: false,
    };
    let result = run_with_pause(&unguarded_counter).await;
    // Both clients have reported success, but the newer of the two writes is lost.
    assert_eq!(result.late_output, "written");
    assert_eq!(result.count, 1, "the late write must overwrite the newer one");

    let guarded_counter = Counter {
        location: location("fenced"),
        is_fenced: true,
    };
    let result = run_with_pause(&guarded_counter).await;
    assert_eq!(
        result.late_output,
        format!("stale {} {}", result.newer_token, result.older_token)
    );
    assert_eq!(result.count, 10, "the newer write must remain");
}

/// The result of a run with a paused client.
struct PauseResult {
    older_token: u64,
    newer_token: u64,
    /// The output of the paused client after its write.
    late_output: String,
    /// The value of the counter after this write.
    count: i64,
}

async fn run_with_pause(counter: &Counter) -> PauseResult {
    counter.create().await;
    let endpoint = format!("http://{}", serve().await);
    let mut older = WorkerProcess::start(&endpoint, 1, counter);
    let older_token = older.wait_for_token().await;
    older.pause();
    // This client waits in the queue. When it holds the lock, the pause has been longer than the lease.
    let mut newer = WorkerProcess::start(&endpoint, 10, counter);
    let newer_token = newer.wait_for_token().await;
    assert!(newer_token > older_token, "{newer_token} after {older_token}");
    newer.resume().await;
    assert_eq!(newer.next_line().await, "written");
    older.resume().await;
    let late_output = older.next_line().await;
    // Read without a fence, or with a fence that does not cause later requests to be rejected.
    let reader = Fence::new(TOKEN_MAX, 1).expect("valid");
    let count = counter.read(reader).await.expect("read");
    if late_output != "written" {
        // A rejected client starts again by acquiring the lock, and no update is lost.
        assert!(older.wait_for_token().await > newer_token);
        older.resume().await;
        assert_eq!(older.next_line().await, "written");
        assert_eq!(
            counter.read(reader).await.expect("read"),
            11,
            "both updates must be included"
        );
    }
    PauseResult {
        older_token,
        newer_token,
        late_output,
        count,
    }
}

/// A client process. It is killed when the value is dropped.
struct WorkerProcess {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl WorkerProcess {
    fn start(endpoint: &str, amount: i64, counter: &Counter) -> Self {
        let mut child = Command::new(std::env::current_exe().expect("the path of this program"))
            .args(["worker", endpoint, &amount.to_string()])
            .args(counter.to_arguments())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("started");
        let input = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self { child, input, output }
    }

    fn pid(&self) -> Pid {
        let pid = self.child.id().expect("a running process");
        Pid::from_raw(pid.cast_signed()).expect("not zero")
    }

    /// Returns the next line of output.
    async fn next_line(&mut self) -> String {
        let line = tokio::time::timeout(TEST_TIMEOUT, self.output.next_line()).await;
        line.expect("in time")
            .expect("text")
            .expect("the process has not ended")
    }

    /// Waits until the client has confirmed that it holds the lock, and returns its fencing token.
    async fn wait_for_token(&mut self) -> u64 {
        let line = self.next_line().await;
        let token = line.strip_prefix("holds ").and_then(|token| token.parse().ok());
        token.unwrap_or_else(|| panic!("expected a token, not {line:?}"))
    }

    /// Stops the process. It is stopped when this function returns.
    fn pause(&self) {
        kill_process(self.pid(), Signal::STOP).expect("a running process");
        let stopped = waitpid(Some(self.pid()), WaitOptions::UNTRACED).expect("a state change");
        let (_, status) = stopped.expect("the new state");
        assert!(status.stopped(), "expected a stopped process, not {status:?}");
    }

    /// Lets the client continue with its write, regardless of whether it is paused.
    async fn resume(&mut self) {
        self.input.write_all(b"\n").await.expect("the process reads its input");
        kill_process(self.pid(), Signal::CONT).expect("a running process");
    }
}
