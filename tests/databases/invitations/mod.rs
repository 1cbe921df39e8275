//! Goal: invitations and removals apply on every server of a shared store, although nobody copies an access file.

#![expect(clippy::expect_used, reason = "tests")]

mod site;

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Stdio;

use futures_util::future::join_all;
use rustix::process::Signal;
use site::Site;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::lock_job::LockJob;
use test_support::programs::serve_command;
use test_support::wait::{wait_until, wait_until_async};
use ticketlock::internals::access::hash;
use ticketlock::internals::store::journal::JournalDriver as _;
use ticketlock::internals::store::postgres::PostgresDriver;
use ticketlock_client::{Client, Outcome};

const DIFFERS: &str = "other access tokens or rules than the active server";

fn id_of(token: &str) -> String {
    hash(token).chars().take(8).collect()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing from: {text}");
}

fn check_failovers(kind: DatabaseKind) {
    let mut site = Site::new(kind);
    let removed_from_file = site.first.add("ml --prefix=ml/");
    let old = site.first.add("payments --prefix=payments/");
    site.start();

    let added = site.first.add("ads --prefix=ads/");
    let removed_from_store = site.first.add("search --prefix=search/");
    let rotated = site.first.add("payments");
    for name in ["ml", "search", &id_of(&old)] {
        site.first.invite(&format!("--remove {name}"), 0);
    }
    assert!(!site.first.read("access.toml").contains("ml/"));
    assert_has(&site.second.read("access.toml"), "ml/");

    let mut lock = site.client(&rotated, &["lock", "payments/job", "--ttl=5m", "--"]);
    lock.args(["sh", "-c", "echo holding; read line; true"])
        .stdin(Stdio::piped());
    let mut holder = LockJob::spawn(lock, "holding");
    let check = |site: &Site| {
        assert!(site.may_lock(&added, "ads/a"));
        assert!(site.may_lock(&rotated, "payments/a"));
        assert!(!site.may_lock(&old, "payments/a"));
        assert!(!site.may_lock(&removed_from_file, "ml/a"));
        assert!(!site.may_lock(&removed_from_store, "search/a"));
        let rival = site
            .client(&rotated, &["lock", "payments/job", "--no-wait", "--", "true"])
            .output();
        assert_eq!(rival.expect("it runs").status.code(), Some(75));
    };
    check(&site);

    // After an odd number of failovers, the server with the stale file is active.
    for signal in [Signal::TERM, Signal::KILL, Signal::KILL] {
        site.fail_over(signal);
        check(&site);
    }
    site.first
        .write("access.toml", &(site.first.read("access.toml") + "# Rewritten.\n"));
    site.first.reload();
    check(&site);

    for _ in 0..2 {
        site.second.stop(Signal::TERM);
        site.first.stop(Signal::TERM);
        std::mem::swap(&mut site.first, &mut site.second);
        site.first.start_active();
        site.second.start();
        check(&site);
    }

    drop(holder.child.stdin.take());
    assert!(holder.child.wait().expect("it ends").success());
}

#[test]
fn teams_survive_failovers_on_postgres() {
    check_failovers(DatabaseKind::Postgres);
}

#[test]
fn teams_survive_failovers_on_etcd() {
    check_failovers(DatabaseKind::Etcd);
}

#[test]
fn changes_are_listed_and_audited_and_a_standby_refuses_them() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.first.add("ml --prefix=ml/");
    site.start();
    let token = site.first.add("ads --prefix=ads/");
    assert!(!site.first.read("access.toml").contains("ads"));

    let sources = |list: String| {
        let rows = list.lines().filter(|line| line.contains("keys that start"));
        Vec::from_iter(rows.map(|row| row.split_whitespace().skip(1).take(3).collect::<Vec<_>>().join(" ")))
    };
    let expected = ["ads never store", "ml never file"];
    assert_eq!(sources(site.first.invite("--list", 0)), expected);
    wait_until("the standby has the invitation", || {
        sources(site.second.invite("--list", 0)) == expected
    });
    for arguments in [
        "--remove ml",
        "--export",
        "ann --operator --address=https://a.example.com:1",
    ] {
        assert_has(&site.second.invite(arguments, 64), &site.first.endpoint);
    }
    assert_has(&site.first.invite("--remove nobody", 64), "no invitation matches");
    let widening = "ads --prefix=more/ --address=https://a.example.com:1";
    assert_has(&site.first.invite(widening, 64), "already exists");

    site.first.invite("--remove ml", 0);
    let audit = site.first.read("audit.log");
    for part in ["ChangeAccess", "\"ads/\"", &id_of(&token), "\"ml\"", "committed"] {
        assert_has(&audit, part);
    }
    assert!(!audit.contains(&hash(&token)) && !audit.contains(&token), "{audit}");
}

