//! Goal: if the primary of PostgreSQL fails and its replica is promoted, the servers continue there with all locks.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind, PASSWORD};

const RECOVERY_MAX: Duration = Duration::from_secs(5);

fn check(fail: impl Fn(&mut Database)) {
    let mut primary = Database::start(DatabaseKind::Postgres, None);
    let replica = primary.start_postgres_replica();
    let store = format!(
        "postgres://postgres:{PASSWORD}@127.0.0.1:{},127.0.0.1:{}/postgres",
        primary.port, replica.port
    );
    let [first, second] = [(); 2].map(|()| ServerProcess::start_with(&store, "127.0.0.1:0"));
    let endpoints = format!("{},{}", first.endpoint, second.endpoint);
    let run = |arguments: &[&str]| {
        let mut command = second.command(arguments);
        command
            .env("TICKETLOCK_ENDPOINT", &endpoints)
            .output()
            .expect("it runs")
    };
    let held = run(&["lock", "held", "--detach", "--ttl", "10m", "--wait", "30s"]);
    let token = String::from_utf8(held.stdout).expect("a token");

    fail(&mut primary);
    replica.psql("select pg_promote()");
    let promoted = Instant::now();
    // A request whose entry goes to the old primary can end with an unknown result.
    run(&["lock", "interrupted", "--detach", "--wait", "30s"]);
    let probe = run(&["lock", "probe", "--detach", "--wait", "30s"]);
    let took = promoted.elapsed();
    eprintln!("served again after {took:?}");
    assert!(probe.status.success() && took < RECOVERY_MAX, "{took:?}: {probe:?}");
    assert_eq!(exit_code(&run(&["lock", "held", "--no-wait", "true"])), 75);

    // The other server has found the new primary, too.
    drop(first);
    assert_eq!(exit_code(&run(&["lock", "later", "--detach", "--wait", "30s"])), 0);
    assert_eq!(exit_code(&run(&["unlock", "held", "--token", token.trim()])), 0);
}

#[test]
fn postgres_crashes() {
    check(Database::kill);
}

#[test]
fn postgres_goes_silent() {
    check(|primary| primary.signal(Signal::STOP));
}

#[test]
fn postgres_becomes_read_only() {
    check(|primary| primary.set_in_postgres("default_transaction_read_only", "on"));
}
