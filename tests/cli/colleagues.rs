//! Goal: an operator changes the hold or the freeze of another only by naming its ticket or ID.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};

use crate::jobs::{check, show, start};
use crate::running::assert_has;

fn reserve(server: &ServerProcess, name: &str) {
    let line = format!("hold k --permits 1 --queue --for 2h --owner {name} --reason={name}'s;demo");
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
        assert!(!output.contains("'s reservation"), "{output}");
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
        assert_has(&refusal("k"), &["you have no manual hold", &held, &waiting]);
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

    let before = show(&server, "k")["holders"].take();
    for action in ["extend k --for 10m", "release k"] {
        check(&server, &format!("{action} --reason mine --owner bob"), 75);
    }
    assert_eq!(show(&server, "k")["holders"][0]["metadata"], before[0]["metadata"]);

    for action in ["extend k --for 10m", "release k"] {
        let before = show(&server, "k")["holders"][0].take();
        let until = before["metadata"]["until"].as_str().expect("an end");
        let line = format!("{action} --ticket {} --reason mine --owner bob", before["ticket"]);
        assert_has(&check(&server, &line, 0), &["ann's reservation", until]);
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
    check(&server, "hold k --for 1h --reason repair --owner ann --queue", 0);
    let ticket = format!("--ticket={}", show(&server, "k")["waiters"][0]["ticket"]);
    let output = server.run(&["release", "k", &ticket, "--reason=mine", "--owner=bob", "-ojson"]);
    let result: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(result["foreign"]["by"], "ann");
    assert_has(&check(&server, "history k", 0), &["released_by=bob"]);
}

#[test]
fn colleagues_who_share_an_identity_keep_their_reservations() {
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
    let run_as = |name: &str, line: &str, status| {
        let mut command = server.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("TICKETLOCK_TOKEN", name).output().expect("it runs");
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };

    run_as("ann", "pool set k --capacity 2", 0);
    let reserve = "hold k --permits 1 --for 1h --reason secret --owner laptop -o json";
    let of_anna: Value = serde_json::from_str(&run_as("anna", reserve, 0)).expect("JSON");
    run_as("ann", reserve, 0);
    run_as("ann", "release k --reason done --owner desk", 75);
    run_as("ann", "release k --reason done --owner laptop", 0);
    run_as("ann", "release k --reason done --owner laptop", 75);

    let by_ticket = format!("release k --reason done --ticket {}", of_anna["ticket"]);
    let without_inspect = run_as("blind", &by_ticket, 0);
    assert_has(&without_inspect, &["another operator's"]);
    assert!(!without_inspect.contains("secret"), "{without_inspect}");
}

#[test]
fn a_thaw_leaves_a_colleagues_freeze_until_its_id_is_given() {
    let server = ServerProcess::start();
    let only_freeze = || serde_json::from_str::<Value>(&check(&server, "freezes -o json", 0)).expect("one freeze");
    for scope in ["deploy/", "--key=-web", "--all"] {
        check(
            &server,
            &format!("freeze {scope} --for 3d --owner ann --reason release"),
            0,
        );
        let of_ann = only_freeze();
        let id = of_ann["id"].as_str().expect("an ID");
        assert_has(&check(&server, "freezes", 0), &[id]);

        for duration in ["1h", "7d"] {
            let freeze = format!("freeze {scope} --at-least --for {duration} --owner bob --reason repair");
            assert_has(&check(&server, &freeze, 0), &["also frozen by ann"]);
            let thawed = check(&server, &format!("thaw {scope} --owner bob"), 0);
            assert_has(&thawed, &["leaving 1 other freeze", "still frozen by ann", id]);
        }
        assert_has(
            &check(&server, &format!("thaw {scope} --owner bob"), 64),
            &["--id", id, "by ann"],
        );
        assert_eq!(only_freeze(), of_ann);

        let by_id = format!("thaw {scope} --owner bob --id {id}");
        assert_has(&check(&server, &by_id, 0), &[": thawed", "previously frozen by ann"]);
        assert_has(&check(&server, &by_id, 75), &[id]);
    }
}

#[test]
fn colleagues_under_sudo_are_different_operators_but_the_same_lock_owner() {
    let server = ServerProcess::start();
    let sudo = |user: &str, line: &str, status| {
        let mut command = server.command(&Vec::from_iter(line.split(' ')));
        let output = command.env("SUDO_USER", user).output().expect("it runs");
        assert_eq!(exit_code(&output), status, "{line}: {output:?}");
        String::from_utf8(output.stderr).expect("text")
    };

    sudo("ann", "freeze deploy/ --for 1h --reason release", 0);
    assert_has(&sudo("bob", "thaw deploy/", 64), &["+ann@"]);
    sudo("ann", "thaw deploy/", 0);

    sudo("ann", "hold k --for 1h --reason repair", 0);
    sudo("bob", "release k --reason done", 75);
    sudo("ann", "release k --reason done", 0);

    sudo("ann", "lock k --detach", 0);
    assert!(!show(&server, "k")["holders"][0]["owner"].to_string().contains("+ann"));
}

#[test]
fn a_hold_that_a_colleague_has_extended_needs_its_ticket() {
    let server = ServerProcess::start();
    check(&server, "hold k --for 1h --reason incident --owner ann", 0);
    let ticket = show(&server, "k")["holders"][0]["ticket"].take();
    check(
        &server,
        &format!("extend k --ticket {ticket} --for 9h --reason restore --owner bob"),
        0,
    );
    for action in ["extend k --for 2h", "release k"] {
        let output = check(&server, &format!("{action} --reason mine --owner ann"), 75);
        assert_has(&output, &["a colleague has extended it"]);
    }
    check(
        &server,
        &format!("extend k --ticket {ticket} --for 2h --reason mine --owner ann"),
        0,
    );
    check(&server, "release k --reason mine --owner ann", 0);
}

#[test]
fn a_revoked_hold_cannot_be_extended_past_its_deadline() {
    let server = ServerProcess::start();
    check(&server, "hold k --for 1h --reason incident --owner ann", 0);
    check(&server, "revoke k --within 10m --reason stuck --owner bob", 0);
    let output = check(&server, "extend k --for 2h --reason longer --owner ann", 64);
    assert_has(&output, &["bob has revoked this hold"]);
}
