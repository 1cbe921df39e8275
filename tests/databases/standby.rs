//! Goal: two servers share a PostgreSQL database or an etcd cluster. If the active one is killed, paused or stopped, the other one takes over
//! with all locks and queue positions. `tests/stores/journal.rs` checks the exact times, with a simulated clock.
//!
//! `TICKETLOCK_TAKEOVERS` sets the number of kills and pauses.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind, PASSWORD};
use test_support::ports::free_port;
use test_support::programs::serve_command;
use test_support::proxy::{Link, start_proxy};
use test_support::wait::{wait_until, wait_until_async};
use ticketlock::internals::store::journal::JournalDriver as _;
use ticketlock::internals::store::postgres::PostgresDriver;
use ticketlock_client::{Client, Outcome, Unlocked};
use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_client::AdminServiceClient;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::{Channel, Endpoint};
use tonic_types::StatusExt as _;

/// The standby server must accept requests within this time after a failure, including the start of a command on a busy machine.
const TAKE_OVER_MAX: Duration = Duration::from_secs(10);
/// The same after a shutdown. This is less than the time for which a server may wait for its clients.
const SHUTDOWN_MAX: Duration = Duration::from_secs(6);

/// Two servers with the same store.
struct ServerPair {
    store: String,
    servers: [ServerProcess; 2],
}

impl ServerPair {
    fn start(database: &Database) -> Self {
        Self::start_at(database.kind, database.port)
    }

    fn start_at(kind: DatabaseKind, port: u16) -> Self {
        let store = match kind {
            DatabaseKind::Etcd => format!("etcd://127.0.0.1:{port}"),
            _ => format!("postgres://postgres:{PASSWORD}@127.0.0.1:{port}/postgres"),
        };
        let start = || ServerProcess::start_with(&store, "127.0.0.1:0");
        let servers = [start(), start()];
        Self { store, servers }
    }

    fn endpoints(&self) -> String {
        let [first, second] = &self.servers;
        format!("{},{}", first.endpoint, second.endpoint)
    }

    /// Runs a command that uses both servers.
    fn run(&self, args: &[&str]) -> Output {
        let [server, _] = &self.servers;
        let mut command = server.command(args);
        command.env("TICKETLOCK_ENDPOINT", self.endpoints());
        command.output().expect("the process runs")
    }

    /// Returns the index of the active server.
    fn active(&self) -> usize {
        let health = self.run(&["health", "-o", "json"]);
        let health: serde_json::Value = serde_json::from_slice(&health.stdout).expect("JSON");
        let url = health
            .get("server")
            .and_then(|it| it.as_str())
            .expect("a URL")
            .to_owned();
        let active = self.servers.iter().position(|it| it.endpoint == url);
        active.expect("one of the two servers")
    }

    fn server(&self, index: usize) -> &ServerProcess {
        self.servers.get(index).expect("two servers")
    }

    fn endpoint(&self, index: usize) -> String {
        self.server(index).endpoint.clone()
    }

    fn pid(&self, index: usize) -> Pid {
        Pid::from_child(&self.server(index).child)
    }

    /// Waits until the servers accept a request for a lock, and returns the time that this took.
    fn wait_until_served(&self) -> Duration {
        let started = Instant::now();
        let output = self.run(&["lock", "probe", "--wait", "60s", "--", "true"]);
        assert!(output.status.success(), "{output:?}");
        started.elapsed()
    }

    /// Starts `ticketlock verify`, which fails if a guarantee is violated.
    fn start_load(&self, ttl: &str) -> Child {
        let [first, second] = &self.servers;
        let mut verify = first.command(&["verify", "--against", &first.endpoint, "--against", &second.endpoint]);
        // The tests run at the same time, so none of them may use the whole machine.
        verify.args(["--for", "1h", "--ttl", ttl, "--rate", "200", "-o", "json"]);
        verify.stdout(Stdio::piped()).stderr(Stdio::piped());
        verify.spawn().expect("it starts")
    }

    /// Starts the server again with the same address.
    fn restart(&mut self, index: usize) {
        let server = self.servers.get_mut(index).expect("two servers");
        server.child.wait().expect("the process ends");
        let listen = server.endpoint.trim_start_matches("http://").to_owned();
        *server = ServerProcess::start_with(&self.store, &listen);
    }
}

/// Ends the load. Fails if it has observed a violated guarantee.
fn finish_load(verify: Child) {
    kill_process(Pid::from_child(&verify), Signal::TERM).expect("the process runs");
    let output = verify.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
}

