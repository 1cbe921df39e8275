//! Goal: other locks do not push a run out of the record, and the runs of many keys do not fill the store.
//!
//! `TICKETLOCK_JOB_LOCKS` sets the number of both kinds of locks.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::path::Path;
use std::process::Command;

use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::number_from;
use ticketlock_client::{Client, Outcome};
use tokio::task::JoinSet;

const TASKS: usize = 200;

fn start(dir: &Path, job_keys_max: usize) -> ServerProcess {
    let mut command = Command::new(binary());
    command.args(["serve", "--listen=127.0.0.1:0", "--http=off", "--log=error"]);
    command.arg(format!("--job-keys-max={job_keys_max}"));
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
        sizes.push(size_of(dir.path()));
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
