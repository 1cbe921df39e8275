//! The results of the PostgreSQL driver, with a real server. docs/reference/stores.md says how the server reacts.

#![expect(clippy::expect_used, reason = "tests")]

use std::assert_matches;
use std::fs;
use std::future::Future;
use std::process::Command;

use rustix::process::Signal;
use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Certificate, Database, DatabaseKind, PASSWORD, replacement};
use test_support::driver_contract::check_driver;
use test_support::programs::{serve_command, ticketlock_command};
use test_support::small_disk::SmallDisk;
use test_support::wait::{wait_until, wait_until_async};
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::journal::{DriverError, EntryId, JournalDriver as _, StoreIdentity, first_entry};
use ticketlock::internals::store::postgres::{self, PostgresDriver};
use ticketlock::internals::store::{Role, SharedCredentials, Store as _};
use ticketlock_core::sharding::ShardCount;
use tokio_postgres::{Client, NoTls};

fn url(database: &Database) -> String {
    format!("postgres://postgres:{PASSWORD}@127.0.0.1:{}/postgres", database.port)
}

/// Returns a connection that is independent of the driver.
async fn connect(database: &Database) -> Client {
    let (client, connection) = tokio_postgres::connect(&url(database), NoTls).await.expect("connected");
    tokio::spawn(connection);
    client
}

/// Creates a journal, and returns its driver and the id of the first entry.
async fn new_journal(url: &str) -> (PostgresDriver, EntryId) {
    let driver = PostgresDriver::new(url).expect("a valid URL");
    let identity = StoreIdentity {
        store_id: [1; 16],
        shards: ShardCount::new(1).expect("a power of two"),
        base: 0,
    };
    assert_eq!(driver.create(&first_entry(identity, &[])).await, Ok(true));
    (driver, EntryId::default())
}

/// The id of the next entry of a writer.
fn next(after: EntryId, writer: u8) -> EntryId {
    EntryId {
        number: after.number + 1,
        writer: [writer; 16],
    }
}

/// Runs an append, and `interrupt` as soon as the database waits for something before it can complete the append.
async fn interrupted(
    control: &Client,
    append: impl Future<Output = Result<(), DriverError>>,
    interrupt: &str,
) -> Result<(), DriverError> {
    let waiting = "select pid from pg_stat_activity where application_name = 'ticketlock' and state = 'active' \
                   and wait_event_type in ('Lock', 'IPC')";
    let interrupt = format!("select {interrupt}(pid) from ({waiting}) as waiting");
    let is_interrupted = async || !control.query(&interrupt, &[]).await.expect("it responds").is_empty();
    let until_interrupted = wait_until_async("the append is interrupted", is_interrupted);
    let mut append = std::pin::pin!(append);
    tokio::select! {
        biased;
        () = until_interrupted => append.await,
        // On a busy machine, a timeout can end the append first.
        result = &mut append => result,
    }
}

fn is_unknown(result: &Result<(), DriverError>) -> bool {
    matches!(result, Err(DriverError::Unknown(_)))
}

/// The driver keeps the rules of all drivers.
#[tokio::test]
async fn the_driver_keeps_the_rules() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let (driver, _) = new_journal(&url(&database)).await;
    assert_eq!(check_driver(&driver).await, Ok(()));
}

/// A takeover needs few round trips for many small entries, and little memory for large ones.
#[tokio::test]
async fn pages_are_limited_by_size() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let (driver, _) = new_journal(&url(&database)).await;
    database.psql(
        "insert into journal select number, '', 'small' from generate_series(1, 1000) as number; \
         insert into journal select number, '', convert_to(repeat('x', 750000), 'utf8') \
         from generate_series(1001, 1003) as number; \
         insert into journal values (1004, '', convert_to(repeat('x', 5000000), 'utf8')), (1005, '', 'small')",
    );
    let sizes =
        async |from: u64| -> Vec<usize> { driver.read(from).await.expect("read").iter().map(Vec::len).collect() };

    assert_eq!(sizes(1).await, [vec![5; 1000], vec![750_000; 2]].concat());
    assert_eq!(sizes(1003).await, [750_000, 5_000_000]);
    assert_eq!(sizes(1004).await, [5_000_000]);
    assert_eq!(sizes(1005).await, [5]);
    assert!(sizes(1006).await.is_empty());
}

