//! Goal: `ticketlock drain` reports whether another server took over, and never a takeover that did not happen.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind};
use test_support::programs::serve_command;
use test_support::wait::wait_until;

const NO_TAKEOVER: &str = "no other server took over";

pub fn start(store: &str) -> ServerProcess {
    ServerProcess::start_with(store, "127.0.0.1:0")
}

fn wait_until_served(server: &ServerProcess) {
    let output = server.run(&["lock", "probe", "--wait", "60s", "--", "true"]);
    assert!(output.status.success(), "{output:?}");
}

pub fn start_active(store: &str) -> ServerProcess {
    let server = start(store);
    wait_until_served(&server);
    server
}

pub fn wait_for_standby(active: &ServerProcess) {
    wait_until("a standby is ready", || {
        String::from_utf8_lossy(&active.run(&["health"]).stdout).contains("\nSTANDBY ")
    });
}

fn json_of(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).expect("JSON")
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn check_switchover(store: &str) {
    let first = start_active(store);
    let second = start(store);
    wait_for_standby(&first);
    let output = first.run(&["drain", "--switchover", "-o", "json"]);
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let expected = json!({ "locks_kept": true, "taken_over": true, "active_server": second.endpoint });
    assert_eq!(json_of(&output), expected);

    let third = start(store);
    let output = second.run(&["drain"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        text.ends_with(&format!("\n{} took over\n", third.endpoint)),
        "{output:?}"
    );

    let output = third.run(&["drain", "-o", "json"]);
    assert!(stderr_of(&output).contains(NO_TAKEOVER), "{output:?}");
    let expected = json!({ "locks_kept": true, "taken_over": false, "active_server": null });
    assert_eq!(json_of(&output), expected);
}

#[test]
fn a_switchover_succeeds_only_if_another_server_takes_over() {
    let database = Database::start(DatabaseKind::Postgres, None);
    check_switchover(&database.postgres_url());
}

#[test]
fn a_switchover_succeeds_only_if_another_server_takes_over_in_etcd() {
    let database = Database::start(DatabaseKind::Etcd, None);
    check_switchover(&format!("etcd://127.0.0.1:{}", database.port));
}

/// A service manager restarts the drained server as soon as it has exited. That is not another server.
#[test]
fn a_drain_beside_a_hung_standby_succeeds_with_a_warning() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let mut active = start_active(&store);
    let standby = start(&store);
    kill_process(Pid::from_child(&standby.child), Signal::STOP).expect("the process runs");

    let mut drain = active.command(&["drain"]);
    let drain = drain.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    active.child.wait().expect("the process ends");
    let _restarted = ServerProcess::start_with(&store, active.endpoint.trim_start_matches("http://"));

    let output = drain.expect("it starts").wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(output.stdout, b"stopped; locks and queues are persisted in the store\n");
    assert!(stderr_of(&output).contains(NO_TAKEOVER), "{output:?}");
}

#[test]
fn servers_behind_one_advertised_address_are_told_apart() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let options = ["--store", &store, "--advertise", "http://localhost:1", "--log", "error"];
    let active = ServerProcess::spawn(&mut serve_command(&options));
    wait_until_served(&active);
    let _standby = ServerProcess::spawn(&mut serve_command(&options));
    wait_for_standby(&active);
    let output = active.run(&["drain", "--switchover"]);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_switchover_leaves_a_server_running_that_nobody_can_take_over_from() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let _active = start_active(&database.postgres_url());
    let folder = tempfile::TempDir::new().expect("a folder");
    let servers = [
        (start(&database.postgres_url()), "is a standby"),
        (start(&format!("file:{}", folder.path().display())), "the file store"),
    ];
    for (server, reason) in servers {
        let output = server.run(&["drain", "--switchover"]);
        assert_eq!(exit_code(&output), 64, "{output:?}");
        assert!(stderr_of(&output).contains(reason), "{output:?}");

        let output = server.run(&["drain", "-o", "json"]);
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        let expected = json!({ "locks_kept": true, "taken_over": null, "active_server": null });
        assert_eq!(json_of(&output), expected);
    }
}

/// A drain that had waited to the end would report that no server took over.
#[test]
fn sigterm_ends_the_wait_for_a_takeover() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let active = start_active(&database.postgres_url());
    let mut drain = active.command(&["drain", "--switchover"]);
    let drain = drain.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let address = active.endpoint.trim_start_matches("http://");
    wait_until("the server stops listening", || {
        std::net::TcpStream::connect(address).is_err()
    });
    kill_process(Pid::from_child(&active.child), Signal::TERM).expect("the process runs");

    let output = drain.expect("it starts").wait_with_output().expect("it ends");
    assert_eq!(exit_code(&output), 69, "{output:?}");
    assert!(stderr_of(&output).contains("did not report whether"), "{output:?}");
}