/// Under load, the active server is killed and paused several times. The load must not observe a violated guarantee, and
/// a cold start afterwards must find the manual hold from before each takeover.
fn check_take_overs(kind: DatabaseKind) {
    let database = Database::start(kind, None);
    let mut pair = ServerPair::start(&database);
    let count: u32 = std::env::var("TICKETLOCK_TAKEOVERS").map_or(1, |it| it.parse().expect("a number"));
    pair.wait_until_served();
    let verify = pair.start_load("4s");
    let mut longest = Duration::ZERO;
    pair.server(pair.active()).wait_for_grants(100);
    for number in 0..count * 2 {
        let active = pair.active();
        let hold = pair.run(&["hold", &format!("kept/{number}"), "--for", "1h", "--reason", "test"]);
        assert!(hold.status.success(), "{hold:?}");
        let is_killed = number % 2 == 0;
        let signal = if is_killed { Signal::KILL } else { Signal::STOP };
        kill_process(pair.pid(active), signal).expect("the process runs");
        let took = pair.wait_until_served();
        eprintln!("{signal:?}: served again after {took:?}");
        longest = longest.max(took);
        if is_killed {
            pair.restart(active);
        } else {
            assert_ne!(pair.active(), active);
            kill_process(pair.pid(active), Signal::CONT).expect("the process runs");
        }
    }
    finish_load(verify);
    assert!(longest < TAKE_OVER_MAX, "{longest:?}");

    for index in [0, 1] {
        kill_process(pair.pid(index), Signal::KILL).expect("the process runs");
    }
    pair.restart(0);
    pair.wait_until_served();
    for number in 0..count * 2 {
        let output = pair.run(&["lock", &format!("kept/{number}"), "--no-wait", "true"]);
        let names_hold = String::from_utf8_lossy(&output.stderr).contains("by hand");
        assert!(output.status.code() == Some(75) && names_hold, "{output:?}");
    }
}

#[test]
fn a_standby_takes_over_with_all_locks() {
    check_take_overs(DatabaseKind::Postgres);
}

#[test]
fn a_standby_takes_over_with_all_locks_in_etcd() {
    check_take_overs(DatabaseKind::Etcd);
}

/// A failure of a database, or of its network.
#[derive(Clone, Copy, Debug)]
enum DatabaseFault {
    Killed,
    Paused,
    Network(Link),
}

/// Waits until a server refuses requests.
async fn wait_until_inactive(endpoint: &str) {
    let mut client = connect(endpoint).await;
    let request = v1::GetLockRequest {
        key: "k".into(),
        ..Default::default()
    };
    let is_inactive = async || client.get_lock(request.clone()).await.is_err();
    wait_until_async("the server refuses requests", is_inactive).await;
}

async fn connect(endpoint: &str) -> LockServiceClient<Channel> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL");
    LockServiceClient::new(endpoint.connect().await.expect("connected"))
}

/// Under load, the database or its network fails until no server is active. Nothing acknowledged is lost.
fn check_failed_database(kind: DatabaseKind) {
    let mut database = Database::start(kind, None);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (proxy, link) = runtime.block_on(start_proxy(([127, 0, 0, 1], database.port).into()));
    let pair = ServerPair::start_at(kind, proxy.port());
    pair.wait_until_served();
    let verify = pair.start_load("2s");
    for _ in 0..10 {
        // Connections that are lost during a request do not interrupt the service.
        pair.server(pair.active()).wait_for_grants(100);
        link.send_replace(Link::Reset);
        link.send_replace(Link::Open);
    }
    let cuts = [Link::NoRequests, Link::NoResponses, Link::Slow].map(DatabaseFault::Network);
    for fault in [DatabaseFault::Killed, DatabaseFault::Paused].into_iter().chain(cuts) {
        let active = pair.endpoint(pair.active());
        match fault {
            DatabaseFault::Killed => database.kill(),
            DatabaseFault::Paused => database.signal(Signal::STOP),
            DatabaseFault::Network(state) => drop(link.send_replace(state)),
        }
        runtime.block_on(wait_until_inactive(&active));
        match fault {
            DatabaseFault::Killed => database.restart(),
            DatabaseFault::Paused => database.signal(Signal::CONT),
            DatabaseFault::Network(_) => drop(link.send_replace(Link::Open)),
        }
        let took = pair.wait_until_served();
        eprintln!("{kind:?}, {fault:?}: served again after {took:?}");
    }
    finish_load(verify);
}

#[test]
fn postgres_can_fail() {
    check_failed_database(DatabaseKind::Postgres);
}

#[test]
fn etcd_can_fail() {
    check_failed_database(DatabaseKind::Etcd);
}

