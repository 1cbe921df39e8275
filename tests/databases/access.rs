//! Goal: a standby warns while its access tokens or rules differ from those of the active server, and reveals none of them.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::programs::{serve_command, ticketlock_command};
use test_support::wait::{wait_until, wait_until_async};
use ticketlock::internals::store::journal::JournalDriver as _;
use ticketlock::internals::store::postgres::PostgresDriver;

const ACTIVE: &str = "became the active server";
const DIFFERENT: &str = "differ from those of the active server";
const SAME_AGAIN: &str = "the same access tokens and rules as the active server again";
const RULE: &str = "[[rule]]\nidentity = '*'\nprefix = 'payroll/'\nallow = ['acquire']\n";

/// A server whose log and access file are in a folder of its own.
struct LoggedServer {
    process: ServerProcess,
    folder: TempDir,
}

impl LoggedServer {
    fn start(store: &str, access: Option<&str>) -> Self {
        let folder = TempDir::new().expect("a folder");
        let mut serve = serve_command(&["--store", store]);
        serve.current_dir(&folder);
        serve.stderr(fs::File::create(folder.path().join("log")).expect("created"));
        if let Some(text) = access {
            fs::write(folder.path().join("access.toml"), text).expect("written");
            serve.args(["--access", "access.toml"]);
        }
        let process = ServerProcess::spawn(&mut serve);
        Self { process, folder }
    }

    fn access_file(&self) -> PathBuf {
        self.folder.path().join("access.toml")
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).expect("a log")
    }
}

/// Waits until the servers have logged a message this often. On a busy machine they can change roles, so either of them may log it.
fn wait_for_message(servers: &[&LoggedServer], message: &str, count: usize) {
    let log = || servers.iter().map(|server| server.log()).collect::<String>();
    wait_until(&format!("the log has {message:?}"), || {
        log().matches(message).count() >= count
    });
}

/// Adds an access token to a file, and returns it.
fn new_token(file: &Path) -> String {
    let mut command = ticketlock_command();
    let output = command.args(["new-token", "treasurer", "--access"]).arg(file).output();
    let token = String::from_utf8(output.expect("it runs").stdout).expect("text");
    token.trim().to_owned()
}

fn check_changed_files(store: &str) {
    let active = LoggedServer::start(store, Some(RULE));
    wait_for_message(&[&active], ACTIVE, 1);
    let standby = LoggedServer::start(store, Some(RULE));
    let both = [&active, &standby];

    let token = new_token(&active.access_file());
    wait_for_message(&both, DIFFERENT, 1);
    let file = fs::read_to_string(active.access_file()).expect("read");
    fs::write(standby.access_file(), format!("# A copy.\n{file}")).expect("written");
    wait_for_message(&both, SAME_AGAIN, 1);
    fs::write(standby.access_file(), file.replace("acquire", "inspect")).expect("written");
    wait_for_message(&both, DIFFERENT, 2);

    let log = active.log() + &standby.log();
    for secret in [
        &token,
        &ticketlock::internals::access::hash(&token),
        "treasurer",
        "payroll",
    ] {
        assert!(!log.contains(secret), "{secret}: {log}");
    }
}

#[test]
fn a_standby_on_postgres_compares_the_access_files() {
    let database = Database::start(DatabaseKind::Postgres, None);
    check_changed_files(&database.postgres_url());
}

#[test]
fn a_standby_on_etcd_compares_the_access_files() {
    let database = Database::start(DatabaseKind::Etcd, None);
    check_changed_files(&format!("etcd://127.0.0.1:{}", database.port));
}

/// Goal: a standby without an access file warns, too. A server does not warn about the file that it had before its restart.
#[test]
fn only_running_servers_are_compared() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let active = LoggedServer::start(&store, Some(RULE));
    wait_for_message(&[&active], ACTIVE, 1);
    let standby = LoggedServer::start(&store, None);
    wait_for_message(&[&active, &standby], DIFFERENT, 1);
    let log = active.log() + &standby.log();
    let warning = log.lines().find(|line| line.contains(DIFFERENT)).expect("a warning");
    let names = |server: &LoggedServer| warning.contains(&server.process.endpoint);
    assert!(names(&active) || names(&standby), "{warning}");

    drop(standby);
    drop(active);
    let restarted = LoggedServer::start(&store, Some(&RULE.replace("acquire", "inspect")));
    wait_for_message(&[&restarted], ACTIVE, 1);
    assert!(!restarted.log().contains(DIFFERENT), "{}", restarted.log());
}

/// Returns the digest that a server with this access file writes into a new journal.
async fn stored_digest(database: &Database, text: &str) -> u64 {
    let store = format!("{}?prefix=store{}_", database.postgres_url(), fastrand::u64(..));
    let _server = LoggedServer::start(&store, Some(text));
    let driver = PostgresDriver::new(&store).expect("a valid URL");
    let read_digest = async || {
        let (_, digest) = driver.newest_with_access().await.ok()?;
        digest
    };
    wait_until_async("an entry has a digest", read_digest).await
}

/// Goal: the stored digest changes with the meaning of the file, but neither with its form nor with the release.
#[tokio::test]
async fn the_digest_depends_only_on_tokens_and_permissions() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let hash = "a".repeat(64);
    let token = format!("[[token]]\nidentity = 'jobs'\nsha256 = '{hash}'\nexpires = 2027-01-31\n");
    let rule = "[[rule]]\nidentity = 'jobs'\nprefix = 'jobs/'\n";
    let file = format!("{token}{rule}allow = ['acquire', 'inspect']\n");
    let digest = stored_digest(&database, &file).await;
    assert_eq!(digest, 0xaf75_b337_6a4e_0ee4);

    let rearranged = format!("# A comment.\n{rule}allow = ['inspect']\n{rule}allow = ['acquire']\n{token}");
    assert_eq!(stored_digest(&database, &rearranged).await, digest);
    for (old, new) in [
        ("aaaa'", "aaab'"),
        ("2027", "2028"),
        ("'jobs'\nsha256", "'ann'\nsha256"),
        ("'jobs'\nprefix", "'ann'\nprefix"),
        ("jobs/", "job"),
        ("inspect", "revoke"),
    ] {
        assert_ne!(stored_digest(&database, &file.replace(old, new)).await, digest, "{new}");
    }
}
