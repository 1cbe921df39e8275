//! Goal: a store appears in a database only through a deliberate step, and in a shared etcd only with a choice of who
//! compacts it.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind, program};
use test_support::ports::free_port;
use test_support::programs::{serve_command, ticketlock_command};
use test_support::wait::wait_until;

const SERVE: [&str; 2] = ["--config=ticketlock.toml", "--log=warn"];
const CREATE: [&str; 2] = ["create-store", "--config=ticketlock.toml"];
const SHARED: &str = "this etcd has keys of another application";

/// A directory with a configuration file.
struct Host(TempDir);

impl Host {
    fn new(store: &str) -> Self {
        let host = Self(TempDir::new().expect("a directory"));
        fs::write(host.0.path().join("ticketlock.toml"), format!("store = '{store}'")).expect("written");
        host
    }

    #[track_caller]
    fn check(&self, command: &mut Command, status: i32, expected: &str) {
        let output = command.current_dir(&self.0).output().expect("it runs");
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(text.contains(expected), "{text}");
    }

    fn check_grants(&self) {
        let server = ServerProcess::spawn(serve_command(&SERVE).current_dir(&self.0));
        wait_until("the server is active", || server.run(&["health"]).status.success());
    }
}

fn url_of(kind: DatabaseKind, database: &Database) -> String {
    match kind {
        DatabaseKind::Etcd => format!("etcd://127.0.0.1:{}", database.port),
        _ => database.postgres_url(),
    }
}

fn with(url: &str, parameters: &str) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}{parameters}")
}

fn check_creation(kind: DatabaseKind) {
    let database = Database::start(kind, None);
    let url = url_of(kind, &database);
    for store in [url.clone(), with(&url, "partition=orders")] {
        let host = Host::new(&store);
        host.check(&mut serve_command(&SERVE), 78, "does not exist");
        host.check(serve_command(&SERVE).arg("--check-config"), 0, "does not exist");
        host.check(ticketlock_command().args(CREATE), 0, "created the empty store");
        host.check(ticketlock_command().args(CREATE), 1, "already exists");
        host.check_grants();
    }
    Host::new(&with(&url, "partition=default")).check_grants();

    let host = Host::new(&with(&url, "prefix=other_"));
    let init = ["init", "--dir=.", "localhost"];
    host.check(ticketlock_command().args(init), 0, "created the empty store");
    host.check(ticketlock_command().args(CREATE), 1, "already exists");
}

#[test]
fn a_configured_server_creates_no_store_in_postgres() {
    check_creation(DatabaseKind::Postgres);
}

#[test]
fn a_configured_server_creates_no_store_in_etcd() {
    check_creation(DatabaseKind::Etcd);
}

#[test]
fn an_unreachable_database_is_only_a_warning_before_the_start() {
    let host = Host::new(&format!("postgres://ann:secret@127.0.0.1:{}/locks", free_port()));
    host.check(serve_command(&SERVE).arg("--check-config"), 0, "cannot check whether");
    let init = ["init", "--dir=.", "localhost"];
    host.check(ticketlock_command().args(init), 0, "ticketlock create-store --config");
}

#[test]
fn a_shared_etcd_needs_a_choice() {
    let database = Database::start(DatabaseKind::Etcd, None);
    let url = url_of(DatabaseKind::Etcd, &database);
    let control = |arguments: &[&str]| {
        let mut command = program("bin/etcdctl");
        command.args(["--endpoints", &format!("127.0.0.1:{}", database.port)]);
        assert!(command.args(arguments).output().expect("it runs").status.success());
    };
    let existing = Host::new(&url);
    existing.check(ticketlock_command().args(CREATE), 0, "created");

    // Keys before, among and after the store's keys, and some that resemble them.
    let new_store = with(&url, "prefix=new/");
    let host = Host::new(&new_store);
    for key in [
        "/registry/pods",
        "ticketlock/mine",
        "web/entries/1",
        "web/servers/a",
        "web/newest",
    ] {
        control(&["put", key, "value"]);
        host.check(ticketlock_command().args(CREATE), 1, key);
        control(&["del", key]);
    }

    control(&["put", "other", "value"]);
    host.check(&mut serve_command(&["--store", &new_store]), 78, SHARED);
    existing.check_grants();
    for choice in ["on", "off"] {
        let chosen = Host::new(&with(&url, &format!("prefix={choice}/&compact={choice}")));
        chosen.check(ticketlock_command().args(CREATE), 0, "created");
        chosen.check_grants();
    }
}
