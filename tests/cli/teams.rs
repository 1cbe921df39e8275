//! Goal: each team on a shared server has its own metrics and its own limit, and adding one needs no restart.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::programs::serve_command;
use test_support::wait::wait_until;
use ticketlock::internals::access::hash;

use crate::jobs::{check, metric, metrics_page};

const MONITOR: &str = "monitor-access-prefixes = true\n";

/// A server on which each team may use one prefix, which is also its access token after `secret-`.
struct SharedServer {
    process: ServerProcess,
    folder: TempDir,
}

impl SharedServer {
    fn start(settings: &str, prefixes: &[&str]) -> Self {
        let folder = TempDir::new().expect("a folder");
        write_files(&folder, settings, prefixes);
        let process = serve(&folder);
        Self { process, folder }
    }

    fn reload(&self, settings: &str, prefixes: &[&str]) {
        let log = || fs::read_to_string(self.folder.path().join("log")).expect("a log");
        let earlier = log().matches("configuration reloaded").count();
        write_files(&self.folder, settings, prefixes);
        kill_process(Pid::from_child(&self.process.child), Signal::HUP).expect("the process runs");
        wait_until("the reload", || {
            log().matches("configuration reloaded").count() > earlier
        });
        assert!(!log().contains("require a restart"), "{}", log());
    }

    /// Runs a command as the team with this prefix. Returns its messages.
    #[track_caller]
    fn run(&self, prefix: &str, line: &str, status: i32) -> String {
        let mut command = self.process.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("TICKETLOCK_TOKEN", format!("secret-{prefix}")).output();
        let output = output.expect("it runs");
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        String::from_utf8(output.stderr).expect("text")
    }

    fn metric(&self, name: &str, prefix: &str) -> f64 {
        metric(&self.process, &format!("ticketlock_prefix_{name}{{prefix={prefix:?}}}"))
    }

    fn shows(&self, prefix: &str) -> bool {
        metrics_page(&self.process).contains(&format!("prefix={prefix:?}"))
    }
}

fn write_files(folder: &TempDir, settings: &str, prefixes: &[&str]) {
    let mut access = String::new();
    for prefix in prefixes {
        let identity = format!("identity = 'team-{}'", prefix.replace('/', "-"));
        access += &format!(
            "[[token]]\n{identity}\nsha256 = '{}'\n",
            hash(&format!("secret-{prefix}"))
        );
        access += &format!("[[rule]]\n{identity}\nprefix = '{prefix}'\nallow = ['acquire', 'inspect']\n");
    }
    fs::write(folder.path().join("access.toml"), access).expect("written");
    let settings = format!("access = 'access.toml'\n{settings}");
    fs::write(folder.path().join("ticketlock.toml"), settings).expect("written");
}

fn serve(folder: &TempDir) -> ServerProcess {
    let mut serve = serve_command(&["--config=ticketlock.toml", "--store=file:store"]);
    serve.stderr(fs::File::create(folder.path().join("log")).expect("created"));
    ServerProcess::spawn(serve.current_dir(folder))
}

#[test]
fn monitored_prefixes_follow_the_settings_and_the_access_rules() {
    let server = SharedServer::start("", &["ads/", "ml/"]);
    assert!(!server.shows("ads/"));
    server.reload("monitored-prefixes = ['ads/']", &["ads/", "ml/"]);
    server.run("ads/", "lock ads/a true", 0);
    assert!(!server.shows("ml/"));

    server.reload(MONITOR, &["ads/", "ml/"]);
    server.run("ml/", "lock ml/a true", 0);
    for prefix in ["ads/", "ml/"] {
        assert_eq!(server.metric("grants_total", prefix), 1.0);
        assert_eq!(server.metric("hold_seconds_count", prefix), 1.0);
    }

    write_files(&server.folder, MONITOR, &["ads/", "search/"]);
    wait_until("the teams change without a reload", || {
        server.shows("search/") && !server.shows("ml/")
    });
    assert_eq!(server.metric("grants_total", "ads/"), 1.0);
    server.reload("", &["ads/", "search/"]);
    assert!(!server.shows("ads/"));
}

#[test]
fn prefixes_that_cannot_be_monitored_count_as_other() {
    let numbered = Vec::from_iter((0..100).rev().map(|team| format!("team{team}/")));
    let mut prefixes = vec!["", "other"];
    prefixes.extend(numbered.iter().map(String::as_str));
    let server = SharedServer::start(&format!("{MONITOR}monitored-prefixes = ['first/']"), &prefixes);

    for key in ["first/a", "team1/a", "team0/a", "other", "a"] {
        server.run("", &format!("lock {key} true"), 0);
    }
    assert_eq!(server.metric("grants_total", "first/"), 1.0);
    assert_eq!(server.metric("grants_total", "team1/"), 1.0);
    assert_eq!(server.metric("grants_total", "other"), 3.0);
    assert!(!server.shows("") && !server.shows("team0/"));
}

#[test]
fn failed_jobs_and_lost_locks_count_for_their_team() {
    let teams = ["ads/", "ml/"];
    let mut server = SharedServer::start(MONITOR, &teams);
    server.run("ads/", "lock ads/leader false", 1);
    server.reload(&format!("{MONITOR}permanent-prefixes = ['ads/leader']"), &teams);
    server.run("ads/", "lock ads/leader false", 1);
    server.run("ads/", "lock ads/report false", 1);
    assert_eq!(server.metric("failed_runs_total", "ads/"), 2.0);
    assert_eq!(server.metric("failed_runs_total", "ml/"), 0.0);

    server.run("ml/", "lock ml/a --detach --ttl 5m", 0);
    check(&server.process, "revoke ml/a --within 1s --reason test", 0);
    let losses = |prefix: &str| {
        let series = format!("ticketlock_prefix_losses_total{{prefix={prefix:?},reason=\"revoked\"}}");
        metric(&server.process, &series)
    };
    wait_until("the lock is revoked", || losses("ml/") == 1.0);
    assert_eq!(losses("ads/"), 0.0);

    let failed_at = server.metric("last_failed_run_timestamp_seconds", "ads/");
    assert!(failed_at > 0.0);
    drop(server.process);
    server.process = serve(&server.folder);
    assert_eq!(server.metric("last_failed_run_timestamp_seconds", "ads/"), failed_at);
    assert_eq!(server.metric("last_failed_run_timestamp_seconds", "other"), 0.0);
}

#[test]
fn leaked_locks_only_block_their_own_team() {
    let server = SharedServer::start("tickets-per-address-max = 2", &["ads/", "ml/"]);
    for team in ["ads/", "ml/"] {
        for key in ["a", "b"] {
            server.run(team, &format!("lock {team}{key} --no-wait --detach --ttl 5m"), 0);
        }
        let refusal = server.run(team, &format!("lock {team}c --no-wait true"), 75);
        assert!(refusal.contains("TOO_MANY_LOCKS"), "{refusal}");
    }
}
