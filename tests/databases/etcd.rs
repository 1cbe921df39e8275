//! The results of the etcd driver, with a real server. `contract.rs` and `standby.rs` contain further tests of this store.

#![expect(clippy::expect_used, reason = "tests")]

use std::assert_matches;
use std::process::Command;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind, PASSWORD, program};
use test_support::driver_contract::check_driver;
use test_support::ports::free_port;
use test_support::programs::serve_command;
use test_support::proxy::{Link, Proxy};
use test_support::wait::{outlast, wait_until, wait_until_async};
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::etcd::EtcdDriver;
use ticketlock::internals::store::journal::{DriverError, EntryId, JournalDriver as _, StoreIdentity, first_entry};
use ticketlock_core::sharding::ShardCount;
use ticketlock_etcd::{Client, Config, Error, RangeRequest, TxnRequest};

/// Creates a journal, and returns its driver.
async fn new_journal(database: &Database) -> EtcdDriver {
    let driver = EtcdDriver::new(&format!("etcd://127.0.0.1:{}", database.port)).expect("a valid URL");
    let identity = StoreIdentity::new(ShardCount::new(1).expect("a power of two"), &IdSource::system());
    assert_eq!(driver.create(&first_entry(identity, &[])).await, Ok(true));
    assert_eq!(driver.create(&first_entry(identity, &[])).await, Ok(false));
    driver
}

/// The id of the next entry of a writer.
fn next(after: EntryId, writer: u8) -> EntryId {
    EntryId {
        number: after.number + 1,
        writer: [writer; 16],
    }
}

/// Runs `etcdctl`. Returns true if it was successful.
fn control(database: &Database, arguments: &[&str]) -> bool {
    let mut command = program("bin/etcdctl");
    command.args(["--endpoints", &format!("127.0.0.1:{}", database.port)]);
    let done = command.args(arguments).output().expect("it runs");
    done.status.success() && !done.stdout.is_empty()
}

/// The driver keeps the rules of all drivers.
#[tokio::test]
async fn the_driver_keeps_the_rules() {
    let database = Database::start(DatabaseKind::Etcd, None);
    assert_eq!(check_driver(&new_journal(&database).await).await, Ok(()));
}

/// After the cluster has reached its quota, it is cleaned up, and accepts entries again.
#[tokio::test]
async fn a_full_cluster_recovers() {
    let database = Database::start_with(DatabaseKind::Etcd, &["--quota-backend-bytes", "12000000"]);
    let driver = new_journal(&database).await;
    let (mut newest, mut was_full) = (EntryId::default(), false);
    let entry = vec![7; 1_000_000];
    while newest.number < 40 {
        let id = next(newest, 1);
        match driver.append(id, &entry, newest).await {
            Ok(()) => newest = id,
            Err(DriverError::Full) => was_full = true,
            // etcd does not respond while it frees space.
            Err(DriverError::Unknown(_)) => {}
            Err(error) => assert_eq!(Err(error), Ok::<(), _>(())),
        }
        driver.trim(newest.number, newest).await;
    }
    assert!(was_full, "the quota was not reached");
}

/// If others have filled the cluster, locks can still be released, and new ones are accepted as soon as there is space.
#[test]
fn locks_can_be_released_in_a_full_cluster() {
    let database = Database::start_with(DatabaseKind::Etcd, &["--quota-backend-bytes", "24000000"]);
    // The first node does not respond.
    let store = format!("etcd://127.0.0.1:1,127.0.0.1:{}/", database.port);
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let held = server.run(&["lock", "held", "--detach", "--ttl", "10m"]);
    let token = String::from_utf8(held.stdout).expect("a token");
    let filler = "x".repeat(100_000);
    let mut fillers = 0..1_000;
    assert!(fillers.any(|number| !control(&database, &["put", &format!("filler/{number}"), &filler])));

    let is_refused = || {
        // The limit is only needed if the connection is lost: then the client repeats the request until there is space.
        let refused = server.run(&["lock", "new", "--wait", "10s", "--", "true"]);
        String::from_utf8_lossy(&refused.stderr).contains("store is full, so new lock requests are rejected")
    };
    wait_until("new locks are refused", is_refused);
    // A slow etcd makes the server a standby, until it takes over again.
    let unlocked = wait_until("an active server answers the unlock", || {
        let output = server.run(&["unlock", "held", "--token", token.trim()]);
        let is_active = !String::from_utf8_lossy(&output.stderr).contains("NOT_ACTIVE");
        is_active.then_some(output)
    });
    assert!(unlocked.status.success(), "{unlocked:?}");
    assert!(is_refused(), "there is no space yet");
    assert!(control(&database, &["del", "--prefix", "filler/"]));
    wait_until("new locks are accepted", || !is_refused());
}

