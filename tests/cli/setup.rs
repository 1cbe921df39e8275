//! Goal: `init` and `invite` lose nothing and reveal nothing, and an invitation is all that the command needs.
//!
//! `tests/python/invitations` tests `join`, which needs other users, and the certificates with other programs.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;
use test_support::certificates::Certified;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::ports::free_port;
use test_support::programs::{serve_command, ticketlock_command};
use ticketlock::internals::access::hash;
use ticketlock_input::invitation::{BYTES_MAX, Invitation, InvitationError};

use crate::running::assert_has;

/// A folder for `--dir`.
pub struct Site(TempDir);

impl Site {
    pub fn new(names: &str) -> Self {
        let site = Self(tempfile::tempdir().expect("a folder"));
        site.run(&format!("init {names}"), 0);
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("a file")
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("a file");
    }

    fn contents(&self) -> BTreeMap<&'static str, String> {
        FILES.into_iter().map(|name| (name, self.read(name))).collect()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = ticketlock_command();
        command.args(line.split(' ')).arg("--dir").arg(self.0.path());
        command
    }

    pub fn run(&self, line: &str, code: i32) -> String {
        output_of(&mut self.command(line), code)
    }

    pub fn invite(&self, arguments: &str) -> Invitation {
        Invitation::parse(&self.run(&format!("invite {arguments}"), 0)).expect("an invitation")
    }

    fn serve(&self, address: &str) -> ServerProcess {
        let mut command = serve_command(&["--http=off", "--log=error", "--listen", address, "--config"]);
        ServerProcess::spawn(command.arg(self.path("ticketlock.toml")))
    }
}

/// In the order in which `init` writes them.
const FILES: [&str; 7] = [
    "ca.key",
    "ca.pem",
    "server.key",
    "server.pem",
    "access.toml",
    "client.toml",
    "ticketlock.toml",
];

