//! Goal: several partitions with standbys share a PostgreSQL database or an etcd cluster. No key ever has two owners, while servers are
//! killed and prefixes are moved.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::cell::Cell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind};
use test_support::ports::free_port;
use test_support::programs::ticketlock_command;
use test_support::wait::wait_until;
use ticketlock_client::{Client, Error, Outcome};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::Endpoint;

const NAMES: [&str; 3] = ["default", "orders", "eu-west"];

/// Three partitions with two servers each. Commands only know the servers of the first one.
struct Partitions {
    store: String,
    servers: Vec<[ServerProcess; 2]>,
    has_retried: Cell<bool>,
}

impl Partitions {
    /// `store` ends with `?` or `&`.
    fn start(store: String) -> Self {
        let start =
            |name| [(); 2].map(|()| ServerProcess::start_with(&format!("{store}partition={name}"), "127.0.0.1:0"));
        let servers = NAMES.into_iter().map(start).collect();
        Self {
            store,
            servers,
            has_retried: Cell::new(false),
        }
    }

    fn endpoints(&self, partition: usize) -> [String; 2] {
        self.servers[partition].each_ref().map(|it| it.endpoint.clone())
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.servers[0][0].command(&line.split(' ').collect::<Vec<_>>());
        command.env("TICKETLOCK_ENDPOINT", self.endpoints(0).join(","));
        command.env("TICKETLOCK_STORE", format!("{}partition=orders", self.store));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Allows and prints one retry per test, because a busy machine can stall the database until the active server steps down (J3).
    fn spend_retry(&self, line: &str, messages: &str) {
        assert!(
            !self.has_retried.replace(true),
            "{line:?} found no active server, and the test has used its retry: {messages}"
        );
        // Unlike `eprintln!`, this is not captured when the test passes.
        writeln!(std::io::stderr(), "RETRY: {line:?} found no active server").expect("stderr is open");
    }

    fn output(&self, line: &str) -> Output {
        loop {
            let output = self.command(line).output().expect("the process runs");
            if output.status.success() || !has_found_no_active_server(&text_of(&output)) {
                return output;
            }
            self.spend_retry(line, &text_of(&output));
        }
    }

    /// Checks the exit status of a command, and returns its output and its messages.
    fn run(&self, line: &str, status: i32) -> String {
        let output = self.output(line);
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        text_of(&output)
    }

    fn json(&self, line: &str) -> Value {
        let output = self.output(&format!("{line} -o json"));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {output:?}"))
    }

    /// Acquires a lock, checks which partition grants it, and returns its token.
    fn lock(&self, key: &str, partition: usize) -> u64 {
        let grant = self.json(&format!("lock {key} --detach --ttl 10m --wait 60s"));
        assert!(
            self.endpoints(partition).iter().any(|it| grant["server"] == *it),
            "{grant}"
        );
        grant["fencing_token"].as_u64().expect("a token")
    }

    /// Waits until one of the servers of a partition is active, and returns its health.
    fn wait_for_active(&self, partition: usize) -> Value {
        let health = format!("health -o json --endpoint {}", self.endpoints(partition).join(","));
        let printed = wait_until("the partition is served", || {
            let output = self.command(&health).output().expect("the process runs");
            output.status.success().then_some(output.stdout)
        });
        serde_json::from_slice(&printed).expect("JSON")
    }

    /// Kills the active server of a partition, starts it again, and waits until one of the two is active.
    fn kill_active(&mut self, partition: usize) {
        let active = self.wait_for_active(partition);
        let mut servers = self.servers[partition].iter_mut();
        let server = servers
            .find(|it| active["server"] == it.endpoint)
            .expect("one of the two");
        server
            .child
            .kill()
            .and_then(|()| server.child.wait())
            .expect("the process ends");
        let store = format!("{}partition={}", self.store, NAMES[partition]);
        *server = ServerProcess::start_with(&store, server.endpoint.trim_start_matches("http://"));
        self.wait_for_active(partition);
    }

    /// Starts to move a prefix, and waits until its owner refuses new locks.
    fn start_move(&self, prefix: &str, partition: usize) -> Child {
        let moving = self.command(&format!("move {prefix} {}", NAMES[partition])).spawn();
        self.wait_for_refusal(&format!("lock {prefix}new --no-wait true"));
        moving.expect("it starts")
    }

    /// Repeats a command until it is refused because its prefix is being moved.
    fn wait_for_refusal(&self, line: &str) {
        wait_until(&format!("{line:?} is refused"), || {
            let output = self.command(line).output().expect("it runs");
            text_of(&output).contains("PREFIX_MOVING")
        });
    }

    fn start_load(&self, prefix: &str) -> Load {
        let verify = self
            .command(&format!(
                "verify --prefix {prefix} --for 1h --ttl 4s --rate 100 --workers 8"
            ))
            .spawn();
        Load(verify.expect("it starts"))
    }

    /// Waits until the load was granted further locks, in the partition that owns the prefix now.
    fn wait_for_grants(&self, prefix: &str) {
        let line = format!("watch {prefix}one/ -o json");
        loop {
            let watch = self.command(&line).spawn();
            let mut watch = Load(watch.expect("it starts"));
            let lines = BufReader::new(watch.0.stdout.take().expect("piped")).lines();
            let grants = lines.map_while(Result::ok).filter(|line| line.contains("granted"));
            if grants.take(50).count() == 50 {
                return;
            }
            let messages = std::io::read_to_string(watch.0.stderr.take().expect("piped")).expect("text");
            assert!(has_found_no_active_server(&messages), "the watch has ended: {messages}");
            self.spend_retry(&line, &messages);
        }
    }
}

fn has_found_no_active_server(messages: &str) -> bool {
    messages.contains("cannot connect to any server") && messages.contains("this is a standby server")
}

/// A process that is killed if the test fails.
struct Load(Child);

impl Load {
    /// Waits for `ticketlock verify`, which fails if it has observed a violated guarantee.
    fn finish(mut self) {
        let messages = std::io::read_to_string(self.0.stderr.take().expect("piped"));
        assert!(self.0.wait().expect("it ends").success(), "{messages:?}");
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn text_of(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

fn postgres() -> (Database, String) {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url() + "?";
    (database, store)
}

fn three_etcd_nodes() -> (Vec<Database>, String) {
    let peers = ["a", "b", "c"].map(|name| (name, format!("http://127.0.0.1:{}", free_port())));
    let cluster = peers.each_ref().map(|(name, url)| format!("{name}={url}")).join(",");
    // No node is ready before there are two of them.
    let starting = peers.map(|(name, url)| {
        let options = format!(
            "--name {name} --listen-peer-urls {url} --initial-advertise-peer-urls {url} --initial-cluster {cluster}"
        );
        std::thread::spawn(move || Database::start_with(DatabaseKind::Etcd, &options.split(' ').collect::<Vec<_>>()))
    });
    let nodes = Vec::from(starting.map(|it| it.join().expect("the node starts")));
    let addresses: Vec<_> = nodes.iter().map(|it| format!("127.0.0.1:{}", it.port)).collect();
    (nodes, format!("etcd://{}?", addresses.join(",")))
}

fn check_kills_and_moves(store: String) {
    let mut partitions = Partitions::start(store);
    partitions.run("move orders/ orders", 0);
    partitions.run("move eu/ eu-west", 0);
    let loads = ["other/", "orders/", "eu/", "moved/"].map(|prefix| partitions.start_load(prefix));
    partitions.wait_for_grants("moved/");
    partitions.kill_active(1);

    // The command and the owner are killed halfway. The new active server of the owner has higher tokens than the target.
    let holder = partitions.lock("moved/k", 0);
    drop(Load(partitions.start_move("moved/", 1)));
    partitions.kill_active(0);
    let highest = partitions.lock("other/k", 0);
    assert!(
        partitions
            .run("lock moved/new --no-wait true", 75)
            .contains("PREFIX_MOVING")
    );
    partitions.run(&format!("renew moved/k --token {holder}"), 0);
    partitions.run(&format!("unlock moved/k --token {holder}"), 0);
    let next = partitions.lock("moved/k", 1);
    assert!(next > highest && highest > holder, "{holder}, {highest}, {next}");
    partitions.wait_for_grants("moved/");

    // The target is killed during a move.
    let mut moving = Load(partitions.start_move("moved/", 2));
    partitions.kill_active(2);
    partitions.run(&format!("unlock moved/k --token {next}"), 0);
    assert!(moving.0.wait().expect("it ends").success());
    assert!(partitions.lock("moved/k", 2) > next);
    partitions.wait_for_grants("moved/");

    // Nobody waits for a partition without a working server.
    let signal = |signal| {
        let pids = partitions.servers[1].iter().map(|it| Pid::from_child(&it.child));
        pids.for_each(|pid| kill_process(pid, signal).expect("the process runs"));
    };
    signal(Signal::STOP);
    partitions.run("move late/ eu-west", 0);
    ["other/", "eu/"]
        .into_iter()
        .for_each(|prefix| partitions.wait_for_grants(prefix));
    signal(Signal::CONT);
    partitions.wait_for_grants("orders/");
    for load in &loads {
        kill_process(Pid::from_child(&load.0), Signal::TERM).expect("the process runs");
    }
    loads.into_iter().for_each(Load::finish);
}

#[test]
fn kills_and_moves_in_postgres() {
    let (_database, store) = postgres();
    check_kills_and_moves(store);
}

#[test]
fn kills_and_moves_in_etcd() {
    let (_nodes, store) = three_etcd_nodes();
    check_kills_and_moves(store);
}

/// With `follow_partitions`, a client needs no new endpoints after a move, and closing it ends its locks in all partitions.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_follows_a_key() {
    let (_database, store) = postgres();
    let partitions = Partitions::start(store);
    partitions.run("move orders/ orders", 0);
    let client = Client::builder()
        .endpoints(partitions.endpoints(0))
        .follow_partitions(true);
    let client = client.connect().await.expect("connected");
    let first = client.lock("orders/eu/1").await.expect("granted");
    let token = first.fencing_token();
    first.unlock(Outcome::default()).await.expect("answered");
    partitions.run("move orders/eu/ eu-west", 0);
    let keys = ["orders/eu/1", "orders/1", "other"];
    let guards = client.lock_many(keys, |lock| lock).await.expect("granted");
    let moved = client.holders("orders/eu/1").await.expect("answered");
    assert!(moved[0].fencing_token > token, "{moved:?} after {token}");
    let refused = client.try_lock("orders/1").await.expect_err("held");
    assert_eq!(refused.reason(), "WOULD_WAIT");
    client.close(Duration::from_secs(60)).await.expect("answered");
    for (key, partition) in keys.into_iter().zip([2, 1, 0]) {
        partitions.lock(key, partition);
        assert!(matches!(client.lock(key).await, Err(Error::Closed)), "{key}");
    }
    drop(guards);
}

/// Applications get the partition and its servers with the error, and all commands go there.
#[tokio::test]
async fn commands_follow_a_key() {
    let (_database, store) = postgres();
    let partitions = Partitions::start(store);
    partitions.run("move orders/ orders", 0);
    partitions.run("move orders/eu/ eu-west", 0);
    let client = Client::builder().endpoints(partitions.endpoints(0)).connect().await;
    let Err(Error::Failed(failure)) = client.expect("connected").lock("orders/eu/1").await else {
        panic!("the key belongs to another partition");
    };
    assert_eq!(
        (&*failure.reason, &*failure.metadata["partition"]),
        ("WRONG_PARTITION", "eu-west")
    );
    assert!(
        partitions
            .endpoints(2)
            .iter()
            .all(|it| failure.message.contains(it) && failure.metadata["endpoints"].contains(it))
    );

    let token = partitions.lock("orders/1", 1);
    for line in [
        "show orders/1",
        "why orders/1",
        "ls orders/",
        "renew orders/1 --token TOKEN",
    ] {
        let shown = partitions.run(&line.replace("TOKEN", &token.to_string()), 0);
        assert!(
            shown.contains("orders/1") || shown.contains(&token.to_string()),
            "{line}: {shown}"
        );
    }
    let renew = |key: &str| v1::RenewItem {
        key: key.to_owned(),
        fencing_token: token,
        ttl: None,
        detach: false,
    };
    let items = vec![renew("other"), renew("orders/1")];
    let active = partitions.json(&format!("health --endpoint {}", partitions.endpoints(1).join(",")));
    let endpoint = Endpoint::from_shared(active["server"].as_str().expect("a URL").to_owned());
    let stub = endpoint.expect("a URL").connect().await.map(LockServiceClient::new);
    let renewed = stub
        .expect("connected")
        .renew(v1::RenewRequest {
            items,
            ..Default::default()
        })
        .await;
    let results = renewed.expect("a result for each item").into_inner().results;
    assert_eq!(
        [results[0].status(), results[1].status()],
        [v1::RenewStatus::NotHeld, v1::RenewStatus::Renewed]
    );
    assert!(!partitions.run("ls", 0).contains("orders/1"));
    partitions.run("wait orders/1 --wait 100ms", 75);
    partitions.run(&format!("force-unlock orders/1 --token {token} --reason test --yes"), 0);
    assert!(partitions.run("history orders/1", 0).contains(&token.to_string()));
    for line in ["hold orders/1 --for 1h", "extend orders/1 --for 2h", "release orders/1"] {
        partitions.run(&format!("{line} --reason test"), 0);
    }
}

/// Only the locks of the prefix itself delay its move, which can be cancelled.
#[test]
fn moves_can_be_cancelled_and_watched() {
    let (_database, store) = postgres();
    let partitions = Partitions::start(store);
    partitions.run("move orders/ orders", 0);
    partitions.run("move orders/eu/ eu-west", 0);
    partitions.run("hold orders/1 --for 1h --reason test", 0);
    partitions.lock("orders/eu/1", 2);
    drop(Load(partitions.start_move("orders/", 0)));
    partitions.run("move orders/ default --wait 1s", 75);
    let at_owner = format!("lock orders/2 -n --endpoint {} true", partitions.endpoints(1).join(","));
    partitions.wait_for_refusal(&at_owner);
    assert_eq!(partitions.json("partitions")["prefixes"][1]["moving_to"], "default");
    assert!(partitions.run("move orders/us/ eu-west", 64).contains("being moved"));
    partitions.run("move orders/ orders", 0);
    partitions.run("lock orders/2 --no-wait true", 0);
    partitions.run("release orders/1 --reason test", 0);
    let mut watch = Load(partitions.command("watch orders/ -o json").spawn().expect("it starts"));
    let mut events = BufReader::new(watch.0.stdout.take().expect("piped"))
        .lines()
        .map_while(Result::ok);
    let token = partitions.lock("orders/3", 1);
    assert!(events.any(|line| line.contains("orders/3")));
    partitions.run(&format!("unlock orders/3 --token {token}"), 0);
    partitions.run("move orders/ default", 0);
    partitions.lock("orders/4", 0);
    assert!(events.any(|line| line.contains("orders/4")), "the watch follows");
    assert!(
        partitions
            .run("move orders/ odrers", 64)
            .contains("default, eu-west, orders")
    );
    assert!(partitions.run("partitions", 0).contains("\n  orders/eu/\n"));
}

/// An existing store becomes the partition `default` with its locks. No configuration lets another server grant its keys.
#[test]
fn the_configuration_cannot_take_keys() {
    let (database, store) = postgres();
    let run = |line: &str, parameters: &str| {
        let store = format!("{store}{parameters}");
        let output = ticketlock_command()
            .args(line.split(' '))
            .env("TICKETLOCK_STORE", store)
            .output();
        output
            .map(|it| (exit_code(&it), text_of(&it)))
            .expect("the process runs")
    };
    let whole = ServerProcess::start_with(&store, "127.0.0.1:0");
    assert!(whole.run(&["lock", "k", "--detach", "--ttl", "10m"]).status.success());
    assert!(run("partitions", "").1.contains("no partitions found"));
    let second = ServerProcess::start_with(&format!("{store}partition=a-b"), "127.0.0.1:0");
    assert!(text_of(&second.run(&["lock", "k", "true"])).contains("no server has partition=default"));
    assert!(
        run("move k a-b", "")
            .1
            .contains("no server has been started with partition=default")
    );

    let first = whole.stop_and_restart(&format!("{store}partition=default"));
    assert_eq!(exit_code(&first.run(&["lock", "k", "--no-wait", "true"])), 75);
    for (parameters, problem) in [
        ("", "partition=default"),
        ("prefix=partition_a_b_", "partition=a-b"),
        ("prefix=partition_a_b_&partition=default", "partition=a-b"),
        ("partition=a_b", "partition=a-b"),
        ("partition=", "1 to 24"),
        ("partition=a%3Bb", "1 to 24"),
    ] {
        let (status, message) = run("serve --listen 127.0.0.1:0 --http off", parameters);
        assert!(
            status == 78 && message.contains(problem),
            "{parameters}: {status} {message}"
        );
    }

    // Neither does a journal that was lost, or restored from a backup.
    let backup = database.data.with_file_name("backup").display().to_string();
    assert!(first.run(&["backup", &backup]).status.success());
    drop(first);
    for restored_as in [None, Some(""), Some("partition=default")] {
        database.psql("drop table journal");
        assert!(restored_as.is_none_or(|parameters| run(&format!("restore {backup} {store}{parameters}"), "").0 == 0));
        let (status, message) = run("serve --listen 127.0.0.1:0 --http off", "");
        assert!(
            status == 78 && message.contains("partition=default"),
            "{restored_as:?}: {status} {message}"
        );
    }

    // An assignment that cannot be read may have partitions, too.
    database.psql("drop table journal; alter table journal_partitions rename column data to unreadable");
    let (status, message) = run("serve --listen 127.0.0.1:0 --http off", "");
    assert!(status != 0 && message.contains("column"), "{status} {message}");
}