/// A server that takes over creates the reserve again if the earlier active one has used it.
#[test]
fn a_take_over_restores_the_reserve() {
    let database = Database::start(DatabaseKind::Etcd, None);
    let store = format!("etcd://127.0.0.1:{}", database.port);
    let [active, _standby] = [(); 2].map(|()| ServerProcess::start_with(&store, "127.0.0.1:0"));
    let reserve = "ticketlock/reserve/3";
    assert!(control(&database, &["del", reserve]));
    drop(active);
    wait_until("the reserve exists again", || {
        control(&database, &["get", "--keys-only", reserve])
    });
}

/// A learner has no vote, so two voters and a learner do not survive the loss of a node.
#[test]
fn a_learner_does_not_count_towards_durability() {
    let [one, two, learner] = [(); 3].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let start = |name: &str, peer: &str| {
        let options = format!(
            "--name={name} --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --initial-cluster=one={one},two={two} --strict-reconfig-check=false"
        );
        Database::start_with(DatabaseKind::Etcd, &Vec::from_iter(options.split_whitespace()))
    };
    // Neither member is ready before the other one runs.
    let (database, _other) = std::thread::scope(|scope| {
        let other = scope.spawn(|| start("two", &two));
        (start("one", &one), other.join().expect("it starts"))
    });
    let add = ["member", "add", "learner", "--learner", "--peer-urls", &learner];
    assert!(control(&database, &add));

    let store = format!("etcd://127.0.0.1:{}", database.port);
    let server = ServerProcess::spawn(&mut serve_command(&["--store", &store, "--wait-for-store=60s"]));
    let mut words = server.announcement.split_whitespace();
    let http = words.find_map(|word| word.strip_prefix("http=")).expect("an address");
    let report = wait_until("the server is ready", || {
        let mut curl = Command::new("curl");
        let output = curl.args(["--noproxy", "*", &format!("http://{http}/readyz")]).output();
        let text = String::from_utf8(output.expect("it runs").stdout).expect("text");
        text.starts_with("ready").then_some(text)
    });
    assert!(report.contains("but not the loss of a node"), "{report}");
}

/// A wrong password is an error that the operator has to correct.
#[tokio::test]
async fn a_wrong_password_is_reported() {
    // With the default cost, a busy machine needs longer to check a password than the driver waits.
    let database = Database::start_with(DatabaseKind::Etcd, &["--bcrypt-cost=4"]);
    new_journal(&database).await;
    assert!(control(&database, &["user", "add", &format!("root:{PASSWORD}")]));
    assert!(control(&database, &["user", "grant-role", "root", "root"]));
    assert!(control(&database, &["auth", "enable"]));
    let newest = async |password: &str| {
        let driver =
            EtcdDriver::new(&format!("etcd://root:{password}@127.0.0.1:{}", database.port)).expect("a valid URL");
        driver.newest().await
    };
    assert!(newest(PASSWORD).await.is_ok());
    let error = newest("wrong").await.expect_err("the password is wrong");
    assert_matches!(&error, DriverError::Failed(problem) if problem.contains("authentication failed"));
}

/// Calls one method of the etcd client, and discards its response.
type Call = for<'a> fn(&'a Client) -> LocalBoxFuture<'a, Result<(), Error>>;

/// Returns the name of each method, and a function that calls it.
macro_rules! calls {
    ($($method:ident($($argument:expr),*)),* $(,)?) => {
        [$((stringify!($method), (|client| Box::pin(async { client.$method($($argument),*).await.map(drop) })) as Call)),*]
    };
}