pub fn output_of(command: &mut Command, code: i32) -> String {
    let output = command.output().expect("the process runs");
    assert_eq!(exit_code(&output), code, "{command:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

fn run_invited(invitation: &str, line: &str, code: i32) -> String {
    let mut command = ticketlock_command();
    command.args(line.split(' ')).env("TICKETLOCK_INVITATION", invitation);
    output_of(&mut command, code)
}

#[test]
fn a_further_run_only_adds_what_is_missing() {
    let site = Site::new("locks.example.com");
    for written in 0..=FILES.len() {
        let earlier = site.contents();
        let (kept, missing) = FILES.split_at(written);
        for name in missing {
            fs::remove_file(site.path(name)).expect("a file");
        }

        site.run("init locks.example.com", 0);
        for name in kept {
            assert_eq!(earlier.get(name), Some(&site.read(name)), "{name}");
        }
        site.invite("jobs --prefix jobs/");
    }
}

#[test]
fn existing_settings_are_kept() {
    let site = Site::new("locks.example.com");
    let own = "# Ours.\r\nlisten = \"127.0.0.1:9000\"";
    site.write("ticketlock.toml", own);
    assert_has(
        &site.run("init locks.example.com", 0),
        &["keeping the existing listen setting"],
    );
    assert_has(&site.read("ticketlock.toml"), &[own, "locks.example.com:9000\"\r\n"]);

    site.write("ticketlock.toml", "tls_cert = \"other.pem\"");
    let earlier = site.contents();
    assert_has(
        &site.run("init locks.example.com", 1),
        &["tls-cert points to a file other than"],
    );
    assert_eq!(site.contents(), earlier);
}

#[test]
fn the_authority_is_limited_to_its_names() {
    for names in ["locks.example.com", "192.0.2.1", "locks.example.com 2001:db8::1"] {
        let site = Site::new(names);
        let earlier = site.contents();
        let mut others = vec!["example.com", "clocks.example.com"];
        if names == "locks.example.com" {
            others.extend(["192.0.2.2", "2001:db8::2"]);
        }
        for other in others {
            assert_has(&site.run(&format!("init --renew {other}"), 1), &["it is restricted"]);
        }
        assert_has(&site.run("init example.com", 1), &["it is restricted"]);
        assert_eq!(site.contents(), earlier);
    }
}

#[test]
fn an_authority_for_an_address_says_that_it_signs_for_all() {
    let site = Site(tempfile::tempdir().expect("a folder"));
    assert_has(
        &site.run("init 192.0.2.1", 0),
        &["can issue certificates for any IP address"],
    );
    site.run("init --renew 2001:db8::2", 0);
}

#[test]
fn only_a_new_standby_requires_a_database() {
    let site = Site::new("a.example.com b.example.com");
    let check = |options: &[&str], code| {
        let mut command = serve_command(&["--check-config", "--config"]);
        output_of(command.arg(site.path("ticketlock.toml")).args(options), code)
    };
    site.run("init b.example.com", 0);
    check(&[], 0);

    fs::remove_file(site.path("ticketlock.toml")).expect("a file");
    site.run("init b.example.com", 0);
    assert_has(
        &check(&[], 78),
        &[
            "require-database: the store is not a database. A standby must share the active server's database",
            "Set the store (",
            ") to that database's URL",
        ],
    );
    check(&["--store=memory:"], 78);
    check(&["--store=postgres://ann@127.0.0.1/locks"], 0);

    site.write(
        "ticketlock.toml",
        &site.read("ticketlock.toml").replace("require-database = true", ""),
    );
    site.run("init b.example.com", 0);
    check(&[], 0);
}

#[test]
fn a_standby_can_be_added_later() {
    let site = Site::new("locks.example.com localhost");
    assert_has(&site.run("init b.locks.example.com", 1), &["use --renew"]);
    site.run("init --renew b.locks.example.com:9000", 0);
    let urls = ["https://locks.example.com:8476", "https://b.locks.example.com:9000"];
    assert_eq!(site.invite("ann --operator").endpoints, urls);
}

/// Goal: without a running server, `invite` only changes the file if that is enough or if it says what is missing.
#[test]
fn a_removal_needs_the_shared_store() {
    let site = Site::new("locks.example.com");
    let run = |arguments: &str, query: &str, status: i32| {
        let mut command = site.command(arguments);
        command.env("TICKETLOCK_STORE", format!("postgres://ann@127.0.0.1/locks{query}"));
        output_of(&mut command, status)
    };
    let copy = "access.toml to every other server";

    assert_has(&run("invite ann --operator", "", 0), &["only in the access file", copy]);
    assert_has(&run("invite --remove ann", "", 1), &["nothing was revoked"]);
    assert_has(&run("invite --export", "", 1), &["nothing was exported"]);
    assert_has(&run("invite --list", "", 0), &["lacks stored invitations", "ann"]);
    assert_has(
        &run("invite --remove ann", "?partition=default", 0),
        &["revoked 1", copy],
    );
}

#[test]
fn a_standby_is_warned_of_a_store_of_its_own() {
    let site = Site::new("a.example.com b.example.com");
    assert!(!site.run("init a.example.com", 0).contains("warning"));

    fs::remove_file(site.path("ticketlock.toml")).expect("a file");
    assert_has(
        &site.run("init b.example.com", 0),
        &["does not share a store with a.example.com"],
    );
    site.write("ticketlock.toml", "store = 'postgres://ann@127.0.0.1/locks'");
    assert!(!site.run("init b.example.com", 0).contains("warning"));
}

#[test]
fn a_changed_setting_stays_with_its_comments() {
    let site = Site::new("example.com");
    let own = "# Ours.\r\nendpoint = \"https://example.com:8476\" # All.\r\nca = 'ca.pem'\r\n";
    site.write("client.toml", own);
    site.run("init --renew b.example.com", 0);
    assert_eq!(
        site.read("client.toml"),
        own.replace(":8476", ":8476,https://b.example.com:8476")
    );
}

#[test]
fn a_lost_line_can_be_removed() {
    let site = Site::new("localhost");
    let closed = test_support::programs::closed_output();
    let message = output_of(site.command("invite ann --operator").stdout(closed), 1);
    let (_, advice) = message.split_once("revoke the invitation with ").expect("advice");
    let (option, _) = advice.split_once(" and ").expect("an option");
    site.run(&format!("invite {option}"), 0);
}

#[test]
fn only_the_owner_can_read_secrets() {
    let site = Site::new("localhost");
    let file = fs::File::create(site.path("line")).expect("a file");
    let messages = output_of(site.command("invite ann --operator").stdout(file), 0);
    for name in ["ca.key", "server.key", "access.toml", "line"] {
        assert_eq!(
            site.path(name).metadata().expect("a file").mode() & 0o777,
            0o600,
            "{name}"
        );
    }

    let line = site.read("line");
    let misplaced = site.run(&format!("invite --remove {line}"), 64);
    for text in site
        .contents()
        .into_values()
        .chain([messages, misplaced, site.run("invite --list", 0)])
    {
        assert!(!text.contains("tl1_") && !text.contains("tli1_"), "{text}");
    }
}

#[test]
fn a_new_token_is_private_and_never_lost_silently() {
    let site = Site::new("localhost");
    let new_token = || {
        let mut command = ticketlock_command();
        command
            .args(["new-token", "web", "--access"])
            .arg(site.path("access.toml"));
        command
    };
    let file = fs::File::create(site.path("token")).expect("a file");
    file.set_permissions(fs::Permissions::from_mode(0o644))
        .expect("changed");
    assert_has(&output_of(new_token().stdout(file), 0), &["mode to 600"]);
    assert_eq!(site.path("token").metadata().expect("a file").mode() & 0o777, 0o600);

    let file = fs::File::create(site.path("token")).expect("a file");
    file.set_permissions(fs::Permissions::from_mode(0o640))
        .expect("changed");
    assert_eq!(output_of(new_token().stdout(file), 0), "");
    assert_eq!(site.path("token").metadata().expect("a file").mode() & 0o777, 0o640);

    let message = output_of(new_token().stdout(test_support::programs::closed_output()), 1);
    assert_has(&message, &["failed to print the access token"]);
}

#[test]
fn simultaneous_changes_lose_nothing() {
    let site = Site::new("localhost");
    // A long file makes the commands overlap.
    site.write(
        "access.toml",
        &"[[rule]]\nidentity = \"other\"\nallow = []\n".repeat(300),
    );
    site.invite("leaving --operator");
    std::thread::scope(|scope| {
        let site = &site;
        scope.spawn(move || site.run("invite --remove leaving", 0));
        for number in 0..8 {
            scope.spawn(move || site.invite(&format!("job{number} --prefix {number}/")));
        }
    });

    let list = site.run("invite --list", 0);
    assert_eq!(list.matches("acquire").count(), 8, "{list}");
    assert!(!list.contains("leaving"), "{list}");
}

#[test]
fn changes_keep_comments_and_report_new_rights() {
    let site = Site::new("localhost");
    let own = "\u{feff}# One\r\n[[rule]] # Two\r\nidentity = 'ann'\r\n# Three\r\nallow = ['inspect'] # Four";
    site.write("access.toml", own);
    let first = hash(&site.invite("ann --prefix a/").token);
    site.invite("ann");
    assert_has(
        &site.run("invite ann --prefix b/", 64),
        &["gain permissions for keys that start with \"b/\": acquire."],
    );
    assert!(!site.run("invite ann --prefix a/b", 0).contains(" gain "));

    let earlier = site.read("access.toml");
    assert!(earlier.starts_with(own), "{earlier}");
    for wrong in [
        "bob",
        "a/b --operator",
        "bob --prefix a/*",
        "ann --expires 2020-01-01",
        "--remove bob",
    ] {
        site.run(&format!("invite {wrong}"), 64);
    }
    assert_eq!(site.read("access.toml"), earlier);

    let (id, _) = first.split_at(8);
    assert_has(&site.run(&format!("invite --remove {id}"), 0), &["1 invitation for"]);
    assert_has(&site.run("invite --remove ann", 0), &["2 invitations for"]);
    assert_eq!(
        site.read("access.toml").trim_end(),
        "\u{feff}# One\r\n# Two\r\n# Three\r\n# Four"
    );
}

#[test]
fn a_line_survives_mail_but_no_damage() {
    let mut invitation = Site::new("localhost").invite("ann --operator");
    let line = invitation.to_line();
    for position in 1..line.len() {
        let (start, end) = line.split_at(position);
        assert!(Invitation::parse(&format!("Hello.\n> {start}=\r\n> {end}\nAnn")).as_ref() == Ok(&invitation));

        let (replaced, rest) = end.split_at(1);
        let changed = format!("{start}{}{rest}", if replaced == "A" { "B" } else { "A" });
        for damaged in [start, end, &changed] {
            let error = Invitation::parse(damaged).err().expect("an error");
            let message = error.to_string();
            let causes = ["its start is missing", "is truncated", "part of it is missing"];
            assert!(causes.iter().any(|cause| message.contains(cause)), "{message}");
        }
    }

    invitation.endpoints = vec!["http://localhost".to_owned()];
    for (text, error) in [
        (invitation.to_line(), InvitationError::Damaged),
        (line.replace("tli1_", "tli2_"), InvitationError::NewerVersion),
        (line.repeat(2), InvitationError::Several),
        (" ".repeat(BYTES_MAX) + &line, InvitationError::TooLarge),
    ] {
        assert_eq!(Invitation::parse(&text).err(), Some(error));
    }
}

#[test]
fn the_variable_is_enough_and_stays_secret() {
    let address = format!("127.0.0.1:{}", free_port());
    let site = Site::new(&address);
    let mut invitation = site.invite("jobs --prefix jobs/");
    let line = invitation.to_line();
    let _server = site.serve(&address);

    let variables = run_invited(&line, "lock jobs/a -- env", 0);
    assert_has(&variables, &[&format!("TICKETLOCK_ENDPOINT=https://{address}")]);
    assert!(!variables.contains(&line) && !variables.contains(&invitation.token));
    run_invited(&line, "lock other -- true", 77);

    let elsewhere = format!("ls --endpoint http://{address}");
    invitation.expires = Some(1);
    for (text, problem) in [
        (line.as_str(), "a different endpoint"),
        ("", "is empty"),
        (&invitation.to_line(), "has expired"),
    ] {
        let message = run_invited(text, &elsewhere, 64);
        assert_has(&message, &["TICKETLOCK_INVITATION", problem]);
        assert!(!message.contains("tli1_"), "{message}");
    }
}

#[test]
fn a_certificate_can_come_from_elsewhere() {
    let address = format!("127.0.0.1:{}", free_port());
    let site = Site::new(&address);
    let other = Site::new(&address);
    site.write("server.pem", &other.read("server.pem"));
    assert_has(&site.run("invite ann --operator", 1), &["--ca FILE"]);
    site.invite(&format!("ann --operator --ca {}", other.path("ca.pem").display()));

    Certified::self_signed(&["127.0.0.1"]).write(site.path("server.pem"), site.path("server.key"));
    assert_has(&site.run("init --renew", 1), &["was not issued by `init`"]);
    let line = site.invite("ann").to_line();
    let _server = site.serve(&address);
    run_invited(&line, "lock a -- true", 0);
}

#[test]
fn a_self_signed_certificate_can_be_marked_as_a_ca() {
    let address = format!("127.0.0.1:{}", free_port());
    let site = Site::new(&address);
    let install = |certified: Certified| certified.write(site.path("server.pem"), site.path("server.key"));

    install(Certified::authority_with(&["127.0.0.1"], |parameters| {
        parameters.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    }));
    assert_has(&site.run("invite ann --operator", 1), &["serverAuth"]);

    install(Certified::authority(&["127.0.0.1"]));
    site.invite(&format!("ann --operator --ca {}", site.path("server.pem").display()));
    let line = site.invite("ann").to_line();
    let _server = site.serve(&address);
    run_invited(&line, "lock a -- true", 0);
}