/// If another session blocks the table, or the connection is lost, the entry can be repeated.
#[tokio::test]
async fn a_blocked_or_interrupted_append_is_repeatable() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let (driver, zero) = new_journal(&url(&database)).await;
    let (control, blocker) = (connect(&database).await, connect(&database).await);
    let one = next(zero, 1);
    let block = "begin; lock table journal in share mode";
    blocker.batch_execute(block).await.expect("locked");
    let result = driver.append(one, b"one", zero).await;
    assert!(is_unknown(&result), "the limit for locks is one second: {result:?}");
    for interrupt in ["pg_cancel_backend", "pg_terminate_backend"] {
        let result = interrupted(&control, driver.append(one, b"one", zero), interrupt).await;
        assert!(is_unknown(&result), "{interrupt}: {result:?}");
    }
    blocker.batch_execute("commit").await.expect("unlocked");
    assert_eq!(driver.append(one, b"one", zero).await, Ok(()));
}

/// A server that loses the race for an entry must not attempt its insert. PostgreSQL would flush the failed insert to the
/// WAL, which on slow storage makes the winner's next commit late, and starts a failover loop.
#[tokio::test]
async fn the_loser_of_a_race_attempts_no_insert() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let (winner, mut newest) = new_journal(&url(&database)).await;
    let control = connect(&database).await;
    database.psql(
        "create sequence attempts; \
         create function count_and_delay() returns trigger language plpgsql as \
         $$ begin perform nextval('attempts'); perform pg_sleep(0.5); return new; end $$; \
         create trigger attempt before insert on journal for each row execute function count_and_delay()",
    );
    let attempts = async || {
        let count = "select last_value - (not is_called)::int from attempts";
        control.query_one(count, &[]).await.expect("counted").get::<_, i64>(0)
    };

    // On a busy machine, the loser's wait for the winner can time out, so this allows several rounds.
    let is_quiet_round = async || {
        let (after, before) = (newest, attempts().await);
        newest = next(after, 1);
        let loser = PostgresDriver::new(&url(&database)).expect("a valid URL");
        let lose = async {
            wait_until_async("the winner inserts", async || attempts().await > before).await;
            loser.append(next(after, 2), b"loser", after).await
        };
        let (won, lost) = tokio::join!(winner.append(newest, b"winner", after), lose);
        assert_ne!(won.is_ok(), lost.is_ok());
        if lost.is_ok() {
            newest = next(after, 2);
        }
        attempts().await == before + 1
    };
    wait_until_async("only the winner attempts an insert", is_quiet_round).await;
}

/// If the wait for a replica is cancelled, the database reports a success with a warning. The entry may be lost with this database.
/// The database speaks German if it has translations, and hides warnings by default.
#[tokio::test]
async fn an_entry_without_its_replica_is_not_confirmed() {
    let database = Database::start(DatabaseKind::Postgres, None);
    database
        .psql("alter role postgres set lc_messages = 'C.UTF-8'; alter role postgres set client_min_messages = error");
    let error = connect(&database)
        .await
        .batch_execute("wrong")
        .await
        .expect_err("no SQL");
    let is_german = error.as_db_error().is_some_and(|error| error.severity() == "FEHLER");
    assert!(is_german || replacement("postgres").is_some(), "{error:?}");
    let (driver, zero) = new_journal(&url(&database)).await;
    let control = connect(&database).await;
    let set = |replicas: &str| format!("alter system set synchronous_standby_names = '{replicas}'");
    control.execute(&set("missing"), &[]).await.expect("set");
    control.execute("select pg_reload_conf()", &[]).await.expect("reloaded");
    let one = next(zero, 1);
    let result = interrupted(&control, driver.append(one, b"one", zero), "pg_cancel_backend").await;
    assert!(is_unknown(&result), "{result:?}");
    control.execute(&set(""), &[]).await.expect("set");
    control.execute("select pg_reload_conf()", &[]).await.expect("reloaded");
    assert_eq!(driver.append(one, b"one", zero).await, Ok(()));
}

/// A replica, which only reads, is skipped.
#[tokio::test]
async fn a_read_only_server_is_skipped() {
    let options = ["-c", "default_transaction_read_only=on"];
    let replica = Database::start_with(DatabaseKind::Postgres, &options);
    let primary = Database::start(DatabaseKind::Postgres, None);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", replica.port, primary.port);
    let (driver, zero) = new_journal(&format!("postgres://postgres:{PASSWORD}@{hosts}/postgres")).await;
    assert_eq!(driver.append(next(zero, 1), b"one", zero).await, Ok(()));
}

