//! Goal: a request that has failed, although the store has kept it, leaves no lock behind and no skipped job.

use std::process::Stdio;

use test_support::faulty_store::{Fault, Faults};
use test_support::programs::ticketlock_command;
use test_support::server::TestServer;
use ticketlock::internals::store::StoreError;
use ticketlock_core::sharding::ShardCount;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::errors::start_server_with_faults;

async fn start() -> (TestServer, Faults) {
    start_server_with_faults(|config| config.shards = ShardCount::new(1).expect("a power of two")).await
}

/// The next commit is written but fails, and so does the first attempt to recover from that.
fn lose_next_result(faults: &Faults) {
    faults.fail_commits(1, Fault::UnknownApplied);
    faults.fail_acquires(1, &StoreError::Unavailable("no connection".into()));
}

#[tokio::test]
async fn flush_waits_until_a_failed_request_is_cancelled() {
    let (server, faults) = start().await;
    let client = server.client("ann").await;

    lose_next_result(&faults);
    let error = client.lock("report").no_wait().await.expect_err("the commit fails");
    assert_eq!(error.reason(), "STORE_UNAVAILABLE");
    client.flush().await;

    let lock = server.service.read_key("report", 0, None).await;
    assert!(lock.expect("the shard has recovered").holders.is_empty());
}

#[tokio::test]
async fn a_command_with_a_wait_runs_after_a_failed_commit() {
    let (server, faults) = start().await;
    for (option, status) in [("--wait=60s", 0), ("--no-wait", 69)] {
        lose_next_result(&faults);
        let mut command = Command::from(ticketlock_command());
        command.args(["lock", "deploy", option, "--endpoint", &server.endpoint, "--", "true"]);
        let output = command.output().await.expect("the command runs");
        assert_eq!(output.status.code(), Some(status), "{option}: {output:?}");
    }
}

#[tokio::test]
async fn a_command_does_not_replace_its_own_first_attempt() {
    for option in ["--newest", "--sequence=5"] {
        let (server, faults) = start().await;
        let client = server.client("ann").await;
        let holder = client.lock("deploy").await.expect("the key is free");

        lose_next_result(&faults);
        let mut command = Command::from(ticketlock_command());
        command.args(["lock", "deploy", option, "--endpoint", &server.endpoint, "--", "true"]);
        command.stderr(Stdio::piped()).kill_on_drop(true);
        let mut job = command.spawn().expect("the command starts");
        let mut lines = BufReader::new(job.stderr.take().expect("piped")).lines();
        while let Some(line) = lines.next_line().await.expect("text")
            && !line.contains("held by")
        {}
        drop(holder);
        assert!(job.wait().await.expect("the command ends").success(), "{option}");

        let history = client.history("deploy").await.expect("the server responds");
        assert!(history.iter().all(|past| past.skipped.is_none()), "{history:?}");
    }
}
