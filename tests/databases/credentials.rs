//! Goal: a database's password, CA and client certificate can be rotated under running servers, and a mistake in one of their files
//! raises a warning instead of causing an outage.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::databases::app_user::{NEW_PASSWORD, OLD_PASSWORD};
use test_support::databases::{Certificate, Database, DatabaseKind};
use test_support::lock_job::LockJob;
use test_support::programs::serve_command;
use test_support::wait::{outlast, wait_until};

const DEFAULT_LEASE: Duration = Duration::from_secs(30);
const RELOADED: &str = "configuration reloaded";
const NOT_RELOADED: &str = "but the database credential files cannot be used";
/// Valid PEM that does not contain a certificate.
const DAMAGED_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

/// Returns the URL for the user `app`, with files that are relative to the server's directory.
fn store_url(database: &Database, password_file: &str, ca_file: Option<&str>) -> String {
    let Database { port, tls_port, .. } = database;
    let start = match (database.kind, ca_file) {
        (DatabaseKind::Etcd, None) => format!("etcd://app@127.0.0.1:{port}?"),
        (DatabaseKind::Etcd, Some(ca)) => format!("etcd://app@127.0.0.1:{tls_port}?ca_file={ca}&"),
        (_, None) => format!("postgres://app@127.0.0.1:{port}/postgres?"),
        (_, Some(ca)) => format!("postgres://app@127.0.0.1:{port}/postgres?sslrootcert={ca}&"),
    };
    format!("{start}password_file={password_file}")
}

/// A directory with the credential files and the log of one server.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        let host = Self(TempDir::new().expect("a directory"));
        host.write("password", OLD_PASSWORD.text);
        host.write("log", "");
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).expect("written");
        fs::rename(self.path("new"), self.path(name)).expect("renamed");
    }

    fn serve_command(&self, store: &str) -> Command {
        let mut serve = serve_command(&["--store", store, "--wait-for-store=60s"]);
        serve.current_dir(self.0.path());
        serve.stderr(fs::File::create(self.path("log")).expect("created"));
        serve
    }

    fn serve(&self, store: &str) -> ServerProcess {
        ServerProcess::spawn(&mut self.serve_command(store))
    }

    /// Starts a database that has TLS and presents `certificate`.
    fn start_database(&self, kind: DatabaseKind, certificate: &Certified) -> Database {
        let [chain, key] = &["database.pem", "database.key"].map(|name| self.path(name));
        certificate.write(chain, key);
        Database::start_with_app_user(
            kind,
            Some(Certificate {
                certificate: chain,
                key,
            }),
        )
    }

    fn log(&self) -> String {
        let log = fs::read_to_string(self.path("log")).expect("a log");
        assert!(
            !log.contains(OLD_PASSWORD.text) && !log.contains(NEW_PASSWORD.text),
            "{log}"
        );
        log
    }

    /// Sends SIGHUP, and returns the log line with the result.
    fn reload(&self, server: &ServerProcess) -> String {
        let results = || {
            let log = self.log();
            let is_result = |line: &&str| line.contains(RELOADED) || line.contains(NOT_RELOADED);
            Vec::from_iter(log.lines().filter(is_result).map(str::to_owned))
        };
        let earlier = results().len();
        kill_process(Pid::from_child(&server.child), Signal::HUP).expect("the process runs");
        wait_until("the reload is logged", || results().get(earlier).cloned())
    }

    /// Reloads until the result contains `expected`. The first test login can time out on a busy machine.
    fn expect_reload(&self, server: &ServerProcess, expected: &str) {
        wait_until(&format!("a reload reports {expected:?}"), || {
            self.reload(server).contains(expected)
        });
        let warns = expected != RELOADED;
        wait_until(&format!("the warning is {warns}"), || has_warning(server) == warns);
    }
}

/// Returns true if the metric for the alert `TicketlockReloadFailed` is set.
fn has_warning(server: &ServerProcess) -> bool {
    let mut words = server.announcement.split_whitespace();
    let http = words.find_map(|word| word.strip_prefix("http=")).expect("an address");
    let curl = Command::new("curl")
        .args(["--noproxy", "*", &format!("http://{http}/metrics")])
        .output();
    let metrics = String::from_utf8(curl.expect("it runs").stdout).expect("text");
    let mut lines = metrics.lines();
    lines
        .find(|line| line.contains("kind=\"reload_failed\""))
        .expect("the metric")
        .ends_with(" 1")
}