/// A warning at the login says nothing about an entry. The table is in the schema that the URL names.
#[tokio::test]
async fn a_warning_at_the_login_is_ignored() {
    let database = Database::start(DatabaseKind::Postgres, None);
    database.psql("create schema locks; alter role postgres set default_text_search_config = 'public.missing'");
    let (driver, zero) = new_journal(&format!("{}?prefix=locks.", url(&database))).await;
    assert_eq!(driver.append(next(zero, 1), b"one", zero).await, Ok(()));
    assert_eq!(database.psql("select count(*) from locks.journal"), "2");
}

/// A silent host does not hide the next one. Without a primary, the store describes the present state of each host.
#[tokio::test]
async fn each_host_is_tried_and_described() {
    let [mut first, second] = [(); 2].map(|()| Database::start(DatabaseKind::Postgres, None));
    let [one, two] = [&first, &second].map(|it| format!("127.0.0.1:{}", it.port));
    first.signal(Signal::STOP);
    let url = format!("postgres://postgres:{PASSWORD}@{one},{two}/postgres");
    let (shards, ids) = (ShardCount::new(1).expect("a power of two"), IdSource::system());
    let (store, _) = postgres::open(
        &url,
        SharedCredentials::default(),
        String::new(),
        shards,
        Clock::new(),
        &ids,
    )
    .await
    .expect("opened");
    let wait_for_problem = |expected: &str| {
        wait_until(expected, || {
            store.heartbeat();
            second.psql("show transaction_read_only") == "on"
                && store.status().problem.is_some_and(|problem| problem.contains(expected))
        })
    };
    second.set_in_postgres("default_transaction_read_only", "on");
    wait_for_problem(&format!(
        "{one}: the connection attempt timed out; {two}: database does not allow writes"
    ));
    first.kill();
    wait_for_problem(&format!("{one}: Connection refused"));
    second.set_in_postgres("default_transaction_read_only", "off");
    let mut role = store.info().role().expect("shared");
    role.wait_for(|role| *role == Role::Active).await.expect("open");
    assert_eq!(store.status().problem, None);
}

/// If the disk of the database is full, the journal is not damaged, and continues when there is space.
#[tokio::test]
async fn a_full_disk_is_reported() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let path = database.data.with_file_name("small");
    fs::create_dir(&path).expect("a folder");
    let _disk = SmallDisk::mount(&path);
    let control = connect(&database).await;
    let tablespace = format!("create tablespace small location '{}'", path.display());
    control.execute(&tablespace, &[]).await.expect("created");
    let default = "alter database postgres set default_tablespace = small";
    control.execute(default, &[]).await.expect("set");
    let (driver, mut last) = new_journal(&url(&database)).await;
    let filler = "create table filler as select md5(number::text) from generate_series(1, 4000) as number";
    connect(&database).await.execute(filler, &[]).await.expect("created");
    let entry = vec![7; 50_000];
    let result = loop {
        let id = next(last, 1);
        match driver.append(id, &entry, last).await {
            Ok(()) => last = id,
            result => break result,
        }
    };
    assert_eq!(result, Err(DriverError::Full));
    control.execute("drop table filler", &[]).await.expect("space");
    assert_eq!(driver.append(next(last, 1), &entry, last).await, Ok(()));
}

/// The durability is that of the database. A wrong password or parameter is reported at once, without the password.
#[tokio::test]
async fn settings_are_checked() {
    let database = Database::start_with(DatabaseKind::Postgres, &["-c", "fsync=off"]);
    let (driver, _) = new_journal(&url(&database)).await;
    let durability = driver.durability().await.expect("it responds");
    assert!(durability.contains("fsync=off"), "{durability}");
    let wrong = url(&database).replace(PASSWORD, "guess");
    let refused = PostgresDriver::new(&wrong).expect("a valid URL").newest().await;
    assert_matches!(&refused, Err(DriverError::Failed(text)) if !text.contains("guess"));
    for (parameter, problem) in [
        ("prefix=A", "prefix may only contain"),
        ("sslmode=always", "sslmode must be one of"),
        ("password_file=/missing", "password_file=/missing: No such file"),
        ("colour=red", "colour"),
    ] {
        let refused = PostgresDriver::new(&format!("{wrong}?{parameter}"))
            .err()
            .expect("invalid");
        let text = refused.to_string();
        assert!(text.contains(problem) && !text.contains("guess"), "{text}");
    }
}

