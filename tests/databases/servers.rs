//! Goal: operators can see every server of a store and whether it is ready, and `drain --switchover` relies on that.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind};
use test_support::ports::free_port;
use test_support::programs::serve_command;
use test_support::slow_link::SlowLink;
use test_support::wait::wait_until;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::Endpoint;

/// The address of a proxy, which all servers advertise.
const PROXY: &str = "http://localhost:1";

struct Node {
    process: ServerProcess,
    monitoring_port: u16,
}

impl Node {
    fn start(store: &str) -> Self {
        let monitoring_port = free_port();
        let http = format!("--http=127.0.0.1:{monitoring_port}");
        let options = ["--store", store, "--advertise", PROXY, &http, "--log", "error"];
        Self {
            process: ServerProcess::spawn(&mut serve_command(&options)),
            monitoring_port,
        }
    }

    fn start_active(store: &str) -> Self {
        let node = Self::start(store);
        node.check("lock probe --wait 60s -- true", 0);
        node
    }

    /// Runs a command, and returns its standard output and error.
    #[track_caller]
    fn check(&self, command: &str, expected_code: i32) -> String {
        let output = self.process.run(&Vec::from_iter(command.split(' ')));
        assert_eq!(exit_code(&output), expected_code, "{output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Returns the `field` of each server that `health` lists besides this one.
    fn others(&self, field: &str) -> Vec<String> {
        let output = self.process.run(&["health", "-o", "json"]);
        let health: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let servers = health.get("servers").and_then(Value::as_array).into_iter().flatten();
        let values = servers.skip(1).filter_map(|server| server.get(field)?.as_str());
        values.map(str::to_owned).collect()
    }

    fn wait_for_others(&self, states: &[&str]) {
        wait_until(&format!("health lists {states:?}"), || self.others("state") == states);
    }

    /// Returns the whole response to a request on the monitoring port.
    fn get(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", self.monitoring_port)).expect("it listens");
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response
    }

    /// Returns the values of the gauge for the standbys.
    fn ready_gauges(&self) -> Vec<String> {
        let metrics = self.get("/metrics");
        let series = metrics
            .lines()
            .filter(|line| line.starts_with("ticketlock_standby_ready{"));
        series
            .filter_map(|line| Some(line.rsplit_once(' ')?.1.to_owned()))
            .collect()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.child), signal).expect("the process runs");
    }
}

fn check_life_of_a_pair(store: &str) {
    let first = Node::start_active(store);
    let second = Node::start(store);
    first.wait_for_others(&["STANDBY"]);
    let host = first.others("host").concat();
    assert!(first.check("health", 0).contains(&format!("\nSTANDBY {PROXY} ")));
    assert_eq!(
        (first.ready_gauges(), second.ready_gauges()),
        (vec!["1".to_owned()], vec![])
    );
    first.check(&format!("forget-server {host}"), 75);

    // The latest report still says that the standby is ready.
    second.signal(Signal::STOP);
    assert!(first.check("drain --switchover", 75).contains(&host));
    first.wait_for_others(&["MISSING"]);
    assert_eq!(first.ready_gauges(), ["0"]);

    second.signal(Signal::CONT);
    first.wait_for_others(&["STANDBY"]);
    first.check("drain --switchover", 0);
    wait_until("the former active server is no longer ready", || {
        second.ready_gauges() == ["0"]
    });
    assert!(second.check("drain --switchover", 75).contains("no standby is ready"));

    wait_until("it can be removed", || {
        second.process.run(&["forget-server", PROXY]).status.success()
    });
    second.wait_for_others(&[]);
    assert!(
        second
            .check("drain --switchover", 69)
            .contains("cannot tell whether a standby is ready")
    );
}

#[test]
fn servers_behind_one_proxy_know_each_other_in_postgres() {
    let database = Database::start(DatabaseKind::Postgres, None);
    check_life_of_a_pair(&database.postgres_url());
}

#[test]
fn servers_behind_one_proxy_know_each_other_in_etcd() {
    let database = Database::start(DatabaseKind::Etcd, None);
    check_life_of_a_pair(&format!("etcd://127.0.0.1:{}", database.port));
}