/// Every RPC succeeds as the first request after the client's auth token has expired.
#[tokio::test]
async fn an_expired_token_is_replaced_for_every_rpc() {
    const TOKEN_TTL: Duration = Duration::from_secs(3);
    fn read() -> RangeRequest {
        RangeRequest {
            key: "key".into(),
            ..RangeRequest::default()
        }
    }
    let ttl = format!("--auth-token-ttl={}", TOKEN_TTL.as_secs());
    let database = Database::start_with(DatabaseKind::Etcd, &["--bcrypt-cost=4", &ttl]);
    let root = format!("user add root:{PASSWORD}");
    for command in [
        "put key 1",
        "del key",
        &root,
        "user grant-role root root",
        "auth enable",
    ] {
        assert!(control(&database, &Vec::from_iter(command.split(' '))), "{command}");
    }
    let calls = calls![
        txn(TxnRequest::default()),
        range(read()),
        local_range("a".into().."b".into(), 1, 0),
        grant_lease(60),
        lease(1),
        keep_alive(1),
        revoke_lease(1),
        wait_until_deleted("key".into(), 1),
        status(),
        member_count(),
        check_root_role(),
        compact(2),
        free_space(),
    ];

    let mut clients = Vec::new();
    for _ in calls {
        let config = Config {
            endpoints: vec![format!("127.0.0.1:{}", database.port)],
            user: Some(("root".to_owned(), PASSWORD.to_owned())),
            response_timeout: Some(Duration::from_secs(60)),
            ..Config::default()
        };
        let client = Client::new(config).expect("an endpoint");
        client.range(read()).await.expect("logged in");
        clients.push(client);
    }
    // etcd looks for expired tokens once per second.
    outlast(TOKEN_TTL + Duration::from_secs(2));

    for ((name, call), client) in calls.into_iter().zip(&clients) {
        let result = call(client).await;
        assert!(result.is_ok(), "{name}: {result:?}");
    }
}

/// Without hedging, as in the recipes, a timeout replaces a connection that has stopped responding. That works for a user
/// who may not read the probed key.
#[tokio::test]
async fn a_timeout_replaces_the_connection() {
    let database = Database::start_etcd_with_user("dlock:", PASSWORD);
    let proxy = Proxy::start(([127, 0, 0, 1], database.port).into()).await;
    let config = Config {
        endpoints: vec![proxy.address.to_string()],
        user: Some(("app".to_owned(), PASSWORD.to_owned())),
        ..Config::default()
    };
    let client = Client::new(config).expect("an endpoint");
    let request = RangeRequest {
        key: "dlock:key".into(),
        ..RangeRequest::default()
    };
    let can_read = async || client.range(request.clone()).await.is_ok();
    wait_until_async("the client has logged in", can_read).await;
    let earlier = proxy.accepted_connections();

    proxy.link.send_replace(Link::Forgotten);
    assert!(!can_read().await);
    // No request is running now, so only the timeout can have caused another connection.
    let has_reconnected = async || proxy.accepted_connections() > earlier;
    wait_until_async("an additional connection is open", has_reconnected).await;
    wait_until_async("the client uses it", can_read).await;
}

/// A user who only has the prefix can run a server, although the first member is silent. If none responds, the error names each.
#[tokio::test]
async fn an_ordinary_user_finds_a_member() {
    let silent = Database::start(DatabaseKind::Etcd, None);
    silent.signal(rustix::process::Signal::STOP);
    let mut database = Database::start_etcd_with_user("ticketlock/", "a?b@c");
    let [one, two] = [&silent, &database].map(|it| format!("127.0.0.1:{}", it.port));
    let store = format!("etcd://app:a?b@c@{one},{two}?compact=off");
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    assert!(server.run(&["lock", "k", "--wait", "30s", "true"]).status.success());
    database.kill();
    let error = EtcdDriver::new(&store)
        .expect("a valid URL")
        .newest()
        .await
        .expect_err("no member")
        .to_string();
    assert!(
        error.contains(&format!("{one}: no response")) && error.contains(&format!("{two}: tcp connect")),
        "{error}"
    );
}