/// Returns a command that uses all of these servers.
fn command(servers: &[&ServerProcess], args: &[&str]) -> Command {
    let endpoints = Vec::from_iter(servers.iter().map(|server| server.endpoint.as_str()));
    let mut command = servers.first().expect("a server").command(args);
    command.env("TICKETLOCK_ENDPOINT", endpoints.join(","));
    command
}

#[track_caller]
fn expect_grant(servers: &[&ServerProcess]) {
    let output = command(servers, &["lock", "probe", "--wait=60s", "true"]).output();
    assert!(output.as_ref().is_ok_and(|it| it.status.success()), "{output:?}");
}

/// Kills the active server, and returns the other one.
fn fail_over([first, second]: [ServerProcess; 2]) -> ServerProcess {
    let health = command(&[&first, &second], &["health", "-o", "json"]).output();
    let health: serde_json::Value = serde_json::from_slice(&health.expect("it runs").stdout).expect("JSON");
    let active = health.get("server").and_then(|url| url.as_str()).expect("a URL");
    if first.endpoint == active { second } else { first }
}

fn create_named_pipe(path: &Path) {
    assert!(Command::new("mkfifo").arg(path).status().expect("it runs").success());
}

/// Follows docs/operate/database-credentials.md. The holder and the waiter must outlast the rotation, a restart of the database and a
/// failover.
fn check_password_rotation(kind: DatabaseKind) {
    let mut database = Database::start_with_app_user(kind, None);
    let hosts = [Host::new(), Host::new()];
    let servers = hosts
        .each_ref()
        .map(|host| host.serve(&store_url(&database, "password", None)));
    let both = servers.each_ref();
    let holding = command(&both, &["lock", "k", "--", "sh", "-c", "echo holding; cat"]);
    let mut holder = LockJob::spawn(holding, "holding");
    let mut waiter = LockJob::spawn(command(&both, &["lock", "k", "echo", "its turn"]), "waiting for");

    for host in &hosts {
        host.write("password", NEW_PASSWORD.text);
    }
    for server in both {
        wait_until("the server has loaded the new password", || has_warning(server));
    }
    database.set_app_password(NEW_PASSWORD);
    let rotated = Instant::now();
    expect_grant(&both);
    for (host, server) in hosts.iter().zip(both) {
        host.expect_reload(server, RELOADED);
        assert!(host.log().contains("the database accepted the new password"));
    }

    database.disconnect_app();
    expect_grant(&both);
    outlast(DEFAULT_LEASE.saturating_sub(rotated.elapsed()));
    let standby = fail_over(servers);
    expect_grant(&[&standby]);

    assert_eq!(
        waiter.child.try_wait().expect("a status"),
        None,
        "the waiter is still queued"
    );
    drop(holder.child.stdin.take());
    assert!(
        holder.child.wait().expect("it ends").success(),
        "the holder kept its lock"
    );
    waiter.expect("its turn");
    assert!(waiter.child.wait().expect("it ends").success());
}

#[test]
fn a_password_rotation_loses_nothing_in_postgres() {
    check_password_rotation(DatabaseKind::Postgres);
}

#[test]
fn a_password_rotation_loses_nothing_in_etcd() {
    check_password_rotation(DatabaseKind::Etcd);
}

/// While only the file has the new password, servers warn, but survive a restart of the database and a failover.
fn check_unfinished_rotation(kind: DatabaseKind) {
    let mut database = Database::start_with_app_user(kind, None);
    let hosts = [Host::new(), Host::new()];
    let servers = hosts
        .each_ref()
        .map(|host| host.serve(&store_url(&database, "password", None)));
    expect_grant(&servers.each_ref());

    for host in &hosts {
        host.write("password", NEW_PASSWORD.text);
    }
    for (host, server) in hosts.iter().zip(&servers) {
        wait_until("the server warns without a signal", || has_warning(server));
        host.expect_reload(server, "the database rejected the password in password_file");
    }
    database.disconnect_app();
    expect_grant(&servers.each_ref());

    // In etcd, the next active server restores the reserve with a client of its own.
    let reserve = "ticketlock/reserve/3";
    if kind == DatabaseKind::Etcd {
        database.etcdctl_as_root(&format!("del {reserve}"));
    }
    let standby = fail_over(servers);
    expect_grant(&[&standby]);
    if kind == DatabaseKind::Etcd {
        wait_until("the reserve exists again", || {
            database.etcdctl_as_root(&format!("get --keys-only {reserve}")) == reserve
        });
    }

    assert!(has_warning(&standby));
    database.set_app_password(NEW_PASSWORD);
    if kind == DatabaseKind::Postgres {
        // Established connections outlive the change, so the server would only notice it when its backoff expires.
        database.disconnect_app();
    }
    wait_until("the warning ends without a signal", || !has_warning(&standby));
    expect_grant(&[&standby]);
}

