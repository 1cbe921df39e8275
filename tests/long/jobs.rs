//! Goal: other locks do not push a run out of the record, and neither many keys nor many ids fill the store.
//!
//! `TICKETLOCK_JOB_LOCKS` sets the number of locks of each kind. With a million, the limits are the default ones.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::path::Path;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::number_from;
use test_support::programs::serve_command;
use ticketlock_client::{Client, LockBuilder, Outcome};
use tokio::task::JoinSet;

const TASKS: usize = 200;

fn start(dir: &Path, job_keys_max: usize) -> ServerProcess {
    start_with(dir, job_keys_max, &[])
}

fn start_with(dir: &Path, job_keys_max: usize, options: &[String]) -> ServerProcess {
    let mut command = serve_command(&["--http=off", "--log=error"]);
    command.arg(format!("--job-keys-max={job_keys_max}")).args(options);
    ServerProcess::spawn(command.arg(format!("--store=file:{}", dir.display())))
}

/// Locks each of `count` keys once.
async fn lock_keys(server: &ServerProcess, prefix: &'static str, count: usize, are_jobs: bool) {
    let (client, mut tasks) = (
        Client::connect(&server.endpoint).await.expect("connects"),
        JoinSet::new(),
    );
    for first in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(TASKS) {
                let lock = client.lock(format!("{prefix}{number}"));
                let guard = if are_jobs { lock.record_run() } else { lock }.await.expect("granted");
                guard.unlock(Outcome::success()).await.expect("unlocked");
            }
        });
    }
    tasks.join_all().await;
}

/// Lets `runs` jobs succeed on each of `keys` keys, with metadata like that of the command. `condition` gets the number of the run.
async fn run_jobs(
    server: &ServerProcess,
    prefix: &'static str,
    keys: usize,
    runs: usize,
    condition: fn(LockBuilder, usize) -> LockBuilder,
) {
    let client = Client::connect(&server.endpoint).await.expect("connects");
    let mut tasks = JoinSet::new();
    for first in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for run in 0..runs {
                for key in (first..keys).step_by(TASKS) {
                    let lock = client.lock(format!("{prefix}{key}")).record_run();
                    let lock = lock.metadata("host", "worker-12.example.com").metadata("pid", "123456");
                    let lock = lock.metadata("command", "/usr/local/bin/nightly --full");
                    let guard = condition(lock, run).await.expect("granted");
                    guard.unlock(Outcome::success()).await.expect("unlocked");
                }
            }
        });
    }
    tasks.join_all().await;
}

fn print_usage(what: &str, server: &ServerProcess, dir: &Path) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.child.id())).expect("the server runs");
    let resident = status.lines().find(|line| line.starts_with("VmRSS"));
    eprintln!("{what}: {}, store: {} bytes", resident.expect("a size"), size_of(dir));
}

fn size_of(dir: &Path) -> u64 {
    let files = dir.read_dir().expect("a directory").flatten();
    files.filter_map(|it| it.metadata().ok()).map(|it| it.len()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_lasts_and_is_bounded() {
    let (dir, count) = (
        tempfile::tempdir().expect("a directory"),
        number_from("TICKETLOCK_JOB_LOCKS", 40_000),
    );
    let mut server = start(dir.path(), count / 100);
    assert_eq!(
        exit_code(&server.run(&["lock", "nightly", "--owner=host2", "false"])),
        1
    );
    assert_eq!(exit_code(&server.run(&["lock", "report", "--once=monday", "true"])), 0);
    lock_keys(&server, "orders/", count, false).await;
    drop(server);
    server = start(dir.path(), count / 100);
    assert!(String::from_utf8_lossy(&server.run(&["history", "nightly"]).stdout).contains("host2"));
    let mut sizes = Vec::new();
    for prefix in ["first/", "second/"] {
        lock_keys(&server, prefix, count / 2, true).await;
        // A stop moves the WAL into the database. Its size follows the checkpoints instead of the records.
        server.stop();
        sizes.push(size_of(dir.path()));
        server = start(dir.path(), count / 100);
    }
    eprintln!("bytes after half of {count} job keys, and after all: {sizes:?}");
    // Each run takes more than 100 bytes.
    assert!(
        sizes
            .windows(2)
            .all(|it| matches!(it, [half, all] if *all < half + 20 * count as u64))
    );
    assert_eq!(exit_code(&server.run(&["lock", "report", "--once=monday", "false"])), 0);
}

/// Goal: many different ids stay within their limit, and only the oldest can run again. Prints what the full limits need.
#[tokio::test(flavor = "multi_thread")]
async fn ids_are_bounded() {
    let dir = tempfile::tempdir().expect("a directory");
    let count: usize = number_from("TICKETLOCK_JOB_LOCKS", 40_000);
    let keys_max = count / 100;
    let id_keys = TASKS.max(count / 1_000);
    let ids_per_key = count / id_keys;
    let limits = [format!("--remembered-ids-max={}", 2 * count)];
    let server = start_with(dir.path(), keys_max, &limits);
    print_usage("empty", &server, dir.path());

    run_jobs(&server, "ids/", id_keys, ids_per_key, |lock, run| {
        lock.once(format!("order-{run}"))
    })
    .await;
    print_usage(&format!("after {count} ids"), &server, dir.path());
    let job = |id: usize| exit_code(&server.run(&["lock", "ids/0", &format!("--once=order-{id}"), "false"]));
    assert_eq!(job(0), 0, "the oldest id is remembered");

    run_jobs(&server, "numbered/", keys_max - id_keys, 20, |lock, run| {
        lock.newest().sequence(run as u64)
    })
    .await;
    run_jobs(&server, "plain/", keys_max, 20, |lock, _| lock).await;
    print_usage("with all keys, too", &server, dir.path());
}