#[test]
fn concurrent_invitations_are_all_stored() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.first.start_active();
    let site = &site;
    std::thread::scope(|scope| {
        for team in 0..6 {
            scope.spawn(move || site.first.add(&format!("team{team} --prefix={team}/")));
        }
    });
    assert_eq!(site.first.invite("--list", 0).matches(" store ").count(), 6);
}

/// Goal: a removal needs the store, but neither the audit log nor an access file that can be edited.
#[test]
fn only_the_store_can_block_a_removal() {
    let mut site = Site::new(DatabaseKind::Postgres);
    let file = format!(
        "token = [{{ identity = 'ml', sha256 = '{}' }}]\nrule = [{{ identity = 'ml', allow = ['acquire'] }}]\n",
        hash("secret")
    );
    site.first.write("access.toml", &file);
    site.first.start_active();
    site.first.add("ads --prefix=ads/");
    assert!(site.may_lock("secret", "a"));

    fs::remove_file(site.first.path("audit.log")).expect("removed");
    fs::create_dir(site.first.path("audit.log")).expect("created");
    let refusal = site
        .first
        .invite("ann --operator --address=https://a.example.com:1", 69);
    assert_has(&refusal, "audit log");
    site.first.invite("--remove ml", 0);
    assert_eq!(site.first.read("access.toml"), file);
    assert!(!site.may_lock("secret", "a"));

    site.database.kill();
    let mut remove = site.first.command("invite --config=ticketlock.toml --remove ads");
    let output = remove.output().expect("it runs");
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
}

/// Goal: a stale file does not give a removed team's rules to its successor, but an operator can add them again.
#[test]
fn removed_rules_only_return_on_purpose() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.first.add("ml --prefix=old/");
    site.start();
    site.first.invite("--remove ml", 0);
    let successor = site.first.add("ml --prefix=new/");
    site.fail_over(Signal::TERM);
    assert!(site.may_lock(&successor, "new/a"));
    assert!(!site.may_lock(&successor, "old/a"));
    let warnings = |site: &Site| site.first.read("log").matches("ignoring a rule in the access").count();
    let count = warnings(&site);
    assert!(count > 0);
    site.first.invite("--list", 0);
    assert_eq!(warnings(&site), count);

    let token = site.first.run("new-token ml --access=access.toml", 0);
    site.first.reload();
    assert!(site.may_lock(token.trim(), "old/a"));
    site.first.invite(&format!("--remove {}", id_of(token.trim())), 0);
    site.first.reload();
    assert!(site.may_lock(&successor, "old/a"));
}

#[test]
fn servers_that_would_admit_other_clients_warn() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.first.add("ml --prefix=ml/");
    site.start();
    site.first.add("ads --prefix=ads/");
    site.first.invite("--remove ml", 0);

    site.first.run("new-token ads --access=access.toml", 0);
    wait_until("the standby warns", || site.second.health().contains(DIFFERS));
    assert!(!site.first.health().contains(DIFFERS));
    // The files still differ in the entries that the store has removed.
    site.second.write(
        "access.toml",
        &(site.second.read("access.toml") + &site.first.read("access.toml")),
    );
    wait_until("the warning ends", || !site.second.health().contains(DIFFERS));

    site.second.stop(Signal::TERM);
    site.second.configure(&site.store, "");
    site.second.start();
    wait_until("the standby warns", || site.second.health().contains("no access file"));
    site.fail_over(Signal::TERM);
    assert_has(&site.first.health(), "no access file");
}

/// Goal: a standby accepts a new token at once, and only rejects a token if it has read the latest invitations.
#[test]
fn a_standby_rejects_no_token_that_it_may_lack() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.start();
    let ask_standby = |site: &Site, token: &str| {
        let address = site.second.endpoint.trim_start_matches("http://");
        let mut stream = TcpStream::connect(address).expect("connected");
        let headers = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close");
        write!(stream, "GET /v1/locks?prefix=ads/ HTTP/1.1\r\n{headers}\r\n\r\n").expect("sent");
        std::io::read_to_string(stream).expect("a response")
    };

    let token = site.first.add("ads --prefix=ads/");
    assert_has(&ask_standby(&site, &token), "NOT_ACTIVE");
    wait_until("the standby rejects the token", || {
        ask_standby(&site, "unknown").contains("UNAUTHENTICATED")
    });

    site.database.kill();
    assert_has(&ask_standby(&site, "unknown"), "NOT_ACTIVE");
}

