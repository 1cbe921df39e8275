//! Goal: the record of a job is true, says why a request was skipped, and can be corrected.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;
use test_support::cli_server::ServerProcess;

use crate::jobs::{check, show};
use crate::running::{Running, assert_has, paste};

/// Exits with 0 if it is told to stop, although its work is not done.
const POLITE: &str = "trap 'exit 0' TERM INT HUP USR1; echo ready; while :; do read line; done";

fn latest(server: &ServerProcess, key: &str) -> Value {
    let output = server.run(&["history", key, "--limit=1", "-o", "json"]);
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn unlocking_a_running_job_is_no_success() {
    let server = ServerProcess::start();
    let job = Running::holding(&server, "job --once today", "echo ready; read line");
    let token = &show(&server, "job")["holders"][0]["fencing_token"];
    assert_has(
        &check(&server, &format!("unlock job --token {token}"), 64),
        &["released without a success"],
    );
    assert_eq!(job.finish().code, 76);
    assert_eq!(check(&server, "lock job --once today echo ran", 0), "ran\n");
}

#[test]
fn a_job_that_was_told_to_stop_is_no_success() {
    let server = ServerProcess::start();
    let expect_unfinished = |job: Running, key: &str| {
        let finished = job.finish();
        assert_eq!(finished.code, 76, "{key}: {finished:?}");
        assert_has(&finished.messages, &["after a request to stop"]);
        let run = latest(&server, key);
        assert_eq!(run["outcome"]["status"], "FAILURE", "{run}");
        assert_eq!(run["stopped"], false);
    };
    let job = Running::holding(&server, "evicted --once today", POLITE);
    job.signal(Signal::TERM);
    expect_unfinished(job, "evicted");
    assert_eq!(check(&server, "lock evicted --once today echo ran", 0), "ran\n");

    let job = Running::holding(&server, "group --newest --sequence 7", POLITE);
    job.signal_group(Signal::TERM);
    expect_unfinished(job, "group");

    let job = Running::holding(&server, "revoked --once today --revoke-signal usr1", POLITE);
    check(&server, "revoke revoked --within 5m --reason urgent", 0);
    expect_unfinished(job, "revoked");
}

#[test]
fn other_signals_leave_a_success() {
    let server = ServerProcess::start();
    let job = Running::holding(&server, "forwarded --once today", POLITE);
    job.signal(Signal::USR1);
    assert_eq!(job.finish().code, 0);
    // Scripts end their background processes in this way.
    let job = Running::start(&server, "own --once today", "trap '' TERM; kill 0");
    assert_eq!(job.finish().code, 0);
    for key in ["forwarded", "own"] {
        assert_eq!(latest(&server, key)["outcome"]["status"], "SUCCESS");
    }
}

#[test]
fn a_terminated_leader_is_shown_as_stopped() {
    let server = ServerProcess::start();
    for (script, code, status) in [(POLITE, 0, "SUCCESS"), ("echo ready; read line", 143, "FAILURE")] {
        let leader = Running::holding(&server, "leader", script);
        leader.signal(Signal::TERM);
        assert_eq!(leader.finish().code, code);
        let run = latest(&server, "leader");
        assert_eq!(run["event"], "released");
        assert_eq!(run["stopped"], true);
        assert_eq!(run["outcome"]["status"], status);
    }
    assert_eq!(check(&server, "history leader", 0).matches("\nstopped ").count(), 2);
    let failed = check(&server, "history leader --failed", 0);
    assert_eq!(failed.lines().count(), 1, "{failed}");
}

#[test]
fn a_sigterm_does_not_hide_a_revoke() {
    let server = ServerProcess::start();
    let script = "trap 'a=1' TERM; trap 'b=1' USR1; echo ready; until [ x$a$b = x11 ]; do sleep 0.01; done; exit 0";
    for (key, options, code, is_stopped) in [("leader", "", 0, true), ("job", " --once today", 76, false)] {
        let holder = Running::holding(&server, &format!("{key} --revoke-signal usr1{options}"), script);
        holder.signal(Signal::TERM);
        check(&server, &format!("revoke {key} --within 5m --reason urgent"), 0);
        assert_eq!(holder.finish().code, code);

        let run = latest(&server, key);
        assert_eq!(run["revoked"]["message"], "urgent", "{run}");
        assert_eq!(run["stopped"], is_stopped, "{run}");
    }
}

#[test]
fn a_wrong_number_is_shown_and_can_be_lowered() {
    let server = ServerProcess::start();
    check(&server, "lock it's --owner ann --newest --sequence 9999 true", 0);
    let skipped = check(&server, "lock it's --owner bob --newest --sequence 43 true", 75);
    assert_has(
        &skipped,
        &["the higher sequence number 9999 has succeeded (run by ann at 2"],
    );
    for view in ["show", "why", "history"] {
        let text = check(&server, &format!("{view} it's"), 0);
        assert_has(
            &text,
            &[
                "highest success: sequence 9999 by ann",
                "If that number is wrong, lower it: ticketlock forget",
                "skipped or replaced: 1 request; latest: sequence 43 by bob",
            ],
        );
        assert!(!text.contains("older"), "{text}");
    }
    assert_has(
        &check(&server, "history it's", 0),
        &["sequence=43", "\nskipped ", "winner=9999"],
    );
    assert!(!check(&server, "history it's --runs", 0).contains("bob"));
    let skip = latest(&server, "it's");
    assert_eq!(skip["skipped"]["sequence"], 43);
    assert_eq!(skip["winner"]["sequence"], 9999);
    assert_has(
        &check(&server, "forget it's --lower-to 9999 --reason r", 75),
        &["no successful run has a higher sequence number"],
    );

    paste(&server, &skipped.replace("NUMBER", "43"), "forget");
    assert_eq!(show(&server, "it's")["jobs"]["highest"]["sequence"], 43);
    assert_has(
        &check(&server, "history it's --runs", 0),
        &["lowered the sequence number from 9999 to 43"],
    );
    check(&server, "lock it's --newest --sequence 42 true", 75);
    assert_eq!(check(&server, "lock it's --newest --sequence 43 echo ran", 0), "ran\n");
}

#[test]
fn holders_waiters_and_runs_have_their_versions() {
    let server = ServerProcess::start();
    check(&server, "lock web --newest --sequence 7 --metadata commit=c7 true", 0);
    let rollback = "--metadata commit=c6 --metadata ref=v6 --metadata url=https://ci.example/6";
    check(&server, &format!("lock web {rollback} true"), 0);
    check(&server, "lock web --newest --sequence 8 --metadata commit=c8 false", 1);
    let _holder = Running::holding(&server, "web --once fix --metadata commit=f1", "echo ready; read line");
    let _waiter = Running::waiting(&server, "web --newest --sequence 9 --metadata commit=c9", "true");

    for (view, start, version) in [
        ("show", "latest success", "commit=c6 ref=v6 url=https://ci.example/6"),
        ("show", "latest run: failed", "sequence=8 commit=c8"),
        ("show", "holding", "once=fix commit=f1"),
        ("show", "waiting 1", "sequence=9 commit=c9"),
        ("why", "latest success", "commit=c6 ref=v6"),
        ("history", "failed", "sequence=8 commit=c8"),
        ("history", "succeeded", "commit=c6 ref=v6 url=https://ci.example/6"),
    ] {
        let text = check(&server, &format!("{view} web"), 0);
        let line = text.lines().find(|line| line.starts_with(start));
        assert!(line.is_some_and(|line| line.contains(version)), "{start}: {text}");
        assert!(!text.contains("forget"), "{text}");
    }
    let state = show(&server, "web");
    assert_eq!(state["holders"][0]["once"], "fix");
    assert_eq!(state["waiters"][0]["sequence"], 9);
}

/// Goal: a successful migration does not hide the failed rollout of the same version, until that is repeated.
#[test]
fn a_deployment_with_a_failed_later_job_may_be_incomplete() {
    let server = ServerProcess::start();
    for (job, status, is_incomplete) in [
        ("--newest --sequence 6 true", 0, false),
        ("--newest --sequence 7 false", 1, false),
        ("--newest --sequence 7 true", 0, false),
        ("--newest --sequence 7 false", 1, true),
        ("--newest --sequence 8 false", 1, true),
        ("--newest --sequence 7 true", 0, false),
        ("--metadata commit=c6 true", 0, false),
        ("--metadata commit=c5 false", 1, false),
        ("--metadata commit=c6 false", 1, true),
    ] {
        check(&server, &format!("lock web {job}"), status);
        for view in ["show web", "why web"] {
            let text = check(&server, view, 0);
            assert_eq!(text.contains("may be incomplete"), is_incomplete, "{job}: {text}");
        }
    }
}

#[test]
fn show_tells_an_unknown_key_from_an_idle_one() {
    let server = ServerProcess::start();
    check(&server, "lock job false", 1);
    check(&server, "pool set lab --members a", 0);

    assert_has(
        &check(&server, "show jbo", 0),
        &["jbo: free\n", "has no record of this key"],
    );
    for line in ["show job", "show lab"] {
        assert!(!check(&server, line, 0).contains("has no record"), "{line}");
    }
}

#[test]
fn a_success_can_be_forgotten() {
    let server = ServerProcess::start();
    check(&server, "lock job --once=-it's --owner ann true", 0);
    let skipped = check(&server, "lock job --once=-it's --verbose false", 0);
    assert_has(
        &check(&server, "history job", 0),
        &["\nskipped ", "done=2", "by=ann", "1 run with --once or --every"],
    );
    assert_has(
        &check(&server, "forget job --once other --reason r", 75),
        &["no recorded success for job ID \"other\""],
    );
    assert_has(
        &check(&server, "forget jbo --once other --reason r", 75),
        &["check the key"],
    );
    check(&server, "forget job --reason r", 64);
    check(&server, "forget job --once a --lower-to 1 --reason r", 64);

    paste(&server, &skipped, "forget");
    assert_eq!(check(&server, "lock job --once=-it's echo ran", 0), "ran\n");
    check(&server, "forget job --once=-it's\r\n --reason empty --owner bob", 0);
    assert_eq!(latest(&server, "job")["run"]["correction"]["by"], "bob");
    assert_eq!(show(&server, "job")["jobs"]["ids_total"], 0);
}

#[test]
fn a_watch_names_the_success_that_ends_a_wait() {
    let server = ServerProcess::start();
    let mut first = Running::holding(&server, "job --once today --owner ann", "echo ready; read line");
    let second = Running::waiting(&server, "job --once today --owner bob", "echo ran");
    let mut watch = server.command(&["watch", "-o", "json"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("it starts");
    let lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut events = lines.map(|line| serde_json::from_str::<Value>(&line.expect("text")).expect("JSON"));
    events.find(|event| event["event"] == "snapshot").expect("the key");
    first.go_on();
    let left = events.find(|event| event["event"] == "left").expect("the skip");
    watch.kill().and_then(|()| watch.wait()).expect("it ends");
    assert_eq!(left["lock"]["reason"], "ALREADY_DONE");
    assert_eq!(left["lock"]["winner"]["owner"], "ann");
    assert_eq!(second.finish().output, "");
}

#[test]
fn the_skip_file_has_the_cause_and_the_winner() {
    let server = ServerProcess::start();
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("skip");
    check(&server, "lock job --owner ann --once a --newest --sequence 5 true", 0);

    let cases = [
        ("--once a", 0, "ALREADY_DONE ann\n"),
        ("--newest --sequence 4 --quiet", 75, "REPLACED ann\n"),
        ("--once b", 0, ""),
    ];
    for (options, code, content) in cases {
        let line = format!("lock job --skip-file {} {options} true", file.display());
        check(&server, &line, code);
        assert_eq!(std::fs::read_to_string(&file).expect("a file"), content);
    }
    check(
        &server,
        &format!("lock job --skip-file {}/below true", file.display()),
        64,
    );
}

#[test]
fn only_skips_have_the_skip_exit_code() {
    let server = ServerProcess::start();
    let codes = "--skip-exit-code 3 -E 4";
    check(&server, "lock job --once a --newest --sequence 5 true", 0);
    for options in ["--once a", "--newest --sequence 4"] {
        check(&server, &format!("lock job {codes} {options} true"), 3);
        check(&server, &format!("lock job {codes} {options} --detach"), 3);
    }
    check(&server, "lock job --detach --ttl 10m", 0);
    check(&server, &format!("lock job {codes} --no-wait true"), 4);
    check(&server, "lock job --skip-exit-code 0 --no-wait true", 75);
    let replaced = Running::waiting(&server, &format!("job {codes} --newest"), "true");
    let cancelled = Running::start(&server, &format!("job {codes} --newest --owner new"), "true");
    assert_eq!(replaced.finish().code, 3);
    check(&server, "cancel job --waiter new --reason obsolete --owner ann", 0);
    assert_eq!(cancelled.finish().code, 75);
    assert_has(
        &check(&server, "history job", 0),
        &["\ncancelled ", "by=ann", "message=obsolete"],
    );
    check(&server, "freeze other --for 1h --reason release", 0);
    check(&server, &format!("lock other {codes} --no-wait true"), 4);
}
