//! Goal: the server knows which of the `monitored-jobs` are overdue, also after a reload and a restart.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::wait::wait_until;

fn write_settings(folder: &Path, jobs: &[&str]) {
    std::fs::write(folder.join("settings.toml"), format!("monitored-jobs = {jobs:?}")).expect("written");
}

fn serve(folder: &Path, jobs: &[&str]) -> Command {
    write_settings(folder, jobs);
    let mut command = Command::new(binary());
    command.current_dir(folder);
    command.args(["serve", "--config=settings.toml", "--store=file:store", "--shards=1"]);
    command.args(["--listen=127.0.0.1:0", "--http=127.0.0.1:0", "--log=error"]);
    command
}

fn monitoring(server: &ServerProcess, key: &str) -> Value {
    let shown: Value = serde_json::from_slice(&server.run(&["show", key, "-o", "json"]).stdout).expect("JSON");
    shown["jobs"]["monitoring"].clone()
}

fn wait_until_overdue(server: &ServerProcess, key: &str) {
    wait_until("the job is overdue", || monitoring(server, key)["overdue"] == true);
}

fn succeed(server: &ServerProcess, key: &str) {
    assert_eq!(exit_code(&server.run(&["lock", key, "--", "true"])), 0);
}

#[test]
fn each_job_has_its_own_time_and_a_reload_changes_the_list() {
    let folder = tempfile::tempdir().expect("a directory");
    let jobs = ["daily", "shard=3", "weekly = 8d", "late=1s", "never=1s"];
    let server = ServerProcess::spawn(&mut serve(folder.path(), &jobs));
    succeed(&server, "late");
    wait_until_overdue(&server, "late");

    for (key, line) in [
        ("late", "overdue: no success since 2"),
        ("never", "overdue: no success is recorded; it must succeed every 1s"),
        ("daily", "monitored: it must succeed every 1day 1h"),
        ("shard=3", "monitored: it must succeed every 1day 1h"),
        ("weekly", "monitored: it must succeed every 8days"),
    ] {
        let shown = server.run(&["show", key]);
        assert!(String::from_utf8_lossy(&shown.stdout).contains(line), "{shown:?}");
    }

    let daily = monitoring(&server, "daily");
    write_settings(folder.path(), &["daily", "late=1h", "new"]);
    kill_process(Pid::from_child(&server.child), Signal::HUP).expect("the process runs");
    wait_until("the list is reloaded", || monitoring(&server, "never").is_null());
    assert_eq!(monitoring(&server, "late")["overdue"], false);
    assert_eq!(monitoring(&server, "daily"), daily);
    assert!(monitoring(&server, "new")["due"].as_str() > daily["due"].as_str());
}

#[test]
fn a_restart_does_not_hide_a_job_that_never_runs() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut command = serve(folder.path(), &["never=1s", "daily", "timer=3s"]);
    let server = ServerProcess::spawn(&mut command);
    succeed(&server, "timer");
    wait_until_overdue(&server, "timer");
    // This stores the time for which the server has been active.
    succeed(&server, "other");
    drop(server);

    let server = ServerProcess::spawn(&mut command);
    assert_eq!(monitoring(&server, "never")["overdue"], true);
    assert_eq!(monitoring(&server, "daily")["overdue"], false);
}

#[test]
fn a_success_counts_after_other_keys_have_pushed_it_out() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = ServerProcess::spawn(serve(folder.path(), &["daily"]).arg("--job-keys-max=1"));
    succeed(&server, "daily");
    let before = monitoring(&server, "daily");

    let mut others = 0;
    wait_until("the runs are forgotten", || {
        others += 1;
        succeed(&server, &format!("other/{others}"));
        server
            .run(&["history", "daily", "--runs", "-o", "json"])
            .stdout
            .is_empty()
    });
    assert_eq!(monitoring(&server, "daily"), before);
}

#[test]
fn useless_entries_are_refused() {
    let folder = tempfile::tempdir().expect("a directory");
    for (entry, problem) in [
        ("=8d", "empty"),
        ("jobs/=8d", "whole key"),
        ("job=0s", "1s to"),
        ("job=9999y", "1s to"),
    ] {
        let output = serve(folder.path(), &[entry])
            .arg("--check-config")
            .output()
            .expect("the process runs");
        assert!(!output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains(problem), "{output:?}");
    }
}
