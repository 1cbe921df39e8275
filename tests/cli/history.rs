//! Goal: the history keeps the cause of each job's end, and only warns if it may lack entries.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::wait::wait_until;

use crate::jobs::check;
use crate::running::{Running, assert_has};

fn entries(server: &ServerProcess, key: &str) -> Vec<Value> {
    let output = check(server, &format!("history {key} -o json"), 0);
    let lines = output.lines().map(|line| serde_json::from_str(line).expect("JSON"));
    lines.collect()
}

#[test]
fn a_backup_has_the_missed_jobs() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().display();
    let store = format!("file:{dir}/store");
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "lock job --detach --ttl 10m", 0);
    check(&server, "lock job --newest --sequence 7 --wait 2s true", 75);
    check(&server, "lock job --once monday --no-wait true", 75);

    let missed = entries(&server, "job");
    assert_eq!(missed.len(), 2, "{missed:?}");
    assert_eq!(missed[0]["missed"]["once"], "monday");
    assert_eq!(missed[1]["missed"]["sequence"], 7);
    assert!(
        missed
            .iter()
            .all(|entry| entry["run"].is_null() && entry["skipped"].is_null())
    );
    assert!(entries(&server, "job --runs").is_empty() && entries(&server, "job --failed").is_empty());

    let server = server.kill_and_restart(&store);
    assert!(!check(&server, "history other", 0).contains("older"));
    check(&server, &format!("backup {dir}/backup"), 0);
    check(&server, &format!("restore {dir}/backup {dir}/copy"), 0);
    let restored = ServerProcess::start_with(&format!("file:{dir}/copy"), "127.0.0.1:0");
    assert_has(
        &check(&restored, "history job", 0),
        &["\ntimed out ", "once=monday", "sequence=7", "cause=busy"],
    );
    assert_has(&check(&restored, "history other", 0), &["older entries may be missing"]);
}

#[test]
fn only_a_command_that_a_revoke_has_stopped_is_revoked() {
    let server = ServerProcess::start();
    let polite = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.05; done";
    for (key, options, script, word, status) in [
        (
            "dies",
            " --revoke-signal term",
            "echo ready; exec sleep 600",
            "revoked",
            "FAILURE",
        ),
        ("polite", " --revoke-signal term", polite, "revoked", "SUCCESS"),
        ("finishes", "", "echo ready; read line; true", "succeeded", "SUCCESS"),
        ("fails", "", "echo ready; read line; false", "failed", "FAILURE"),
    ] {
        let mut job = Running::holding(&server, &format!("{key}{options}"), script);
        check(&server, &format!("revoke {key} --within 5m --reason urgent"), 0);
        if options.is_empty() {
            job.go_on();
        }
        job.finish();

        let table = check(&server, &format!("history {key}"), 0);
        assert_has(&table, &[&format!("\n{word} ")]);
        assert_eq!(table.contains("message=urgent"), word == "revoked", "{table}");
        let run = &entries(&server, key)[0];
        assert_eq!(run["revoked"]["message"] == "urgent", word == "revoked", "{run}");
        assert_eq!(run["event"], "released");
        assert_eq!(run["outcome"]["status"], status);
    }
}

#[test]
fn a_warning_needs_a_forgotten_entry_in_the_selected_time() {
    let server = ServerProcess::start();
    let warns = |options: &str| check(&server, &format!("history {options}"), 0).contains("may be missing");
    assert!(!warns("job") && !warns("--failed"));

    for _ in 0..11 {
        check(&server, "lock job --once monday true", 0);
    }
    assert!(!warns("job"));
    check(&server, "lock job --once monday true", 0);
    assert!(warns("job") && !warns("job --runs"));
    wait_until("the forgotten skip is too old", || !warns("job --since 0s"));
}
