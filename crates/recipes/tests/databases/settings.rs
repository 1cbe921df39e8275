//! Test cases for servers with the settings, users and tables that are common in rented databases.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use rustix::process::Signal;
use test_support::certificates::Certified;
use test_support::databases::{Certificate, Database, DatabaseKind, PASSWORD, replacement};
use test_support::store_fixture::{database_config, parse_config};
use ticketlock_recipes::locker::{LockOptions, Locker, LockerConfig};
use ticketlock_recipes::{Secret, Stores, TlsConfig};
use tokio::task::JoinSet;
use tracing::instrument::WithSubscriber as _;

fn config(server: &Database) -> LockerConfig {
    parse_config(&database_config(server, None))
}

/// Returns a locker, and what it has logged while it connected.
async fn connect(config: &LockerConfig) -> (Arc<dyn Locker>, String) {
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("a file"));
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let locker = config
        .clone()
        .build(&Stores::default())
        .with_subscriber(subscriber.finish())
        .await;
    (locker.expect("connected"), fs::read_to_string(log).expect("text"))
}

async fn check_refused(config: &LockerConfig, expected: &str) -> String {
    let error = config
        .clone()
        .build(&Stores::default())
        .await
        .expect_err(expected)
        .to_string();
    assert!(error.contains(expected), "{error}");
    error
}

async fn is_granted(locker: &Arc<dyn Locker>, key: &str) -> bool {
    locker.try_lock(key, LockOptions::default()).await.expect("available")
}

pub async fn mysql_root(server: &Database) -> mysql_async::Conn {
    let url = format!("mysql://root:{PASSWORD}@127.0.0.1:{}/locks", server.port);
    mysql_async::Conn::from_url(url).await.expect("connected")
}

/// A server that evicts locks is refused. Without a memory limit, its policy only causes a warning. The holder of an evicted lock
/// learns it at its next renewal.
pub async fn eviction_is_reported(kind: DatabaseKind) {
    let server = Database::start_with(kind, &["--maxmemory-policy", "volatile-lru"]);
    let mut config = config(&server);
    let (locker, log) = connect(&config).await;
    assert!(log.contains("volatile-lru"), "{log}");
    let guard = locker
        .guard("k", LockOptions::default().with_ttl(Duration::from_secs(9)))
        .await
        .expect("free");
    server.redis_cli("config set maxmemory 1");
    let lost = tokio::time::timeout(guard.valid_for(), guard.lost()).await;
    assert!(!lost.expect("before the lease ends").contains("renewed in time"));

    server.redis_cli("config set maxmemory 100mb");
    check_refused(&config, "eviction=allow").await;
    let mut allowing = config.clone();
    allowing.stores.redis.addr += "?eviction=allow";
    assert!(is_granted(&connect(&allowing).await.0, "allowed").await);
    server.redis_cli("acl setuser default -info");
    assert!(is_granted(&connect(&config).await.0, "unknown policy").await);

    server.redis_cli("acl setuser default +info");
    server.redis_cli("config set maxmemory 0");
    config.stores.redis.addr += "?eviction=refuse";
    check_refused(&config, "set it to noeviction").await;
    server.redis_cli("config set maxmemory-policy noeviction");
    assert_eq!(connect(&config).await.1, "");
}

/// The permissions in the manual suffice, also for another database than 0. The password file comes from Windows.
pub async fn the_documented_permissions_suffice(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let mut quoted = include_str!("../../DATABASES.md").split('`');
    let permissions = quoted.find(|text| text.starts_with("~dlock")).expect("documented");
    assert_eq!(
        server.redis_cli(&format!("acl setuser app on >word {permissions}")),
        "OK"
    );
    let (mut config, file) = (config(&server), server.data.join("password"));
    fs::write(&file, "\u{feff}word\r\n").expect("written");
    let redis = &mut config.stores.redis;
    (redis.username, redis.password, redis.db) = (Some("app".to_owned()), Secret::File(file), 2);
    redis.addr += "?eviction=refuse";
    let (locker, _) = connect(&config).await;
    assert!(is_granted(&locker, "k").await);
    locker.unlock("k").await.expect("held");
}

/// A lock is durable even if the database's default is to commit asynchronously.
pub async fn commits_are_synchronous(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let config = config(&server);
    server.psql("alter role postgres set synchronous_commit = off");
    let (locker, _) = connect(&config).await;
    server.psql("alter table distributed_locks add check (current_setting('synchronous_commit') = 'on')");
    assert!(is_granted(&locker, "k").await);
}

