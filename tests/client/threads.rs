//! Goal: clients do not use up the threads of their process, and say so if they cannot start one.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};

use test_support::wait::wait_until_async;
use tracing::subscriber::{NoSubscriber, set_default};
use tracing::{Dispatch, Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use crate::blocked_logs::reconnect_and_lose_a_lock;

/// Records the thread on which each lost lock is logged.
struct LoggingThreads(Arc<Mutex<Vec<ThreadId>>>);

impl<S: Subscriber> Layer<S> for LoggingThreads {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == "ticketlock_client::session::entry" {
            self.0.lock().expect("no panic").push(thread::current().id());
        }
    }
}

#[tokio::test]
async fn all_clients_share_one_log_thread() {
    let threads = Arc::default();
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = Dispatch::new(NoSubscriber::new());
    let _subscriber = set_default(tracing_subscriber::registry().with(LoggingThreads(Arc::clone(&threads))));

    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(reconnect_and_lose_a_lock().await);
    }
    let logged = || threads.lock().expect("no panic").clone();
    wait_until_async("each loss is logged", async || logged().len() == clients.len()).await;
    assert_eq!(HashSet::<ThreadId>::from_iter(logged()).len(), 1);
}

/// Root ignores `RLIMIT_NPROC`, so a child process leaves no address space for another stack instead.
#[cfg(target_os = "linux")]
mod without_threads {
    use std::process::Command;
    use std::time::Duration;
    use std::{env, fs};

    use rustix::process::{Resource, Rlimit, setrlimit};
    use test_support::cli_server::ServerProcess;
    use test_support::wait::outlast_async;
    use ticketlock_client::Client;

    const NAME: &str = "threads::without_threads::a_skipped_reload_is_logged_once";
    const ENDPOINT: &str = "ENDPOINT_FOR_CHILD";
    const STACK_BYTES: u64 = 1 << 30;

    #[tokio::test]
    async fn a_skipped_reload_is_logged_once() {
        if let Ok(endpoint) = env::var(ENDPOINT) {
            return use_token_file(endpoint).await;
        }
        let server = ServerProcess::start();
        let mut child = Command::new(env::current_exe().expect("the test program"));
        child.args(["--exact", NAME, "--nocapture"]);
        child.env(ENDPOINT, &server.endpoint);
        child.env("RUST_MIN_STACK", STACK_BYTES.to_string());
        let output = child.output().expect("it runs");

        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{log}");
        let warnings = log.matches("failed to start a thread to reload the access token");
        assert_eq!(warnings.count(), 1, "{log}");
    }

    async fn use_token_file(endpoint: String) {
        tracing_subscriber::fmt().with_writer(std::io::stderr).init();
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(&file, "secret").expect("written");
        let builder = Client::builder().endpoint(endpoint).token_file(file.path());
        let client = builder.expect("readable").connect_lazy().expect("valid");

        let status = fs::read_to_string("/proc/self/status").expect("readable");
        let size = status.lines().find_map(|line| line.strip_prefix("VmSize:"));
        let size = size.expect("a size").trim_end_matches("kB").trim();
        let limit = Some(size.parse::<u64>().expect("a number") * 1024 + STACK_BYTES / 2);
        let limit = Rlimit {
            current: limit,
            maximum: limit,
        };
        setrlimit(Resource::As, limit).expect("lowered");

        for _ in 0..3 {
            // The client caches the file for 100 ms.
            outlast_async(Duration::from_millis(150)).await;
            client.get("k").await.expect("a response");
        }
    }
}