#[test]
fn the_previous_password_is_used_until_postgres_accepts_the_new_one() {
    check_unfinished_rotation(DatabaseKind::Postgres);
}

#[test]
fn the_previous_password_is_used_until_etcd_accepts_the_new_one() {
    check_unfinished_rotation(DatabaseKind::Etcd);
}

/// If PostgreSQL delays each rejection for longer than the server waits for a connection, the server still gets to the other password.
#[test]
fn slow_rejections_do_not_hide_the_valid_password() {
    let mut database = Database::start_with_app_user(DatabaseKind::Postgres, None);
    database.psql("alter system set shared_preload_libraries = auth_delay");
    database.disconnect_app();
    database.psql("alter system set auth_delay.milliseconds = 20000");
    let host = Host::new();
    let server = host.serve(&store_url(&database, "password", None));

    host.write("password", NEW_PASSWORD.text);
    database.disconnect_app();
    expect_grant(&[&server]);

    database.set_app_password(NEW_PASSWORD);
    database.disconnect_app();
    expect_grant(&[&server]);
    wait_until("the warning ends", || !has_warning(&server));
}

/// The ways in which a file can become unusable.
#[derive(Clone, Copy)]
enum Fault<'a> {
    Missing,
    NamedPipe,
    Contents(&'a str),
}

/// Breaks a file, expects a warning with this reason, and checks that the server can still reconnect.
fn check_fault(
    host: &Host,
    server: &ServerProcess,
    database: &mut Database,
    name: &str,
    fault: Fault<'_>,
    reason: &str,
) {
    let original = fs::read_to_string(host.path(name)).expect("a file");
    fs::remove_file(host.path(name)).expect("removed");
    match fault {
        Fault::Missing => {}
        Fault::NamedPipe => create_named_pipe(&host.path(name)),
        Fault::Contents(text) => host.write(name, text),
    }
    host.expect_reload(server, reason);

    database.disconnect_app();
    expect_grant(&[server]);

    host.write(name, &original);
    host.expect_reload(server, RELOADED);
}

fn check_unusable_files(kind: DatabaseKind) {
    let host = Host::new();
    let certificate = Certified::self_signed(&["127.0.0.1"]);
    let mut database = host.start_database(kind, &certificate);
    host.write("ca", &certificate.certificate);
    let server = host.serve(&store_url(&database, "password", Some("ca")));

    for (name, fault, reason) in [
        ("password", Fault::Missing, "password: No such file"),
        ("password", Fault::Contents("\n"), "password: the password is empty"),
        ("password", Fault::NamedPipe, "password: no longer a regular file"),
        ("ca", Fault::Missing, "ca: No such file"),
        ("ca", Fault::Contents("text"), "ca: cannot read the certificate"),
        (
            "ca",
            Fault::Contents(DAMAGED_CERTIFICATE),
            "ca: certificate 1 is corrupt",
        ),
    ] {
        check_fault(&host, &server, &mut database, name, fault, reason);
    }
}

#[test]
fn unusable_files_keep_their_last_good_contents_in_postgres() {
    check_unusable_files(DatabaseKind::Postgres);
}

#[test]
fn unusable_files_keep_their_last_good_contents_in_etcd() {
    check_unusable_files(DatabaseKind::Etcd);
}