/// The reported durability follows the replicas of the database.
#[test]
fn a_new_replica_changes_the_durability() {
    let database = Database::start_with(DatabaseKind::Postgres, &["-c", "fsync=on"]);
    let server = ServerProcess::start_with(&url(&database), "127.0.0.1:0");
    let is_asynchronous = || {
        let info = Command::new("curl")
            .arg(format!("{}/v1/info", server.endpoint))
            .output();
        String::from_utf8_lossy(&info.expect("it runs").stdout).contains("asynchronous")
    };
    assert!(!is_asynchronous());
    let _replica = database.start_postgres_replica();
    database.set_in_postgres("synchronous_standby_names", "");
    wait_until("the new durability is reported", is_asynchronous);
    database.set_in_postgres("synchronous_standby_names", "*");
    wait_until("the earlier durability is reported", || !is_asynchronous());
}

/// psql would only use the second host of such a URL.
#[test]
fn a_url_with_two_kinds_of_hosts_creates_no_store() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let mut serve = serve_command(&["--http=off", "--store"]);
    serve.arg(url(&database) + "?host=/nowhere");
    let refused = serve.output().expect("it runs");
    assert_eq!(refused.status.code(), Some(78), "{refused:?}");
    assert_eq!(database.psql("select to_regclass('journal')"), "");
    drop(ServerProcess::start_with(&url(&database), "127.0.0.1:0"));
    let (_server, log) = ServerProcess::spawn_with_log(&mut serve);
    assert!(
        log.map_while(Result::ok)
            .any(|line| line.contains("psql uses only the parameter"))
    );
}

/// The commands in the manual of PostgreSQL create such a certificate.
#[test]
fn a_certificate_of_version_1_is_explained() {
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = (&folder.path().join("own"), &folder.path().join("key"));
    let script = "umask 077 && openssl genrsa -out key 2048 && \
                  openssl req -new -key key -subj /CN=localhost | openssl x509 -req -signkey key -out own";
    let made = Command::new("sh").args(["-c", script]).current_dir(&folder).output();
    assert!(made.as_ref().is_ok_and(|it| it.status.success()), "{made:?}");
    let database = Database::start(DatabaseKind::Postgres, Some(Certificate { certificate, key }));
    for (parameters, is_plain) in [("sslmode=verify-ca&sslrootcert=own", false), ("sslmode=prefer", true)] {
        let mut inspect = ticketlock_command();
        inspect
            .args(["inspect", &format!("{}?{parameters}", url(&database))])
            .current_dir(&folder);
        let stderr = String::from_utf8(inspect.output().expect("it runs").stderr).expect("text");
        assert!(
            stderr.contains("X.509 version 1") && !stderr.contains("sslrootcert=FILE"),
            "{stderr}"
        );
        assert_eq!(stderr.contains("is unencrypted"), is_plain, "{stderr}");
    }
}

/// A database without encryption is refused if the URL requires it.
#[tokio::test]
async fn encryption_is_not_skipped() {
    let database = Database::start(DatabaseKind::Postgres, None);
    new_journal(&url(&database)).await;
    let encrypted = format!("{}?sslmode=verify-full", url(&database));
    let refused = PostgresDriver::new(&encrypted).expect("a valid URL").newest().await;
    assert_matches!(&refused, Err(error) if error.to_string().contains("TLS"));
}

/// The start of a URL, its parameters, a variable of the environment, and a part of the expected error. The host
/// 0.0.0.0 counts as remote, but reaches this machine.
const TLS_CASES: &str = "\
    app:a?b@localhost |                                         |                       | connected
    app:a?b@localhost | sslmode=disable                         |                       | no encryption
    app:a?b@localhost | sslmode=require                         |                       | sslrootcert=FILE
    app:a?b@localhost |                                         | PGSSLMODE=verify-full | sslrootcert=FILE
    app:a?b@localhost | sslmode=require                         | PGSSLMODE=prefer      | sslrootcert=FILE
    app:a?b@localhost | sslrootcert=system                      | SSL_CERT_FILE=own     | connected
    app:a?b@localhost | sslrootcert=own&channel_binding=require |                       | connected
    app:a?b@localhost | sslmode=verify-ca&sslrootcert=other     |                       | invalid peer
    app:a?b@127.0.0.1 | sslmode=verify-ca&sslrootcert=own       |                       | connected
    app:a?b@127.0.0.1 | sslmode=require&sslrootcert=own         |                       | connected
    app:a?b@127.0.0.1 | sslmode=verify-full&sslrootcert=own     |                       | for name
    app:a?b@127.0.0.1 | sslmode=require                         | SSL_CERT_FILE=own     | for name
    app:a?b@127.0.0.1 | sslmode=require                         | PGSSLROOTCERT=own     | for name
    app@localhost     | target_session_attrs=primary            | PGPASSWORD=a?b        | connected
    app@localhost     | password_file=password                  | PGPASSWORD=wrong      | connected
    app:a?b@0.0.0.0   |                                         |                       | sslmode=disable
    app:a?b@0.0.0.0   |                                         | PGSSLROOTCERT=own     | for name
    app:a?b@0.0.0.0   |                                         | PGSSLMODE=prefer      | connected
    plain@0.0.0.0     |                                         |                       | sslmode=disable
    plain@0.0.0.0     | sslmode=disable                         |                       | connected
    plain@localhost   | sslmode=prefer                          |                       | connected
    signed@localhost  |                                         |                       | client certificate
    signed@localhost  | sslcert=own&sslkey=key                  |                       | connected";