#[tokio::test]
async fn compaction_keeps_the_entries() {
    let mut site = Site::new(DatabaseKind::Postgres);
    site.start();
    let token = site.first.add("ads --prefix=ads/");
    let driver = PostgresDriver::new(&site.store).expect("a valid URL");
    let stored_by = driver.newest().await.expect("an entry").id.number;

    let client = Client::builder().endpoint(&site.first.endpoint).token(&token);
    let client = client.expect("a valid token").connect().await.expect("connected");
    let cycle = async |number: u32| {
        let guard = client.lock(format!("ads/{number:0500}")).await.expect("granted");
        guard.unlock(Outcome::default()).await.expect("released");
    };
    wait_until_async("the entry is no longer needed", async || {
        join_all((0..200).map(cycle)).await;
        driver.newest().await.is_ok_and(|newest| newest.low > stored_by)
    })
    .await;

    for _ in 0..2 {
        site.fail_over(Signal::KILL);
        assert!(site.may_lock(&token, "ads/a"));
    }
}

#[test]
fn a_restore_returns_to_the_entries_of_the_backup() {
    let mut site = Site::new(DatabaseKind::Postgres);
    let removed = site.first.add("ml --prefix=ml/");
    site.start();
    let token = site.first.add("ads --prefix=ads/");
    site.first.invite("--remove ml", 0);
    site.first.run("backup --socket-dir=. saved", 0);
    site.first.invite("--remove ads", 0);
    site.second.stop(Signal::TERM);
    site.first.stop(Signal::TERM);

    let partition = format!("restore saved {}?prefix=parts&partition=default", site.store);
    assert_has(&site.first.run(&partition, 1), "invite --export");

    // The second host's file still has the removed team.
    std::mem::swap(&mut site.first, &mut site.second);
    let backup = site.second.path("saved");
    for store in [format!("{}?prefix=restored", site.store), "file:store".to_owned()] {
        let output = site.first.run(&format!("restore {} {store}", backup.display()), 0);
        assert_has(&output, "admit these identities: \"ads\"\n");
        site.first.configure(&store, "access = 'access.toml'");
        site.first.start_active();
        let end_pause = format!("end-pause --reason=test --yes --endpoint={}", site.first.endpoint);
        site.first.run(&end_pause, 0);
        assert!(site.may_lock(&token, "ads/a"));
        assert!(!site.may_lock(&removed, "ml/a"));
        site.first.stop(Signal::TERM);
    }

    site.first.start_active();
    site.first.invite("--export", 0);
    assert_has(&site.first.read("access.toml"), &hash(&token));
    assert_has(&site.first.invite("--remove ads", 0), "within 5 s");
    assert_has(&site.first.invite("--export", 0), "nothing to export");
}

fn check_export(kind: DatabaseKind) {
    let mut site = Site::new(kind);
    let removed = site.first.add("ml --prefix=ml/");
    site.start();
    let token = site.first.add("ads --prefix=ads/ --expires=2099-01-31");
    site.first.invite("--remove ml", 0);
    site.fail_over(Signal::TERM);

    let partition = format!("{}?partition=default", site.store);
    site.second.stop(Signal::TERM);
    site.second.configure(&partition, "access = 'access.toml'");
    assert_has(
        &site.second.run("serve --config=ticketlock.toml", 78),
        "invite --export",
    );

    let before = site.first.invite("--list", 0);
    assert_has(&site.first.invite("--export", 0), "to every other server");
    let file = site.first.read("access.toml");
    assert!(file.contains(&hash(&token)) && !file.contains("ml"), "{file}");
    assert_eq!(site.first.invite("--list", 0), before.replace("store", "file "));

    site.copy_access();
    site.first.stop(Signal::TERM);
    site.second.start_active();
    assert!(site.may_lock(&token, "ads/a"));
    assert!(!site.may_lock(&removed, "ml/a"));
    let added = site.second.add("search --prefix=search/");
    assert_has(&site.second.read("access.toml"), &hash(&added));
}

#[test]
fn partitions_need_an_export_on_postgres() {
    check_export(DatabaseKind::Postgres);
}

#[test]
fn partitions_need_an_export_on_etcd() {
    check_export(DatabaseKind::Etcd);
}

#[tokio::test]
async fn a_change_that_is_based_on_another_version_is_rejected() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, "[[rule]]\nidentity = 'ann'\nallow = ['inspect']\n").expect("written");
    let access = format!("--access={}", file.path().display());
    let server = ServerProcess::spawn(&mut serve_command(&["--store", &database.postgres_url(), &access]));

    let client = Client::connect(&server.endpoint).await.expect("it becomes active");
    let rejected = client
        .change_access(1, "", "")
        .await
        .expect_err("the store has version 0");
    assert_eq!(rejected.reason(), "ACCESS_CHANGED");
}
