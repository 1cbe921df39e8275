//! Test cases with servers that are paused, killed or full, or refuse the client.

use std::assert_matches;
use std::fs;
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use rustix::process::Signal;
use test_support::certificates::Certified;
use test_support::databases::{self, Certificate, Database, DatabaseKind, PASSWORD};
use test_support::small_disk::SmallDisk;
use test_support::store_fixture::{connect_locker, database_config, parse_config};
use ticketlock_recipes::locker::{LockOptions, LockerError};
use ticketlock_recipes::{ConfigError, Released, StoreError, Stores};

use crate::settings::mysql_root;

fn is_unavailable<T: std::fmt::Debug>(result: &Result<T, LockerError>) -> bool {
    matches!(
        result,
        Err(LockerError::Failed {
            error: StoreError::Unavailable { .. },
            ..
        })
    )
}

/// A lock is still held after the server was paused for 3 s, and after it was killed and restarted. During the outage, calls
/// fail within their timeout because the store is unavailable. A client that waits all the time finally gets the lock with a
/// larger token.
pub async fn locks_survive_a_pause_and_a_crash(kind: DatabaseKind) {
    let mut server = Database::start(kind, None);
    let config = parse_config(&database_config(&server, None));
    let (holder, other) = (
        connect_locker(&config, "holder", &Stores::default()).await,
        connect_locker(&config, "other", &Stores::default()).await,
    );
    // On a busy machine, the restart of a database can take more than ten seconds.
    let ttl = Duration::from_secs(40);
    holder
        .lock("k", LockOptions::default().with_ttl(ttl))
        .await
        .expect("free");
    let token = holder.fencing_token("k").expect("held");
    let waiting = {
        let waiter = connect_locker(&config, "waiter", &Stores::default()).await;
        tokio::spawn(async move {
            waiter
                .lock("k", LockOptions::default().with_deadline(Duration::from_secs(120)))
                .await
                .expect("released");
            waiter.fencing_token("k").expect("held")
        })
    };
    assert!(!other.try_lock("k", LockOptions::default()).await.expect("available"));

    server.signal(Signal::STOP);
    let paused = Instant::now();
    let deadline = Duration::from_secs(1);
    let result = other.lock("k", LockOptions::default().with_deadline(deadline)).await;
    assert!(is_unavailable(&result), "{result:?}");
    // The call waits 750 ms longer for a response. If it ignored its deadline, it would take at least 3.75 s.
    assert!(
        paused.elapsed() < Duration::from_millis(3_700),
        "{:?}",
        paused.elapsed()
    );
    let result = other
        .lock("k", LockOptions::default().with_deadline(deadline * 2))
        .await;
    assert!(is_unavailable(&result), "{result:?}");
    server.signal(Signal::CONT);
    let result = other
        .lock("k", LockOptions::default().with_deadline(deadline * 5))
        .await;
    assert!(result.is_err(), "another client must not get a lock that is still held");

    server.kill();
    let killed = Instant::now();
    let result = other.try_lock("k", LockOptions::default()).await;
    assert!(is_unavailable(&result), "{result:?}");
    assert!(killed.elapsed() < Duration::from_secs(8), "{:?}", killed.elapsed());
    assert_eq!(holder.fencing_token("k"), Some(token), "the lease is still valid");
    server.restart();
    let result = other
        .lock("k", LockOptions::default().with_deadline(deadline * 5))
        .await;
    assert_matches!(result, Err(LockerError::DeadlineExceeded { .. }));
    holder.unlock("k").await.expect("still held");
    assert!(waiting.await.expect("no panic") > token);
}