/// Only the active server can back up the store.
async fn check_refused_backup(standby: &mut LockServiceClient<Channel>) {
    let info = standby.get_server_info(v1::GetServerInfoRequest {}).await;
    let socket = format!("unix:{}", info.expect("answered").into_inner().admin_socket);
    let socket = Endpoint::from_shared(socket).expect("a path").connect().await;
    let mut operator = AdminServiceClient::new(socket.expect("connected"));
    let refused = operator.backup(v1::BackupRequest {}).await.expect_err("a standby");
    assert_eq!(refused.get_details_error_info().expect("details").reason, "NOT_ACTIVE");
}

/// A clean shutdown hands over without the usual waiting time, and a standby names the active server.
#[tokio::test]
async fn a_shutdown_hands_over_at_once() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let mut pair = ServerPair::start(&database);
    pair.wait_until_served();
    let (active, standby) = (pair.active(), 1 - pair.active());
    let mut client = connect(&pair.endpoint(standby)).await;
    let request = v1::TryLockRequest {
        key: "k".into(),
        owner: "me".into(),
        ..Default::default()
    };
    let status = client.try_lock(request).await.expect_err("a standby");
    let info = status.get_details_error_info().expect("details");
    assert_eq!(info.reason, "NOT_ACTIVE");
    assert_eq!(info.metadata.get("active_server"), Some(&pair.endpoint(active)));

    // The standby closes the connection after a refusal.
    check_refused_backup(&mut connect(&pair.endpoint(standby)).await).await;

    // Draining the standby stops the standby.
    let drain = pair.server(standby).run(&["drain"]);
    assert!(drain.status.success(), "{drain:?}");
    assert_eq!(pair.active(), active);
    pair.restart(standby);

    // Neither does it have anything to warn about when it is stopped.
    let mut third = serve_command(&["--store", &pair.store, "--log", "warn"]);
    let third = third.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut third = third.spawn().expect("it starts");
    let listening = BufReader::new(third.stdout.take().expect("piped")).lines().next();
    listening.expect("a line").expect("text");
    kill_process(Pid::from_child(&third), Signal::TERM).expect("the process runs");
    let third = third.wait_with_output().expect("it ends");
    assert!(third.status.success() && third.stderr.is_empty(), "{third:?}");

    std::thread::scope(|scope| {
        // No command fails if it starts at that moment.
        for key in ["a", "b", "c"] {
            let pair = &pair;
            scope.spawn(move || {
                for _ in 0..20 {
                    let output = pair.run(&["lock", key, "--", "true"]);
                    assert!(output.status.success(), "{output:?}");
                }
            });
        }
        kill_process(pair.pid(active), Signal::TERM).expect("the process runs");
        let took = pair.wait_until_served();
        eprintln!("served again after {took:?}");
        assert!(took < SHUTDOWN_MAX, "{took:?}");
    });
    check_shutdown_is_recorded(pair, standby).await;
}

/// Stops the only active server, and checks that its last entry tells a standby not to wait. The measured time cannot show that,
/// because a busy machine can cause a longer delay than the wait.
async fn check_shutdown_is_recorded(mut pair: ServerPair, active: usize) {
    kill_process(pair.pid(active), Signal::TERM).expect("the process runs");
    for server in &mut pair.servers {
        server.child.wait().expect("the process ends");
    }
    let driver = PostgresDriver::new(&pair.store).expect("a valid URL");
    assert!(driver.newest().await.expect("the database responds").is_shutdown);
}

/// A server that hangs closes no connections. Its clients still continue with the standby before their leases end, and keep their places.
#[tokio::test(flavor = "multi_thread")]
async fn clients_leave_a_server_that_hangs() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let pair = ServerPair::start(&database);
    pair.wait_until_served();
    let endpoints = [0, 1].map(|index| pair.endpoint(index));
    let client = Client::builder()
        .endpoints(endpoints)
        .connect()
        .await
        .expect("connected");
    let renewed = client.lock("renewed").ttl(Duration::from_secs(20)).await.expect("free");
    let held = client.lock("k").await.expect("free");
    let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
    let mut waiting = Vec::new();
    for _ in 0..2 {
        let queued = queued.clone();
        let request = client
            .lock("k")
            .on_queued(move |_| queued.send(()).expect("the test waits"));
        waiting.push(tokio::spawn(request.into_future()));
        is_queued.recv().await.expect("queued");
    }
    kill_process(pair.pid(pair.active()), Signal::STOP).expect("the process runs");
    assert_eq!(
        held.unlock(Outcome::default()).await.expect("answered"),
        Unlocked::Unlocked
    );
    for request in waiting {
        let next = request
            .await
            .expect("no panic")
            .expect("granted in the order of the queue");
        assert!(renewed.is_held());
        next.unlock(Outcome::default()).await.expect("answered");
    }
    // The lease is renewed on the new server.
    let mut left = renewed.valid_for();
    let is_renewed = async || {
        let previous = left;
        left = renewed.valid_for();
        assert!(!left.is_zero(), "lost");
        left > previous
    };
    wait_until_async("the lease is renewed", is_renewed).await;
}

