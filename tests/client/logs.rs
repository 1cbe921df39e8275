//! Goal: the client logs each lost connection, reconnect and lost lock once, without secrets, and nothing else.

use std::env;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tempfile::NamedTempFile;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve};
use test_support::wait::wait_until_async;
use ticketlock_client::Client;
use tokio::runtime::Handle;
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

use crate::blocked_logs::reconnect_and_lose_a_lock;

/// All tests share one log thread, so those that block or read the log take turns.
pub struct LogTurn {
    _guard: MutexGuard<'static, ()>,
}

impl LogTurn {
    pub fn take() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        Self {
            _guard: TURN.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }
}

/// Records what the client logs on the current thread.
pub struct Log {
    file: NamedTempFile,
    _subscriber: DefaultGuard,
    /// With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    _second: Dispatch,
    _turn: LogTurn,
}

impl Log {
    pub fn start() -> Self {
        let file = NamedTempFile::new().expect("a file");
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(file.reopen().expect("opened"));
        Self {
            _turn: LogTurn::take(),
            file,
            _second: Dispatch::new(NoSubscriber::new()),
            _subscriber: tracing::subscriber::set_default(subscriber.finish()),
        }
    }

    fn lines(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.file.path()).expect("readable");
        let of_client = text.lines().filter(|line| line.contains(" ticketlock_client::"));
        of_client.map(str::to_owned).collect()
    }

    /// Returns the number of lines that contain `text`.
    pub fn count(&self, text: &str) -> usize {
        self.lines().iter().filter(|line| line.contains(text)).count()
    }
}

#[tokio::test]
async fn a_session_logs_its_faults() {
    check_log(false).await;
}

#[tokio::test]
async fn a_plain_stream_logs_its_faults() {
    check_log(true).await;
}

async fn check_log(plain_streams: bool) {
    let log = Log::start();
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    // The subscriber only applies to this thread.
    let builder = Client::builder()
        .runtime(Handle::current())
        .plain_streams(plain_streams);
    let builder = builder
        .endpoint(format!("http://{proxy}/?password=Zq7secret"))
        .owner("me");
    let builder = builder.header("x-key", "Zq7secret").expect("valid");
    let client = builder
        .token("Zq7secret")
        .expect("valid")
        .connect()
        .await
        .expect("connected");
    client
        .with_lock(client.lock("quiet"), async |_| ())
        .await
        .expect("held");
    let guard = client.lock("k").await.expect("free");
    client.try_lock("k").await.expect_err("held");
    client.flush().await;

    link.send_replace(Link::Reset);
    wait_until_async("the lost connection is logged", async || !log.lines().is_empty()).await;
    link.send_replace(Link::Open);
    wait_until_async("the reconnect is logged", async || log.lines().len() > 1).await;
    let operator = connect(address, "operator").await;
    let revoking = operator.revoke("k", guard.fencing_token(), "maintenance", "ops", Duration::ZERO);
    revoking.await.expect("a response");
    guard.lost().await;

    let lines = log.lines();
    let expected = [
        ["WARN", "connection lost", &proxy.to_string()],
        ["INFO", "reconnected", &proxy.to_string()],
        ["WARN", "lock lost key=\"k\"", "maintenance"],
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
        assert!(!line.contains("Zq7secret"), "{line}");
    }
}

/// Uses a child process, because `tracing` stops forwarding to `log` once any test has set a subscriber.
#[tokio::test]
async fn a_program_with_the_log_crate_gets_the_warnings() {
    const IS_CHILD: &str = "LOGS_WITH_ENV_LOGGER";
    if env::var_os(IS_CHILD).is_some() {
        env_logger::init();
        let client = reconnect_and_lose_a_lock().await;
        return client.close(test_support::PATIENCE).await.expect("closed");
    }

    let mut child = Command::new(env::current_exe().expect("the test program"));
    child.args([
        "--exact",
        "logs::a_program_with_the_log_crate_gets_the_warnings",
        "--nocapture",
    ]);
    let output = child
        .env(IS_CHILD, "1")
        .env("RUST_LOG", "warn")
        .output()
        .expect("it runs");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");
    for warning in ["connection lost", "lock lost key=\"k\""] {
        assert_eq!(log.matches(warning).count(), 1, "{log}");
    }
}
