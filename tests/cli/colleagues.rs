//! Goal: no operator changes the hold or the freeze of another without being told, and the way back works.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use serde_json::Value;
use test_support::cli_server::ServerProcess;

use crate::jobs::{check, show, start};
use crate::running::{assert_has, paste};

fn reserve(server: &ServerProcess, name: &str) {
    let line = format!("hold k --permits 1 --for 2h --owner {name} --reason={name}'s;demo");
    check(server, &line, 0);
}

#[test]
fn operators_change_their_own_reservations() {
    let server = ServerProcess::start();
    check(&server, "pool set k --capacity 4", 0);
    for name in ["ann", "bob", "eve", "eve"] {
        reserve(&server, name);
    }

    for action in ["extend k --for 1h", "release k"] {
        check(&server, &format!("{action} --reason mine --owner eve"), 75);
        check(&server, &format!("{action} --reason mine --owner joe"), 75);
        let output = check(&server, &format!("{action} --reason mine --owner bob"), 0);
        assert!(!output.contains("warning"), "{output}");
    }
    let rest = show(&server, "k")["holders"].to_string();
    assert!(!rest.contains("bob") && !rest.contains("mine"), "{rest}");
    assert!(!check(&server, "history k", 0).contains("_by"));
}

#[test]
fn a_change_without_effect_names_its_cause_and_the_choices() {
    let server = ServerProcess::start();
    check(&server, "pool set k --capacity 1", 0);
    reserve(&server, "ann");
    reserve(&server, "bob");
    let state = show(&server, "k");
    let held = format!("--ticket {} for ann", state["holders"][0]["ticket"]);
    let waiting = format!("--ticket {} for bob", state["waiters"][0]["ticket"]);

    for action in ["extend --for 1h", "release"] {
        let refusal = |target: &str| check(&server, &format!("{action} {target} --reason r --owner joe"), 75);
        assert_has(&refusal("typo"), &["this key has no manual hold"]);
        assert_has(&refusal("k"), &["multiple manual holds", &held, &waiting]);
        assert_has(&refusal("k --ticket 12"), &["has ticket 12", &held, &waiting]);
    }
}

#[test]
fn a_change_of_a_colleagues_reservation_is_reported_and_recorded() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "pool set k --capacity 2", 0);
    reserve(&server, "ann");

    for (action, way_back) in [("extend k --for 10m", "extend"), ("release k", "hold")] {
        let before = show(&server, "k")["holders"][0].take();
        let until = before["metadata"]["until"].as_str().expect("an end");
        let output = check(&server, &format!("{action} --reason mine --owner bob"), 0);
        assert_has(&output, &["ann's reservation", until]);

        paste(&server, &output, way_back);
        let after = show(&server, "k")["holders"][0].take();
        assert_eq!(after["metadata"]["reason"], "ann's;demo");
        assert_eq!(after["permits"], 1);
        assert!(after["metadata"]["until"].as_str() >= Some(until));
    }

    let expected = ["ann (by hand)", "note=mine", "extended_by=", "released_by=bob"];
    assert_has(&check(&server, "history k", 0), &expected);
    let server = server.kill_and_restart(&store);
    assert_has(&check(&server, "history k", 0), &expected);
}

#[test]
fn the_history_names_who_has_removed_a_waiting_hold() {
    let server = ServerProcess::start();
    check(&server, "lock k --detach --ttl 1h", 0);
    check(&server, "hold k --for 1h --reason repair --owner ann", 0);
    let output = server.run(&["release", "k", "--reason=mine", "--owner=bob", "-ojson"]);
    let result: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["foreign"]["by"], "ann");
    assert_has(&check(&server, "history k", 0), &["released_by=bob"]);
}

#[test]
fn an_identity_finds_its_reservation_from_another_host() {
    let mut access = "[[rule]]\nidentity = '*'\nallow = ['hold', 'pool']\n".to_owned();
    for name in ["ann", "anna", "blind"] {
        let hash = ticketlock::internals::access::hash(name);
        access += &format!("[[token]]\nidentity = '{name}'\nsha256 = '{hash}'\n");
        if name != "blind" {
            access += &format!("[[rule]]\nidentity = '{name}'\nallow = ['inspect']\n");
        }
    }
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, access).expect("written");
    // Without a socket for operators, the commands use their tokens.
    let server = start(&[
        "--admin-socket=missing/admin.sock",
        "--http=off",
        "--access",
        file.path().to_str().expect("text"),
    ]);
    let messages_of = |name: &str, line: &str| {
        let mut command = server.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("TICKETLOCK_TOKEN", name).output().expect("it runs");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stderr).expect("text")
    };

    messages_of("ann", "pool set k --capacity 2");
    for name in ["anna", "ann"] {
        messages_of(name, "hold k --permits 1 --for 1h --reason secret --owner laptop");
    }
    assert!(!messages_of("ann", "extend k --for 2h --reason more --owner laptop").contains("warning"));
    assert_has(
        &messages_of("ann", "release k --reason done --owner desk"),
        &["ann/laptop's"],
    );

    let without_inspect = messages_of("blind", "release k --reason done");
    assert_has(&without_inspect, &["another operator's"]);
    assert!(!without_inspect.contains("secret"), "{without_inspect}");
}

#[test]
fn a_thaw_names_the_freeze_and_the_command_that_restores_it() {
    let server = ServerProcess::start();
    let freeze = || serde_json::from_str::<Value>(&check(&server, "freezes -o json", 0)).expect("one freeze");
    for scope in ["deploy/", "--key=-web", "--all", "-- -it's"] {
        check(
            &server,
            &format!("freeze --for 3d --owner ann --reason=-it's;$HOME {scope}"),
            0,
        );
        let before = freeze();
        let output = check(&server, &format!("thaw --owner bob {scope}"), 0);
        assert_has(&output, &["frozen by ann", before["until"].as_str().expect("an end")]);

        paste(&server, &output, "freeze");
        assert_eq!(freeze()["reason"], before["reason"]);
        check(&server, &format!("thaw {scope}"), 0);
    }
}