/// Users with their own schemas are warned about the second table, and exclude each other if they name the schema.
pub async fn users_can_share_a_schema(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let [ann, mut bob] = ["ann", "bob"].map(|user| {
        server.psql(&format!(
            "create user {user} superuser password 'a?b'; create schema authorization {user}"
        ));
        let mut config = config(&server);
        config.stores.postgres.addr = Some(format!("postgres://{user}:a?b@127.0.0.1:{}", server.port));
        config
    });
    let (holder, log) = connect(&ann).await;
    assert!(is_granted(&holder, "k").await && log.is_empty(), "{log}");
    assert!(connect(&bob).await.1.contains("several schemas (ann, bob)"));
    "ann.distributed_locks".clone_into(&mut bob.stores.postgres.table_name);
    let (other, log) = connect(&bob).await;
    assert!(!is_granted(&other, "k").await && log.is_empty(), "{log}");

    let printed = format!("{bob:?} {other:?} {}", serde_json::to_string(&bob).expect("JSON"));
    assert!(!printed.contains("a?b"), "{printed}");
    bob.stores.postgres.addr = ann.stores.postgres.addr.map(|url| url + "?sslmode=prefer");
    bob.stores.postgres.tls = Some(TlsConfig::default());
    check_refused(&bob, "does not require TLS").await;
}

/// A remote PostgreSQL server without TLS never gets the password by default. The host 0.0.0.0 counts as remote, but reaches this
/// machine.
pub async fn a_remote_host_needs_tls(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let mut config = config(&server);
    let url = format!("postgres://0.0.0.0:{}", server.port);
    for address in [format!("0.0.0.0:{}", server.port), url.clone()] {
        config.stores.postgres.addr = Some(address);
        check_refused(&config, "sslmode=disable").await;
    }
    config.stores.postgres.addr = Some(url + "?sslmode=disable");
    assert!(is_granted(&connect(&config).await.0, "k").await);
}

/// The statements in the error convert an old table with its locks, although the server is not in UTC.
pub async fn a_migration_keeps_the_locks(kind: DatabaseKind) {
    let server = Database::start_with(kind, &["--default-time-zone=-05:00"]);
    let mut root = mysql_root(&server).await;
    let old =
        "create table distributed_locks (id serial, lock_key varchar(255) not null unique, owner varchar(255) not null,
        expires_at timestamp not null, created_at timestamp null, updated_at timestamp null) character set latin1;
        insert into distributed_locks (lock_key, owner, expires_at) values ('dlock:k', 'old', now() + interval 1 hour)";
    root.query_drop(old).await.expect("created");
    let error = check_refused(&config(&server), "legacy table").await;
    let (_, migration) = error.split_once("run: ").expect("statements");
    root.query_drop(migration).await.expect("converted");
    let (locker, _) = connect(&config(&server)).await;
    assert!(!is_granted(&locker, "k").await);
    assert!(is_granted(&locker, "K").await && is_granted(&locker, "🔒").await);
}

/// Many locks need few connections. Settings of the server that prevent locks are permanent errors.
pub async fn connections_are_limited(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let (locker, _) = connect(&config(&server)).await;
    let lock = |number: u32| {
        let locker = Arc::clone(&locker);
        async move {
            locker
                .lock(&number.to_string(), LockOptions::default())
                .await
                .expect("free")
        }
    };
    (0..150).map(lock).collect::<JoinSet<_>>().join_all().await;
    let mut root = mysql_root(&server).await;
    let used: Option<(String, u32)> = root
        .query_first("show status like 'Max_used_connections'")
        .await
        .expect("open");
    assert!(matches!(used, Some((_, ..=20))), "{used:?}");

    root.query_drop("alter user root@localhost account lock")
        .await
        .expect("locked");
    check_refused(&config(&server), "request to mysql at").await;
}

/// `VERIFY_CA` accepts a certificate without names, like the one that MySQL generates, but not that of another authority.
pub async fn a_certificate_without_names_can_be_used(kind: DatabaseKind) {
    let folder = tempfile::tempdir().expect("a folder");
    let [certificate, key] = &["certificate", "key"].map(|name| folder.path().join(name));
    Certified::self_signed(&[]).write(certificate, key);
    let tls = Some(Certificate { certificate, key });
    // MariaDB 10.11 generates no certificate.
    let generates = replacement("mysqld").is_some();
    let server = Database::start(kind, tls.filter(|_| !generates));
    if generates {
        fs::copy(server.data.join("ca.pem"), certificate).expect("generated");
    }
    let mut config = parse_config(&database_config(&server, tls));
    check_refused(&config, "ssl-mode=VERIFY_CA").await;
    config.stores.mysql.addr = Some(format!("127.0.0.1:{}?ssl-mode=VERIFY_CA&pool_max=1", server.port));
    assert!(is_granted(&connect(&config).await.0, "k").await);
    fs::write(certificate, Certified::self_signed(&[]).certificate).expect("written");
    check_refused(&config, "invalid peer certificate").await;
    fs::write(certificate, "-----BEGIN PRIVATE KEY----- secret").expect("written");
    check_refused(&config, "cannot read the certificate").await;
}

/// A user who only has the prefix can lock, although the first member is silent.
pub async fn an_ordinary_user_finds_a_member(kind: DatabaseKind) {
    let (silent, server) = (
        Database::start(kind, None),
        Database::start_etcd_with_user("dlock:", "word"),
    );
    silent.signal(Signal::STOP);
    let mut config = config(&server);
    let etcd = &mut config.stores.etcd;
    etcd.endpoints.insert(0, format!("127.0.0.1:{}", silent.port));
    (etcd.username, etcd.password) = (Some("app".to_owned()), Secret::Text("word".to_owned()));
    assert!(is_granted(&connect(&config).await.0, "k").await);
}
