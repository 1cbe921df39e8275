//! The results of the example programs: scheduling, a shared resource, data synchronisation, and a leader.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use ticketlock_client::Outcome;
use tokio::process::Command;

use test_support::built::example_path;
use test_support::examples::{ExampleServer, complete_in_time};
use test_support::programs::isolated;

const LEADER_KEY: &str = "jobs/leader/mailer";

/// If two nodes have the same schedule, only one of them does each run.
#[tokio::test(flavor = "multi_thread")]
async fn each_run_of_a_schedule_is_done_by_one_node() {
    let server = ExampleServer::new().await;
    let mut nodes = [(); 2].map(|()| server.start_example("task_scheduler", &["1000", "3"]));
    let mut done: BTreeMap<String, usize> = BTreeMap::new();
    for node in &mut nodes {
        let lines = node.remaining_lines().await;
        assert_eq!(lines.len(), 3, "{lines:?}");
        for line in lines {
            let (run, result) = line.split_once(": ").expect("the line starts with a run");
            let count = done.entry(run.to_owned()).or_default();
            match result.starts_with("done here") {
                true => *count += 1,
                false => assert_eq!(result, "another node has it"),
            }
        }
        assert!(node.wait_for_exit().await.success());
    }
    assert!(done.values().all(|count| *count == 1), "{done:?}");
    assert!(done.len() >= 3, "{done:?}");
}

/// Three processes increment a counter in one file without losing a count. A write with an old token is refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_shared_resource_loses_nothing_and_refuses_old_tokens() {
    let server = ExampleServer::new().await;
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("counter");
    let path = file.to_str().expect("the path is UTF-8");
    let mut processes = [(); 3].map(|()| server.start_example("shared_resource", &[path, "20"]));
    for process in &mut processes {
        assert_eq!(process.remaining_lines().await.len(), 20);
        assert!(process.wait_for_exit().await.success());
    }
    let text = fs::read_to_string(&file).expect("the file is readable and writable");
    assert!(text.starts_with("60 "), "{text}");

    let newest = format!("60 {}\n", u64::MAX);
    fs::write(&file, &newest).expect("the file is readable and writable");
    let refused = server.run_example("shared_resource", &[path, "1"]).await;
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(message.contains(&format!("is older than {}", u64::MAX)), "{message}");
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(fs::read_to_string(&file).expect("the file exists"), newest);
    let lock = server.client.get("jobs/counter").await.expect("the server responds");
    assert!(lock.holders.is_empty(), "the program must unlock after an error");
}

/// Of three processes that wait at the same time, one copies the data, and the others learn that this is done. A
/// process that starts later copies the data again.
#[tokio::test(flavor = "multi_thread")]
async fn data_is_synchronised_once() {
    let server = ExampleServer::new().await;
    let directory = tempfile::tempdir().expect("a directory");
    let path = |name: &str| {
        directory
            .path()
            .join(name)
            .to_str()
            .expect("the path is UTF-8")
            .to_owned()
    };
    let (source, copy) = (path("source"), path("copy"));
    fs::write(&source, "the original content").expect("the file is readable and writable");
    let args = [source.as_str(), copy.as_str()];

    let before = server.client.lock("jobs/copy").await.expect("the lock is free");
    let mut processes = [(); 3].map(|()| server.start_example("data_sync", &args));
    server.wait_for_lock("jobs/copy", |lock| lock.waiters.len() == 3).await;
    before
        .unlock(Outcome::failure("tried"))
        .await
        .expect("the server responds");
    let mut lines = Vec::new();
    for process in &mut processes {
        lines.extend(process.remaining_lines().await);
        assert!(process.wait_for_exit().await.success());
    }
    lines.sort();
    assert_eq!(
        lines,
        ["copied 20 bytes", "done already: 20 bytes", "done already: 20 bytes"]
    );
    assert_eq!(
        fs::read_to_string(&copy).expect("the copy exists"),
        "the original content"
    );
    assert_eq!(
        fs::read_dir(directory.path()).expect("a directory").count(),
        2,
        "no unfinished copy is left"
    );

    fs::write(&source, "newer").expect("the file is readable and writable");
    let later = server.run_example("data_sync", &args).await;
    assert_eq!(String::from_utf8_lossy(&later.stdout), "copied 5 bytes\n");
    let failed = server.run_example("data_sync", &[&path("absent"), &copy]).await;
    assert_eq!(failed.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&failed.stderr).contains("absent: "),
        "{failed:?}"
    );
    assert_eq!(fs::read_to_string(&copy).expect("the copy still exists"), "newer");
}

/// A signal for a shutdown is no error, neither for the leader nor for a candidate that waits.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_and_a_waiting_candidate_exit_with_success() {
    let server = ExampleServer::new().await;
    let start = || {
        let mut command = Command::from(isolated(example_path("leader")));
        command
            .env("TICKETLOCK_ENDPOINT", &server.endpoint)
            .stdout(Stdio::null());
        command.kill_on_drop(true).spawn().expect("the example starts")
    };
    for signal in [Signal::INT, Signal::TERM] {
        let leader = start();
        server.wait_for_lock(LEADER_KEY, |lock| lock.holders.len() == 1).await;
        let candidate = start();
        server.wait_for_lock(LEADER_KEY, |lock| lock.waiters.len() == 1).await;
        for mut process in [candidate, leader] {
            let pid = process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
            kill_process(pid.expect("it runs"), signal).expect("sent");
            let status = complete_in_time("the exit", process.wait()).await.expect("a status");
            assert!(status.success(), "{signal:?}: {status}");
        }
    }
}
