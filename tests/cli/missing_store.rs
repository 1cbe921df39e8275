//! Goal: only a deliberate step creates the store that a configuration file names.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};

use crate::jobs::check;
use crate::running::assert_has;
use crate::setup::{Site, output_of};

/// Returns an installation that has lost its store, with an additional configuration file that needs no TLS.
fn without_store() -> Site {
    let site = Site::new("a.example.com b.example.com");
    fs::remove_dir_all(site.path("store")).expect("`init` has created the store");
    site.write("plain.toml", "store = 'file:store'\nshards = 2");
    site
}

fn serve(site: &Site) -> Command {
    let mut command = serve_command(&["--config"]);
    command.arg(site.path("plain.toml"));
    command
}

fn create_store(site: &Site, code: i32) -> String {
    let mut command = ticketlock_command();
    output_of(
        command.args(["create-store", "--config"]).arg(site.path("plain.toml")),
        code,
    )
}

#[test]
fn a_server_only_opens_its_store() {
    let site = without_store();
    let refusal = output_of(&mut serve(&site), 78);
    let command = format!(
        "ticketlock create-store --config {}\n",
        site.path("plain.toml").display()
    );
    assert_has(&refusal, &["does not exist. Check that its volume is mounted"]);
    assert!(refusal.ends_with(&command), "{refusal}");
    assert_has(&output_of(serve(&site).arg("--check-config"), 0), &["WARN", &command]);
    assert!(!site.path("store").exists());

    assert_has(&create_store(&site, 0), &["created the empty store"]);
    assert_eq!(output_of(serve(&site).arg("--check-config"), 0), "");
    check(&ServerProcess::spawn(&mut serve(&site)), "lock k --detach --ttl 5m", 0);

    assert_has(&create_store(&site, 1), &["already exists; nothing was changed"]);
    check(&ServerProcess::spawn(&mut serve(&site)), "lock k --no-wait true", 75);
}

/// Goal: the files that a restore writes before the database do not count as a store.
#[test]
fn a_store_without_its_database_is_missing() {
    let site = without_store();
    create_store(&site, 0);
    for entry in fs::read_dir(site.path("store")).expect("a directory") {
        let path = entry.expect("an entry").path();
        if !path.ends_with("progress") && !path.ends_with("lock") {
            fs::remove_file(path).expect("a file");
        }
    }
    assert_has(&output_of(&mut serve(&site), 78), &["does not exist"]);
}

#[test]
fn a_flag_or_a_variable_creates_the_store() {
    let site = without_store();
    let store = |name| format!("file:{}", site.path(name).display());
    let with_flag = ServerProcess::spawn(serve(&site).args(["--store", &store("store")]));
    check(&with_flag, "lock k true", 0);
    let with_variable = ServerProcess::spawn(serve(&site).env("TICKETLOCK_STORE", store("other")));
    check(&with_variable, "lock k true", 0);
}

#[test]
fn a_later_init_creates_no_store() {
    let site = without_store();
    site.run("init a.example.com", 0);
    site.run("init --renew", 0);

    // A new CA for the same server.
    for name in ["ca.key", "ca.pem", "server.pem"] {
        fs::remove_file(site.path(name)).expect("a file");
    }
    site.run("init a.example.com b.example.com", 0);

    // A standby, or a replacement host, with copied certificates.
    for name in ["b.example.com", "a.example.com"] {
        fs::remove_file(site.path("ticketlock.toml")).expect("a file");
        site.run(&format!("init {name}"), 0);
    }
    assert!(!site.path("store").exists());
}

#[test]
fn a_waiting_server_starts_when_its_store_appears() {
    let site = without_store();
    output_of(serve(&site).arg("--wait-for-store=1s"), 78);

    let mut command = serve(&site);
    let (log, writer) = std::io::pipe().expect("a pipe");
    command
        .args(["--wait-for-store=5m", "--log=warn"])
        .stderr(Stdio::from(writer));
    let starting = std::thread::spawn(move || ServerProcess::spawn(&mut command));
    let mut lines = BufReader::new(log).lines().map(|line| line.expect("text"));
    assert!(lines.any(|line| line.contains("waiting for the store")));

    create_store(&site, 0);
    check(&starting.join().expect("the server starts"), "lock k true", 0);
}

#[test]
fn create_store_needs_a_durable_store() {
    for (arguments, problem) in [
        (&[][..], "no store is configured"),
        (&["--store=memory:"], "memory store"),
    ] {
        assert_has(
            &output_of(ticketlock_command().arg("create-store").args(arguments), 64),
            &[problem],
        );
    }
}