/// New connections trust exactly the last good contents of the CA file: neither the system's roots nor a CA that was removed.
fn check_ca_rotation(kind: DatabaseKind) {
    let host = Host::new();
    let [old, new] = [(); 2].map(|()| Certified::self_signed(&["127.0.0.1"]));
    let mut database = host.start_database(kind, &old);
    let url = store_url(&database, "password", Some("ca"));
    let mut switch_to = |certificate: &Certified| {
        certificate.write(host.path("database.pem"), host.path("database.key"));
        database.disconnect_app();
    };
    host.write("ca", &old.certificate);
    host.write("system", &new.certificate);
    let mut serve = host.serve_command(&url);
    let server = ServerProcess::spawn(serve.env("SSL_CERT_FILE", host.path("system")));
    expect_grant(&[&server]);

    fs::remove_file(host.path("ca")).expect("removed");
    switch_to(&new);
    wait_until("the certificate is rejected", || {
        host.log().contains("invalid peer certificate")
    });

    host.write("ca", &format!("{}{}", old.certificate, new.certificate));
    expect_grant(&[&server]);
    host.expect_reload(&server, RELOADED);

    // A wrong CA is reported while the established connections still work.
    host.write("ca", &old.certificate);
    host.expect_reload(&server, "invalid peer certificate");
    expect_grant(&[&server]);

    switch_to(&old);
    expect_grant(&[&server]);
    host.expect_reload(&server, RELOADED);
}

#[test]
fn the_ca_can_be_rotated_in_postgres() {
    check_ca_rotation(DatabaseKind::Postgres);
}

#[test]
fn the_ca_can_be_rotated_in_etcd() {
    check_ca_rotation(DatabaseKind::Etcd);
}

/// A client certificate only replaces the previous one together with its key.
#[test]
fn the_client_certificate_can_be_rotated() {
    let host = Host::new();
    let certificate = Certified::self_signed(&["127.0.0.1"]);
    let mut database = host.start_database(DatabaseKind::Postgres, &certificate);
    let [old, new] = [(); 2].map(|()| Certified::authority(&["app"]));
    host.write("ca", &certificate.certificate);
    host.write("client-ca", &old.certificate);
    old.write(host.path("cert"), host.path("key"));
    let rules = "hostssl all app all scram-sha-256 clientcert=verify-ca\nhost all postgres all scram-sha-256";
    fs::write(database.data.join("pg_hba.conf"), rules).expect("written");
    database.set_in_postgres("ssl_ca_file", &host.path("client-ca").display().to_string());
    let server = host.serve(&(store_url(&database, "password", Some("ca")) + "&sslcert=cert&sslkey=key"));

    for (name, fault, reason) in [
        (
            "cert",
            Fault::Contents(&new.certificate),
            "does not match the private key",
        ),
        ("key", Fault::Missing, "key: No such file"),
    ] {
        check_fault(&host, &server, &mut database, name, fault, reason);
    }

    new.write(host.path("cert"), host.path("key"));
    host.write("client-ca", &new.certificate);
    database.disconnect_app();
    expect_grant(&[&server]);
    host.expect_reload(&server, RELOADED);
}

/// A pipe is read once, even if the server has to wait for its database and later reconnects.
fn check_pipes(kind: DatabaseKind) {
    let host = Host::new();
    let certificate = Certified::self_signed(&["127.0.0.1"]);
    let mut database = host.start_database(kind, &certificate);
    database.kill();

    let (password, mut writer) = std::io::pipe().expect("a pipe");
    writeln!(writer, "{}", OLD_PASSWORD.text).expect("written");
    drop(writer);
    let ca = host.path("ca");
    create_named_pipe(&ca);
    std::thread::spawn(move || {
        // Later readers find the pipe empty. Without a writer, they would hang this test.
        let mut text = certificate.certificate;
        while let Ok(mut pipe) = fs::File::options().write(true).open(&ca) {
            pipe.write_all(std::mem::take(&mut text).as_bytes()).expect("written");
        }
    });

    let mut serve = host.serve_command(&store_url(&database, "/dev/fd/0", Some("ca")));
    let server = std::thread::scope(|scope| {
        let starting = scope.spawn(|| ServerProcess::spawn(serve.stdin(password)));
        wait_until("the first attempt has failed", || {
            host.log().contains("waiting for the database")
        });
        database.restart();
        starting.join().expect("the server starts")
    });
    expect_grant(&[&server]);

    database.disconnect_app();
    expect_grant(&[&server]);
    assert!(host.reload(&server).contains(RELOADED));
    assert!(!has_warning(&server));
}

#[test]
fn pipes_are_read_once_for_postgres() {
    check_pipes(DatabaseKind::Postgres);
}

#[test]
fn pipes_are_read_once_for_etcd() {
    check_pipes(DatabaseKind::Etcd);
}