/// Adds about a megabyte of records.
async fn fill(endpoint: String) {
    let channel = Endpoint::from_shared(endpoint).expect("a URL").connect_lazy();
    let mut client = LockServiceClient::new(channel);
    for number in 0..500 {
        let request = v1::TryLockRequest {
            key: format!("{number:0200}"),
            owner: "ann".into(),
            ttl: Some(prost_types::Duration {
                seconds: 3_600,
                nanos: 0,
            }),
            metadata: [("padding".to_owned(), "m".repeat(900))].into(),
            ..Default::default()
        };
        client.try_lock(request).await.expect("answered");
    }
}

#[test]
fn a_loading_standby_is_not_ready() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let active = Node::start_active(&store);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(fill(active.process.endpoint.clone()));

    let link = SlowLink::start(database.port, 8_000);
    let standby = Node::start(&store.replace(&format!(":{}", database.port), &format!(":{}", link.port)));
    active.wait_for_others(&["LOADING"]);
    let both = format!(
        "health --endpoint {},{}",
        active.process.endpoint, standby.process.endpoint
    );
    let health = active.check(&both, 0);
    let states = Vec::from_iter(health.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!(states, ["SERVING", "LOADING"], "{health}");
    assert!(active.check("drain --switchover", 75).contains("is LOADING"));
    assert_eq!(active.ready_gauges(), ["0"]);
    assert!(standby.get("/healthz").ends_with("ok\n"));
    assert!(standby.get("/healthz?loaded").starts_with("HTTP/1.0 503"));

    // Without an active server, `health` fails but still shows the standby.
    active.signal(Signal::STOP);
    assert!(standby.check("health", 69).starts_with("LOADING "));

    link.remove_limit();
    active.signal(Signal::KILL);
    wait_until("it has loaded", || standby.get("/healthz?loaded").ends_with("ok\n"));

    // A pod must stay ready while its database is down.
    drop(database);
    wait_until("the standby notices", || {
        standby.get("/metrics").contains("{kind=\"cannot_take_over\"} 1")
    });
    assert!(standby.get("/healthz?loaded").ends_with("ok\n"));
}

#[test]
fn a_user_that_cannot_create_the_table_still_fails_over() {
    let database = Database::start(DatabaseKind::Postgres, None);
    drop(Node::start_active(&database.postgres_url()));
    database.psql(
        "drop table if exists journal_servers; create user app password 'secret'; \
         grant select, insert, update, delete on journal to app",
    );

    let store = format!("postgres://app:secret@127.0.0.1:{}/postgres", database.port);
    let active = Node::start_active(&store);
    let _standby = Node::start(&store);
    assert!(active.check("health", 0).contains("\nUNKNOWN standbys"));
    assert!(active.ready_gauges().is_empty());
    assert!(
        active
            .check("drain --switchover", 0)
            .contains("cannot tell whether a standby is ready")
    );
}

#[test]
fn an_anonymous_client_behind_a_proxy_learns_no_hostnames() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let access = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&access, "[[rule]]\nidentity = 'ann'\nallow = ['inspect']\n").expect("written");
    let access = format!("--access={}", access.path().display());
    let server = ServerProcess::spawn(&mut serve_command(&["--store", &database.postgres_url(), &access]));

    let lists_hosts = |header: &str| {
        let mut stream = TcpStream::connect(server.endpoint.trim_start_matches("http://")).expect("it listens");
        write!(stream, "GET /v1/info HTTP/1.0\r\nHost: localhost\r\n{header}\r\n").expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        let (_, body) = response.split_once("\r\n\r\n").expect("a body");
        let info: Value = serde_json::from_str(body).expect("JSON");
        assert!(info.pointer("/servers/0/state").is_some(), "{info}");
        info.pointer("/servers/0/host").is_some_and(|host| host != "")
    };
    assert!(lists_hosts(""));
    assert!(!lists_hosts("X-Forwarded-For: 192.0.2.1\r\n"));
}

/// Goal: the table does not keep a rotated user from being dropped.
#[test]
fn the_table_belongs_to_the_owner_of_the_journal() {
    let database = Database::start(DatabaseKind::Postgres, None);
    drop(Node::start_active(&database.postgres_url()));
    database.psql("drop table if exists journal_servers; create role team; alter table journal owner to team");

    let _server = Node::start_active(&database.postgres_url());
    let owner = "select tableowner from pg_tables where tablename = 'journal_servers'";
    wait_until("the table has its owner", || database.psql(owner).contains("team"));
}