/// A trusted self-signed certificate must still be valid for a server.
#[test]
fn a_trusted_client_certificate_is_not_accepted_from_the_database() {
    let folder = tempfile::tempdir().expect("a folder");
    let (certificate, key) = (&folder.path().join("own"), &folder.path().join("key"));
    let for_clients = Certified::authority_with(&["localhost"], |parameters| {
        parameters.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    });
    for_clients.write(certificate, key);
    let database = Database::start(DatabaseKind::Postgres, Some(Certificate { certificate, key }));

    let url = format!("{}?sslmode=verify-ca&sslrootcert=own", url(&database));
    let output = ticketlock_command()
        .args(["inspect", &url])
        .current_dir(&folder)
        .output();
    let stderr = String::from_utf8(output.expect("it runs").stderr).expect("text");
    assert!(stderr.contains("InvalidPurpose"), "{stderr}");
}

/// Each setting for TLS gives the protection that the manual describes.
#[test]
fn connections_can_be_encrypted() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let (certificate, key) = (&path("own"), &path("key"));
    for name in ["other", "own"] {
        Certified::authority(&["localhost"]).write(path(name), key);
    }
    fs::write(path("password"), "\u{feff}a?b\r\n").expect("written");
    let database = Database::start(DatabaseKind::Postgres, Some(Certificate { certificate, key }));
    database.psql("create user app password 'a?b'; create user plain; create user signed");
    let rules = "hostssl all app,postgres all scram-sha-256\nhostnossl all plain all trust\n\
                 hostssl all signed all trust clientcert=verify-ca";
    fs::write(database.data.join("pg_hba.conf"), rules).expect("written");
    database.set_in_postgres("ssl_ca_file", &certificate.display().to_string());
    for case in TLS_CASES.replace("connected", "does not contain a store").lines() {
        let columns: Vec<_> = case.split('|').map(str::trim).collect();
        let [start, parameters, variable, expected] = columns.try_into().expect("four columns");
        let url = format!("postgres://{start}:{}/postgres?{parameters}", database.port);
        let mut inspect = ticketlock_command();
        inspect
            .args(["inspect", &url])
            .current_dir(&folder)
            .envs(variable.split_once('='));
        let stderr = String::from_utf8(inspect.output().expect("it runs").stderr).expect("text");
        assert!(
            stderr.contains(expected) && !stderr.contains("a?b"),
            "{variable} {url}: {stderr}"
        );
    }
}

/// Goal: if the user may not create the table, the error names a statement, after which the server starts.
#[test]
fn a_missing_privilege_is_explained_with_its_statement() {
    let database = Database::start(DatabaseKind::Postgres, None);
    database.psql("create schema locks");
    for (user, setup, parameters, expected) in [
        (
            "app",
            "revoke create on schema public from public",
            "",
            "public TO app;",
        ),
        ("other", "select", "?prefix=locks.", "locks TO other;"),
        (
            "Lock-Server",
            "revoke usage on schema public from public",
            "?prefix=own_",
            "public TO \"Lock-Server\";",
        ),
    ] {
        database.psql(&format!("create user \"{user}\" password '{PASSWORD}'; {setup}"));
        let url = format!(
            "postgres://{user}:{PASSWORD}@127.0.0.1:{}/postgres{parameters}",
            database.port
        );
        let mut serve = serve_command(&["--store", &url]);
        serve.args(["--log", "error"]);
        let output = serve.output().expect("it runs");
        let error = String::from_utf8(output.stderr).expect("text");
        assert!(
            error.contains("to database postgres") && !error.contains(PASSWORD),
            "{error}"
        );
        let statement = error.split('`').nth(1).expect("a statement");
        assert_eq!(statement, format!("GRANT USAGE, CREATE ON SCHEMA {expected}"));

        database.psql(statement);
        let server = ServerProcess::spawn(&mut serve);
        let locked = server.run(&["lock", "job", "--wait", "60s", "--", "true"]);
        assert!(locked.status.success(), "{locked:?}");
    }
}
