//! Goal: if a primary fails and its replica takes over, locks work again within five seconds, holders keep their locks, and waiters
//! continue to wait.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::databases::{Database, DatabaseKind, PASSWORD};
use test_support::ports::free_port;
use test_support::wait::{wait_until, wait_until_async};
use ticketlock_recipes::locker::{LockOptions, Locker, LockerConfig};
use ticketlock_recipes::{Stores, format};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

const RECOVERY_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crash,
    Silence,
    /// The primary keeps its connections, but refuses writes.
    Demotion,
}

const FAULTS: [Fault; 3] = [Fault::Crash, Fault::Silence, Fault::Demotion];

fn patiently() -> LockOptions {
    LockOptions::default()
        .with_ttl(Duration::from_secs(300))
        .with_deadline(Duration::from_secs(60))
}

/// Acquires many locks at the same time, so that all connections of a pool are used.
async fn lock_many(locker: &Arc<dyn Locker>, name: &str) {
    let lock = |number| {
        let (locker, key) = (Arc::clone(locker), format!("{name}/{number}"));
        async move { locker.lock(&key, patiently()).await.expect("free") }
    };
    (0..20).map(lock).collect::<JoinSet<_>>().join_all().await;
}

async fn check(config: Value, fault: Fault, fail_over: impl Future<Output = ()>) {
    let config: LockerConfig = format::from_json(&config.to_string()).expect("a configuration");
    let connect = async || config.clone().build(&Stores::default()).await.expect("connected");
    let (holder, waiter) = (connect().await, connect().await);
    lock_many(&holder, "before").await;
    let token = holder.fencing_token("before/0").expect("held");
    let waiting = tokio::spawn(async move {
        waiter.lock("before/0", patiently()).await.expect("released");
        waiter.fencing_token("before/0").expect("held")
    });

    fail_over.await;
    let promoted = Instant::now();
    lock_many(&holder, "after").await;
    assert!(!waiting.is_finished(), "{fault:?}: the lock is still held");
    holder.unlock("before/0").await.expect("still held");
    assert!(waiting.await.expect("no panic") > token);
    let took = promoted.elapsed();
    eprintln!("{}, {fault:?}: served again after {took:?}", config.backend);
    assert!(took < RECOVERY_MAX, "{fault:?}: {took:?}");
}

/// Returns an address like that of a rented database: new connections go to the current port, and old ones stay where they are.
async fn moving_address(port: u16) -> (String, watch::Sender<u16>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, port) = watch::channel(port);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", *port.borrow()));
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server.await?).await });
        }
    });
    (address, sender)
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_fails_over() {
    for fault in FAULTS {
        let mut primary = Database::start(DatabaseKind::Postgres, None);
        let replica = primary.start_postgres_replica();
        let url = format!(
            "postgres://postgres:{PASSWORD}@127.0.0.1:{},127.0.0.1:{}/postgres",
            primary.port, replica.port
        );
        let fail_over = async {
            match fault {
                Fault::Crash => primary.kill(),
                Fault::Silence => primary.signal(Signal::STOP),
                Fault::Demotion => primary.set_in_postgres("default_transaction_read_only", "on"),
            }
            replica.psql("select pg_promote()");
        };
        check(
            json!({ "backend": "postgres", "postgres": { "addr": url } }),
            fault,
            fail_over,
        )
        .await;
    }
}