/// A server closes its connections when it becomes a standby, and after each refusal, so that a load balancer chooses again. That is no
/// disconnect of a client: a lock with the policy RELEASE stays.
#[test]
fn a_standby_closes_its_connections() {
    let database = Database::start(DatabaseKind::Etcd, None);
    let pair = ServerPair::start(&database);
    pair.wait_until_served();
    let old = pair.active();
    let send = |request: &[u8]| {
        let stream = std::net::TcpStream::connect(pair.endpoint(old).trim_start_matches("http://"));
        let mut stream = stream.expect("connected");
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("set");
        stream.write_all(request).expect("sent");
        stream.peek(&mut [0]).expect("answered");
        stream
    };
    // The preface of HTTP/2, and an empty SETTINGS frame.
    let mut idle = send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    let holder = send(b"POST /v1/lock?key=k&owner=o HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n");
    kill_process(pair.pid(old), Signal::STOP).expect("the process runs");
    pair.wait_until_served();
    kill_process(pair.pid(old), Signal::CONT).expect("the process runs");
    assert!(std::io::read_to_string(holder).expect("closed").contains("NOT_ACTIVE"));
    // A GOAWAY frame that allows all open streams to continue.
    let mut received = Vec::new();
    while !received.ends_with(b"\x07\0\0\0\0\0\x7f\xff\xff\xff") {
        let mut byte = [0];
        idle.read_exact(&mut byte).expect("GOAWAY");
        received.extend(byte);
    }
    let refused =
        std::io::read_to_string(send(b"GET /v1/locks/k HTTP/1.1\r\nHost: localhost\r\n\r\n")).expect("closed");
    assert!(refused.contains("connection: close"), "{refused}");
    assert_eq!(pair.run(&["lock", "k", "--no-wait", "true"]).status.code(), Some(75));
}

/// Both servers have the same name. If the active one hangs, a holder continues at the other address, and so does a new client.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_address_of_a_name_is_tried() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let (store, port) = (database.postgres_url(), free_port());
    let start = |address: &str| {
        let mut command = serve_command(&["--store", &store, "--listen", &format!("{address}:{port}")]);
        // So a standby cannot send the clients to an address.
        ServerProcess::spawn(command.args(["--advertise", &format!("http://locks.test:{port}"), "--log", "error"]))
    };
    let active = start("127.0.0.2");
    let connect = || {
        let builder = Client::builder().endpoint(format!("http://locks.test:{port}"));
        let builder = builder.resolve(|_| Box::pin(async { vec![[127, 0, 0, 2].into(), [127, 0, 0, 3].into()] }));
        builder.retry_for(Duration::from_secs(60)).connect()
    };
    let client = connect().await.expect("connected");
    let guard = client.lock("k").await.expect("granted");
    let _standby = start("127.0.0.3");
    kill_process(Pid::from_child(&active.child), Signal::STOP).expect("the process runs");
    let holders = connect()
        .await
        .expect("connected")
        .holders("k")
        .await
        .expect("answered");
    assert_eq!(holders.first().map(|it| it.fencing_token), Some(guard.fencing_token()));
    assert_eq!(
        guard.unlock(Outcome::default()).await.expect("answered"),
        Unlocked::Unlocked
    );
}

/// Goal: `health` tells the role of each named address, and only the active server decides its exit status.
#[test]
fn health_shows_the_role_of_each_address() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let pair = ServerPair::start(&database);
    let wait_for_line = |args: &[&str], role: &str, index: usize| {
        let line = format!("\n{role} {} ", pair.endpoint(index));
        wait_until(&line, || {
            let output = pair.run(args);
            let text = String::from_utf8_lossy(&output.stdout);
            output.status.success() && text.starts_with("SERVING ") && text.contains(&line)
        });
    };
    pair.wait_until_served();
    let standby = 1 - pair.active();
    wait_for_line(&["health"], "STANDBY", standby);
    wait_for_line(&["health", "--endpoint", &pair.endpoint(standby)], "STANDBY", standby);

    kill_process(pair.pid(standby), Signal::KILL).expect("the process runs");
    wait_for_line(&["health"], "UNREACHABLE", standby);
}
