//! Goal: `freeze`, `thaw` and `promote` say what they have done, and a hotfix stays deployed.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use test_support::cli_server::{ServerProcess, exit_code};

use crate::jobs::{check, show, start};
use crate::running::{Running, assert_has, paste};

fn freeze(server: &ServerProcess, prefix: &str) -> String {
    let output = server.run(&["freeze", prefix, "--for=1h", "--reason=release", "--owner=ann"]);
    assert_eq!(exit_code(&output), 0, "{output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn a_freeze_names_its_keys_and_likely_mistakes() {
    let server = start(&["--permanent-prefixes=leader/"]);
    check(&server, "lock deploy/web true", 0);
    check(&server, "lock deploy/webhooks true", 0);
    for (prefix, cause) in [
        ("Deploy/", "case-sensitive"),
        ("deploy/a deploy/b", "Spaces"),
        ("deploy/web?", "Wildcards"),
    ] {
        assert_has(&freeze(&server, prefix), &["0 known keys", "warning", cause]);
    }
    assert_has(
        &freeze(&server, "deploy/web"),
        &["2 known keys", "also covers deploy/webhooks"],
    );
    assert_has(
        &freeze(&server, "leader/"),
        &["warning: the freeze also covers leader elections under leader/"],
    );
    assert!(!freeze(&server, "deploy/").contains("warning"));
    let idle = freeze(&server, "accounts/");
    assert!(
        idle.contains("also applies to idle") && !idle.contains("warning"),
        "{idle}"
    );
    assert_has(
        &check(&server, "thaw deploy/ --owner ann", 0),
        &["deploy/web: still frozen by ann"],
    );
}

#[test]
fn an_update_shortens_a_freeze_only_on_request() {
    let server = ServerProcess::start();
    freeze(&server, "deploy/");
    let shorter = "freeze deploy/ --for 5m --reason release --owner ann";
    assert_has(&check(&server, shorter, 64), &["--shorten", "--at-least"]);
    assert_has(
        &check(&server, &format!("{shorter} --no-replace"), 64),
        &["remove this option"],
    );
    assert_has(
        &check(&server, &format!("{shorter} --at-least"), 0),
        &["kept the existing freeze"],
    );
    assert_has(
        &check(&server, &format!("{shorter} --shorten"), 0),
        &["updated the existing freeze"],
    );
}

#[test]
fn the_longest_of_concurrent_freezes_stays() {
    let server = ServerProcess::start();
    let line = |days: u32| format!("freeze deploy/ --at-least --for {days}d --reason release -o json");
    let commands = [3, 14, 2, 9].map(|days| {
        let mut command = server.command(&Vec::from_iter(line(days).split(' ')));
        std::thread::spawn(move || command.output().expect("it runs"))
    });
    for command in commands {
        assert_eq!(exit_code(&command.join().expect("it ends")), 0);
    }

    assert_has(&check(&server, &line(13), 0), &["\"kept\":true"]);
}

#[test]
fn the_end_of_a_freeze_is_in_the_local_time_zone() {
    let server = ServerProcess::start();
    let until = |end: &str, output: &str| {
        let mut command = server.command(&["freeze", "k", "--shorten", "--reason=r", "--until", end, "-o", output]);
        command.env("TZ", "JST-9").output().expect("it runs")
    };
    check(&server, "freeze clock --for 3d --reason r", 0);
    let later = show(&server, "clock")["freeze"]["until"].clone();
    let later: Timestamp = later.as_str().expect("text").parse().expect("a time");
    let day = later.to_zoned_datetime(TimeZone::UTC).date();
    for (end, expected) in [
        (format!("{day} 18:00"), format!("{day}T09:00:00Z")),
        (format!("{day} 9:00"), format!("{day}T00:00:00Z")),
        (format!("{day}T9:30+01:00"), format!("{day}T08:30:00Z")),
        (format!("{day}T18:00+01:00"), format!("{day}T17:00:00Z")),
        (day.tomorrow().expect("a day").to_string(), format!("{day}T15:00:00Z")),
    ] {
        let frozen: Value = serde_json::from_slice(&until(&end, "json").stdout).expect("JSON");
        let actual: Timestamp = frozen["until"].as_str().expect("text").parse().expect("a time");
        let expected: Timestamp = expected.parse().expect("a time");
        // The server gets a duration, so its end is later by the time that the call takes.
        assert!(
            actual >= expected && actual < expected + Duration::from_secs(600),
            "{end}: {actual}"
        );
    }
    let printed = until(&format!("{day} 18:00"), "table").stdout;
    assert_has(&String::from_utf8_lossy(&printed), &[&format!("{day} 18:0"), " JST)"]);
    for (end, problem) in [
        ("2020-01-01", "is in the past"),
        ("00:00", "is in the past"),
        ("2999-01-01", "more than 30 days"),
        ("2999-02-30", "expected a valid date"),
        ("monday", "expected a valid date"),
    ] {
        let output = until(end, "table");
        assert_eq!(exit_code(&output), 64, "{output:?}");
        assert_has(&String::from_utf8_lossy(&output.stderr), &[problem]);
    }
    check(&server, "freeze k --reason r", 64);
}

#[test]
fn a_silent_job_and_the_list_mention_a_freeze() {
    let server = ServerProcess::start();
    freeze(&server, "jobs/");
    let mut job = Running::start(&server, "jobs/report --once today", "echo ran");
    assert_has(&job.message_with("frozen"), &["by ann", "release"]);
    let quiet = Running::waiting(&server, "jobs/mail --once today --quiet", "echo ran");
    assert_has(&check(&server, "ls", 0), &["jobs/: frozen by ann"]);
    assert!(!check(&server, "ls other/", 0).contains("frozen"));
    assert!(!check(&server, "ls -o json", 0).contains("frozen"));
    assert_has(
        &check(&server, "thaw jobs/ --owner ann", 0),
        &[
            "2 waiting requests for 2 keys",
            "jobs/mail: these requests will proceed now",
            "once=today",
        ],
    );
    for finished in [job.finish(), quiet.finish()] {
        assert_eq!(finished.output, "ran\n");
        assert_eq!(finished.messages, "");
    }
}

#[test]
fn a_job_that_stops_halfway_is_named_with_its_way_out() {
    let server = ServerProcess::start();
    let mut job = Running::holding(
        &server,
        "deploy/web --owner ci",
        "echo ready; read line; \"$TL\" lock deploy/db echo migrated",
    );
    assert_has(&freeze(&server, "deploy/"), &["still held: deploy/web"]);
    job.go_on();
    let own = job.message_with("this job is holding deploy/web");
    let ticket = &show(&server, "deploy/db")["waiters"][0]["ticket"];
    let way_out = format!("ticketlock promote deploy/db --ticket {ticket} --reason REASON");
    let hotfix = Running::waiting(&server, "deploy/web --owner hotfix", "echo fixed");
    for text in [
        freeze(&server, "deploy/"),
        check(&server, "why deploy/web", 0),
        check(&server, "promote deploy/web --waiter hotfix --reason login", 0),
    ] {
        assert_has(
            &text,
            &[
                "ci is holding deploy/web while waiting for the frozen key deploy/db",
                &way_out,
            ],
        );
    }
    paste(&server, &own, "promote");
    assert_eq!(job.finish().output, "migrated\n");
    assert_eq!(hotfix.finish().output, "fixed\n");
}

#[test]
fn the_hotfix_is_the_last_deployment() {
    let server = ServerProcess::start();
    freeze(&server, "deploy/");
    let older =
        ["a", "b"].map(|owner| Running::waiting(&server, &format!("deploy/web --owner {owner}"), "echo deployed"));
    let hotfix = Running::waiting(&server, "deploy/web --owner hotfix", "echo fixed");
    let promoted = check(
        &server,
        "promote deploy/web --waiter hotfix --skip-overtaken --reason login",
        0,
    );
    assert_has(
        &promoted,
        &[
            "now holds the lock",
            "cancelled 2 overtaken requests: a (ticket",
            ", b (ticket",
        ],
    );
    assert_eq!(hotfix.finish().output, "fixed\n");
    assert!(check(&server, "thaw deploy/ --owner ann", 0).starts_with("deploy/: thawed\n"));
    for finished in older.map(Running::finish) {
        assert_eq!(finished.code, 75);
        assert_eq!(finished.output, "");
        assert_has(&finished.messages, &["login"]);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_thaw_on_a_terminal_asks_before_older_requests_overwrite_a_hotfix() {
    let server = ServerProcess::start();
    // `script` runs the command on a terminal, and answers a question with the end of its own input.
    let thaw = |scope: &str| {
        let command = server.command(&[]);
        let line = format!("'{}' thaw {scope} --owner ann", command.get_program().display());
        let variables = command.get_envs().filter_map(|(name, value)| Some((name, value?)));
        let mut script = std::process::Command::new("script");
        let output = script.args(["-qec", &line, "/dev/null"]).envs(variables).output();
        String::from_utf8(output.expect("it runs").stdout).expect("text")
    };
    freeze(&server, "deploy/");
    let older = Running::waiting(&server, "deploy/web --owner older", "echo deployed");
    let hotfix = Running::waiting(&server, "deploy/web --owner hotfix", "echo fixed");
    check(&server, "promote deploy/web --waiter hotfix --reason login", 0);
    assert_eq!(hotfix.finish().output, "fixed\n");

    let question = ["deploy/web: hotfix has overtaken 1 older request", "Thaw anyway?"];
    assert_has(&thaw("deploy/"), &question);
    check(&server, "freeze --key deploy/web --for 1h --reason fix --owner ann", 0);
    assert_has(&thaw("--key deploy/web"), &question);
    assert_has(&thaw("deploy/"), &["leaving 1 other freeze"]);
    assert_has(&thaw("--key deploy/web"), &question);
    assert_eq!(show(&server, "deploy/web")["waiters"][0]["owner"], "older");

    assert_has(&thaw("--key deploy/web --yes"), &["thawed"]);
    assert_eq!(older.finish().output, "deployed\n");
}

#[test]
fn a_promoted_holder_is_only_revoked_by_its_token() {
    let server = ServerProcess::start();
    freeze(&server, "deploy/");
    let _hotfix = Running::waiting(&server, "deploy/web --owner hotfix", "read line");
    check(
        &server,
        "promote deploy/web --waiter hotfix --reason login --owner bob",
        0,
    );

    let option = format!("--token {}", show(&server, "deploy/web")["holders"][0]["fencing_token"]);
    let refusal = check(&server, "revoke deploy/web --reason stuck", 64);
    assert_has(&refusal, &["hotfix was promoted by bob (login)", &option]);
    check(&server, &format!("revoke deploy/web --reason stuck {option}"), 0);
}

#[test]
fn a_promotion_names_what_follows_and_offers_to_freeze_the_key() {
    let server = ServerProcess::start();
    freeze(&server, "deploy/");
    let older = Running::waiting(&server, "deploy/web --owner older", "echo deployed");
    let _hotfix = Running::waiting(&server, "deploy/web --owner hotfix", "read line");
    let _later = Running::waiting(&server, "deploy/web --owner later --sequence 7", "true");
    let promoted = check(&server, "promote deploy/web --waiter hotfix --reason login", 0);
    assert_has(&promoted, &["older (ticket", "later (ticket", "sequence=7"]);
    paste(&server, &promoted, "freeze");

    let ticket = &show(&server, "deploy/web")["holders"][0]["ticket"];
    let skip = format!("promote deploy/web --ticket {ticket} --skip-overtaken --reason login");
    let way_out = "ticketlock thaw --key deploy/web";
    assert_has(&check(&server, &skip, 0), &["later (ticket", way_out]);
    assert_eq!(older.finish().code, 75);

    assert!(!check(&server, "thaw deploy/ --owner ann", 0).contains("proceed"));
    assert_has(&check(&server, "thaw deploy/web", 75), &[way_out]);
    assert_has(
        &check(&server, "thaw --key deploy/web", 0),
        &[
            "1 key will proceed once no holder blocks them",
            "later (ticket",
            "sequence=7",
        ],
    );
}

#[test]
fn a_waiter_is_selected_by_an_unambiguous_owner() {
    let server = ServerProcess::start();
    freeze(&server, "k");
    assert_has(
        &check(&server, "cancel k --waiter ann --reason r", 75),
        &["the queue is empty"],
    );
    let [_first, _second, exact] =
        ["ci/ann", "ops/ann", "ann"].map(|owner| Running::waiting(&server, &format!("k --owner {owner}"), "true"));
    check(&server, "cancel k --waiter ann --reason r", 0);
    assert_eq!(exact.finish().code, 75);
    let candidates = ["ci/ann (ticket", "ops/ann (ticket"];
    for action in ["cancel", "promote"] {
        assert_has(
            &check(&server, &format!("{action} k --waiter ann --reason r"), 64),
            &candidates,
        );
        assert_has(
            &check(&server, &format!("{action} k --waiter bob --reason r"), 75),
            &candidates,
        );
        check(&server, &format!("{action} k --reason r"), 64);
    }
    check(&server, "cancel k --waiter ci/ann --reason r", 0);
    assert_has(
        &check(&server, "promote k --waiter ann --reason r", 0),
        &["(ops/ann) now holds the lock"],
    );
}