/// Starts a server with the user `app`, who cannot write to a replica. Returns it with a connection of its administrator.
async fn start_mysql(id: &str) -> (Database, mysql_async::Conn) {
    let server = Database::start_with(DatabaseKind::MySql, &["--log-bin=log", id]);
    let url = format!("mysql://root:{PASSWORD}@127.0.0.1:{}/locks", server.port);
    let mut root = mysql_async::Conn::from_url(url).await.expect("connected");
    let user =
        "set sql_log_bin = 0; create user app@localhost identified by 'app'; grant all on locks.* to app@localhost";
    root.query_drop(user).await.expect("created");
    (server, root)
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_fails_over() {
    for fault in FAULTS {
        let (mut primary, mut old) = start_mysql("--server-id=1").await;
        let (replica, mut new) = start_mysql("--server-id=2").await;
        let login = format!(
            "*_host = '127.0.0.1', *_port = {}, *_user = 'root', *_password = '{PASSWORD}'",
            primary.port
        );
        // The versions of MariaDB begin at 10.
        let follow = match new.server_version() {
            (10.., ..) => format!("change master to {login}; start replica").replace('*', "master"),
            _ => format!("change replication source to {login}, *_ssl = 1; start replica").replace('*', "source"),
        };
        new.query_drop(follow).await.expect("a replica");
        let (address, port) = moving_address(primary.port).await;
        let fail_over = async {
            let count = "select count(*) from distributed_locks";
            let is_replicated = async || new.query_first(count).await.ok() == Some(Some(20));
            wait_until_async("the locks are replicated", is_replicated).await;
            new.query_drop("stop replica").await.expect("promoted");
            match fault {
                Fault::Crash => primary.kill(),
                Fault::Silence => primary.signal(Signal::STOP),
                Fault::Demotion => old.query_drop("set global read_only = 1").await.expect("demoted"),
            }
            port.send_replace(replica.port);
        };
        let mysql = json!({ "addr": address, "user": "app", "password": "app" });
        check(json!({ "backend": "mysql", "mysql": mysql }), fault, fail_over).await;
    }
}

const REPLICATION: [&str; 4] = ["--masterauth", PASSWORD, "--repl-diskless-sync-delay", "0"];

fn wait_for_copy(primary: &Database, replica: &Database) {
    wait_until("the replica has all locks", || {
        replica.redis_cli("role").contains("connected") && replica.redis_cli("dbsize") == primary.redis_cli("dbsize")
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_becomes_a_replica() {
    let [primary, replica] = [(); 2].map(|()| Database::start_with(DatabaseKind::Redis, &REPLICATION));
    replica.redis_cli(&format!("replicaof 127.0.0.1 {}", primary.port));
    let (address, port) = moving_address(primary.port).await;
    let fail_over = async {
        wait_for_copy(&primary, &replica);
        replica.redis_cli("replicaof no one");
        primary.redis_cli(&format!("replicaof 127.0.0.1 {}", replica.port));
        port.send_replace(replica.port);
    };
    let redis = json!({ "addr": address, "password": PASSWORD });
    check(
        json!({ "backend": "redis", "redis": redis }),
        Fault::Demotion,
        fail_over,
    )
    .await;
}

/// Starts a node of a cluster. It also listens 10,000 ports higher, which Redis 6 cannot change.
fn start_redis_node() -> Database {
    let port = std::iter::repeat_with(|| free_port() - 10_000)
        .find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok());
    let port = port.expect("a free port");
    let cluster = ["--cluster-enabled", "yes", "--port", &port.to_string()];
    let mut node = Database::start_with(DatabaseKind::Redis, &[REPLICATION, cluster].concat());
    node.port = port;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_cluster_fails_over() {
    let is_primary = |node: &Database| {
        node.redis_cli("role").starts_with("master") && node.redis_cli("cluster info").contains("state:ok")
    };
    for fault in FAULTS {
        let (mut primary, replica) = (start_redis_node(), start_redis_node());
        let slots: String = (0..16_384).map(|slot| format!(" {slot}")).collect();
        primary.redis_cli(&format!("cluster addslots{slots}"));
        replica.redis_cli(&format!("cluster meet 127.0.0.1 {}", primary.port));
        let follow = format!("cluster replicate {}", primary.redis_cli("cluster myid"));
        wait_until("the nodes know each other", || replica.redis_cli(&follow) == "OK");
        wait_until("the cluster is complete", || {
            // A replica is only listed after it has received something.
            primary.redis_cli("incr counter");
            is_primary(&primary)
                && primary
                    .redis_cli("cluster slots")
                    .contains(&format!("\n{}\n", replica.port))
        });
        let redis = json!({ "addr": format!("127.0.0.1:{}", primary.port), "password": PASSWORD });
        let fail_over = async {
            wait_for_copy(&primary, &replica);
            match fault {
                Fault::Crash => primary.kill(),
                Fault::Silence => primary.signal(Signal::STOP),
                Fault::Demotion => {}
            }
            // Two nodes have no majority without the primary.
            let mode = if fault == Fault::Demotion { "" } else { " takeover" };
            replica.redis_cli(&format!("cluster failover{mode}"));
            wait_until("the replica is promoted", || is_primary(&replica));
        };
        check(
            json!({ "backend": "redis", "prefix": "{dlock}:", "redis": redis }),
            fault,
            fail_over,
        )
        .await;
    }
}