pub async fn a_wrong_password_is_refused_and_not_printed(kind: DatabaseKind) {
    let server = Database::start(kind, None);
    let right = if kind == DatabaseKind::Etcd {
        require_password(&server);
        database_config(&server, None).replace(
            "\"endpoints\"",
            &format!(r#""username":"root","password":"{PASSWORD}","endpoints""#),
        )
    } else {
        database_config(&server, None)
    };
    let wrong = parse_config(&right.replace(PASSWORD, "guessed-7141"));
    let error = wrong.clone().build(&Stores::default()).await.expect_err("refused");
    assert_matches!(
        error,
        ConfigError::Connect {
            error: StoreError::Refused { .. },
            ..
        }
    );
    for text in [
        error.to_string(),
        format!("{error:?}"),
        format!("{wrong:?}"),
        serde_json::to_string(&wrong).expect("JSON"),
    ] {
        assert!(!text.contains("guessed-7141"), "{text}");
    }
    let locker = connect_locker(&parse_config(&right), "me", &Stores::default()).await;
    locker
        .lock("k", LockOptions::default())
        .await
        .expect("the password is right");
    locker.unlock("k").await.expect("held");
}

/// Runs a command-line client of the database.
fn client(name: &str, arguments: &[&str]) {
    let output = databases::program(name).args(arguments).output().expect("it runs");
    assert!(
        output.status.success(),
        "{name}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

fn etcdctl(server: &Database, arguments: &[&str]) {
    let endpoint = format!("127.0.0.1:{}", server.port);
    client("bin/etcdctl", &[&["--endpoints", &endpoint], arguments].concat());
}

fn require_password(etcd: &Database) {
    etcdctl(etcd, &["user", "add", &format!("root:{PASSWORD}")]);
    etcdctl(etcd, &["user", "grant-role", "root", "root"]);
    etcdctl(etcd, &["auth", "enable"]);
}

/// The client connects if the certificate of the server is trusted, and refuses any other certificate.
pub async fn connections_are_encrypted(kind: DatabaseKind) {
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = (folder.path().join("certificate.pem"), folder.path().join("key.pem"));
    Certified::self_signed(&["127.0.0.1"]).write(&certificate, &key);
    let tls = Certificate {
        certificate: &certificate,
        key: &key,
    };
    let server = Database::start(kind, Some(tls));
    let text = database_config(&server, Some(tls));
    let locker = connect_locker(&parse_config(&text), "me", &Stores::default()).await;
    locker.lock("k", LockOptions::default()).await.expect("encrypted");
    locker.unlock("k").await.expect("held");

    let mut untrusting = parse_config(&text);
    let stores = &mut untrusting.stores;
    let sections = [
        &mut stores.redis.tls,
        &mut stores.mysql.tls,
        &mut stores.postgres.tls,
        &mut stores.etcd.tls,
    ];
    sections.into_iter().flatten().for_each(|tls| tls.ca_file = None);
    let error = untrusting
        .build(&Stores::default())
        .await
        .expect_err("the certificate is not trusted")
        .to_string();
    assert!(
        error.to_lowercase().contains("certificate") || error.contains("UnknownIssuer"),
        "{error}"
    );
}

/// A store without free space refuses new locks, but renews and releases the locks that are held.
pub async fn a_full_store_refuses_only_new_locks(kind: DatabaseKind) {
    let options: &[&str] = if kind == DatabaseKind::Etcd {
        &["--quota-backend-bytes=300000"]
    } else {
        &[]
    };
    let mut server = Database::start_with(kind, options);
    let _disk = match kind {
        DatabaseKind::Redis | DatabaseKind::Etcd => None,
        DatabaseKind::MySql => {
            server.kill();
            let disk = SmallDisk::mount(&server.data.join("locks"));
            server.restart();
            Some(disk)
        }
        DatabaseKind::Postgres => {
            let path = server.data.with_file_name("small");
            fs::create_dir(&path).expect("a folder");
            let disk = SmallDisk::mount(&path);
            server.psql(&format!("create tablespace small location '{}'", path.display()));
            server.psql("alter database postgres set default_tablespace = small");
            Some(disk)
        }
    };
    let config = parse_config(&database_config(&server, None));
    let (holder, other) = (
        connect_locker(&config, "holder", &Stores::default()).await,
        connect_locker(&config, "other", &Stores::default()).await,
    );
    // A renewal may be late by three seconds before this lease ends.
    let ttl = Duration::from_secs(5);
    let guard = holder
        .guard("before", LockOptions::default().with_ttl(ttl))
        .await
        .expect("space");
    fill(&server).await;
    let mut number = 0;
    let error = loop {
        // Renewals of thousands of locks would overload a slow machine.
        let options = LockOptions::default().with_ttl(Duration::from_secs(3600));
        match other.try_lock(&format!("after/{number}"), options).await {
            Ok(acquired) => assert!(acquired && number < 5_000, "lock {number} does not exist yet"),
            Err(error) => break error.to_string(),
        }
        number += 1;
    };
    let words = ["memory", "space", "is full"];
    assert!(
        words.iter().any(|word| error.contains(word)) && error.contains("unavailable"),
        "{error}"
    );
    let refused = other
        .lock("before", LockOptions::default().with_deadline(ttl * 3 / 2))
        .await;
    assert!(
        refused.is_err(),
        "another client must not get a lock that is still held"
    );
    assert!(guard.is_held(), "the lock must be renewed");
    assert_eq!(guard.unlock().await.expect("available"), Released::Released);
}

/// Uses all free space of the store.
async fn fill(server: &Database) {
    let port = server.port.to_string();
    match server.kind {
        DatabaseKind::Redis => client(
            "bin/redis-cli",
            &["-p", &port, "-a", PASSWORD, "config", "set", "maxmemory", "1"],
        ),
        DatabaseKind::MySql => {
            let mut root = mysql_root(server).await;
            root.query_drop("create table filler (data longblob)")
                .await
                .expect("created");
            for size in [100_000, 5_000, 100] {
                let insert = format!("insert into filler values (repeat('x', {size}))");
                while root.query_drop(&insert).await.is_ok() {}
            }
        }
        DatabaseKind::Postgres => {
            server.psql("create table filler (data text)");
            // Rows that are rolled back still use their space.
            let insert = "loop insert into filler values (repeat('x', 1000)); end loop";
            server.psql(&format!("do $$ begin {insert}; exception when disk_full then end $$"));
        }
        DatabaseKind::Etcd => {
            let value = "x".repeat(100_000);
            for number in 0..8 {
                // The last writes fail, because the quota is exceeded.
                let endpoint = format!("127.0.0.1:{port}");
                let key = format!("filler/{number}");
                let _ = databases::program("bin/etcdctl")
                    .args(["--endpoints", &endpoint, "put", &key, &value])
                    .output();
            }
        }
    }
}
