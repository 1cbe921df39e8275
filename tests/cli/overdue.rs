//! Goal: the server knows which of the `monitored-jobs` are overdue, also after a reload and a restart.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::serve_command;
use test_support::wait::wait_until;

fn write_settings(folder: &Path, jobs: &[&str]) {
    let settings = format!("monitored-jobs = ['daily', 'weekly', 'window=5m', '=0s']\noverdue-after = {jobs:?}");
    std::fs::write(folder.join("settings.toml"), settings).expect("written");
}

fn serve(folder: &Path, jobs: &[&str]) -> Command {
    serve_on("file:store", folder, jobs)
}

fn serve_on(store: &str, folder: &Path, jobs: &[&str]) -> Command {
    write_settings(folder, jobs);
    let mut command = serve_command(&["--config=settings.toml", "--store", store, "--shards=1"]);
    command.current_dir(folder);
    command.arg("--log=error");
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

/// The memory store does not record when a job was listed, so the server has to remember that during a reload.
#[test]
fn each_job_has_its_own_time_and_a_reload_changes_the_list() {
    check_times_and_reload("memory:");
    check_times_and_reload("file:store");
}

fn check_times_and_reload(store: &str) {
    let folder = tempfile::tempdir().expect("a directory");
    let jobs = ["shard=3=2h", "weekly = 8d", "late=1s", "never=1s"];
    let server = ServerProcess::spawn(&mut serve_on(store, folder.path(), &jobs));
    succeed(&server, "late");
    wait_until_overdue(&server, "late");

    for (key, line) in [
        ("late", "overdue: no success since 2"),
        (
            "never",
            "overdue: no success is recorded; the job must succeed every 1s",
        ),
        ("daily", "monitored: the job must succeed every 1day 1h"),
        ("window=5m", "monitored: the job must succeed every 1day 1h"),
        ("shard=3", "monitored: the job must succeed every 2h"),
        ("weekly", "monitored: the job must succeed every 8days"),
    ] {
        let shown = server.run(&["show", key]);
        assert!(String::from_utf8_lossy(&shown.stdout).contains(line), "{shown:?}");
    }

    let daily = monitoring(&server, "daily");
    write_settings(folder.path(), &["late=1h", "new=25h"]);
    kill_process(Pid::from_child(&server.child), Signal::HUP).expect("the process runs");
    wait_until("the list is reloaded", || monitoring(&server, "never").is_null());
    assert_eq!(monitoring(&server, "late")["overdue"], false);
    assert_eq!(monitoring(&server, "daily"), daily);
    assert!(monitoring(&server, "new")["due"].as_str() > daily["due"].as_str());

    write_settings(folder.path(), &[]);
    kill_process(Pid::from_child(&server.child), Signal::HUP).expect("the process runs");
    wait_until("the list is empty", || monitoring(&server, "new").is_null());
}

#[test]
fn a_restart_only_starts_the_time_of_new_jobs() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = ServerProcess::spawn(&mut serve(folder.path(), &["never=2s"]));
    wait_until_overdue(&server, "never");
    // The list is stored before this run.
    succeed(&server, "other");
    let never = monitoring(&server, "never");
    drop(server);

    let restarted = SystemTime::now();
    let server = ServerProcess::spawn(&mut serve(folder.path(), &["never=2s", "new=1s"]));
    assert_eq!(monitoring(&server, "never"), never);
    let new = monitoring(&server, "new");
    let due = humantime::parse_rfc3339(new["due"].as_str().expect("a text")).expect("a time");
    assert!(due >= restarted, "{new}");

    wait_until_overdue(&server, "new");
    assert_eq!(monitoring(&server, "never"), never);
}

#[test]
fn a_success_counts_after_other_keys_have_pushed_it_out() {
    let folder = tempfile::tempdir().expect("a directory");
    let server = ServerProcess::spawn(serve(folder.path(), &[]).arg("--job-keys-max=1"));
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
        ("jobs/=8d", "exact key"),
        ("job", "with a unit"),
        ("shard=3", "with a unit"),
        ("job=8x", "not a valid duration"),
        ("job=5M", "minutes or months"),
        ("job=1h,job=2h", "two different durations"),
        ("job=0s", "between 1s and"),
        ("job=9999y", "between 1s and"),
    ] {
        let output = serve(folder.path(), &[entry])
            .arg("--check-config")
            .output()
            .expect("the process runs");
        assert!(!output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains(problem), "{output:?}");
    }
}

/// This is no error, because a key can contain `=`.
#[test]
fn a_time_in_the_list_of_keys_gets_a_warning() {
    let folder = tempfile::tempdir().expect("a directory");
    write_settings(folder.path(), &[]);
    let mut command = serve_command(&["--config=settings.toml", "--check-config"]);
    command.current_dir(folder.path());

    let output = command.output().expect("the process runs");
    assert!(output.status.success(), "{output:?}");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("window=5m") && log.contains("overdue-after"), "{log}");
}
