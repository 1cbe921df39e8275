//! Goal: `history`, `watch` and `show` use the words of docs/reference/results.md, and print one line for each
//! record into a pipe.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::wait::wait_until;

use crate::jobs::check;
use crate::running::{Running, assert_has};

const JOB: &str = "echo ready; read line";

/// Returns the lines of standard output below the titles.
fn records(server: &ServerProcess, line: &str) -> Vec<String> {
    let output = server.run(&Vec::from_iter(line.split(' ')));
    assert!(output.status.success(), "{line}: {output:?}");
    let text = String::from_utf8(output.stdout).expect("text");
    text.lines().skip(1).map(str::to_owned).collect()
}

/// Ends a request in each way, and returns the words for that. The owner of each request is its word.
fn end_requests(server: &ServerProcess) -> [&'static str; 10] {
    check(server, "lock k --owner succeeded --once a true", 0);
    check(server, "lock k --owner skipped --once a true", 0);
    check(server, "lock k --owner failed false", 1);
    check(server, "lock k --owner expired --max-hold 1s sleep 600", 76);
    let stopped = Running::holding(server, "k --owner stopped", JOB);
    stopped.signal(Signal::TERM);
    stopped.finish();

    let token = check(server, "lock k --owner revoked --detach --ttl 1h", 0);
    // On a busy machine, the command can give up before the server does.
    wait_until("the history has a timeout", || {
        server.run(&["lock", "k", "--owner=timed-out", "--wait=1s", "true"]);
        check(server, "history k", 0).contains("\ntimed out ")
    });
    let replaced = Running::waiting(server, "k --owner replaced --newest", "true");
    let cancelled = Running::start(server, "k --owner cancelled --newest", "true");
    replaced.finish();
    check(server, "cancel k --waiter cancelled --reason r", 0);
    let withdrawn = Running::waiting(server, "k --owner withdrawn", "true");
    withdrawn.signal(Signal::TERM);
    cancelled.finish();
    withdrawn.finish();
    wait_until("the request is withdrawn", || {
        !check(server, "show k", 0).contains("waiting")
    });
    let force = format!("force-unlock k --token {} --reason r", token.trim());
    check(server, &force, 0);
    [
        "succeeded",
        "skipped",
        "failed",
        "expired",
        "stopped",
        "timed out",
        "replaced",
        "cancelled",
        "withdrawn",
        "revoked",
    ]
}

#[test]
fn each_end_has_its_word_in_the_history_and_in_a_watch() {
    let server = ServerProcess::start();
    check(&server, "hold first --for 1h --reason r", 0);
    let mut watch = server.command(&["watch"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("it starts");
    let output = BufReader::new(watch.stdout.take().expect("a pipe"));
    let mut lines = output.lines().map_while(Result::ok);
    assert!(lines.next().expect("the held key").starts_with("holding "));
    let words = end_requests(&server);
    let mut watched = Vec::new();
    for line in lines {
        let is_last = line.starts_with("revoked ");
        watched.push(line);
        if is_last {
            break;
        }
    }
    watch.kill().and_then(|()| watch.wait()).expect("it ends");

    let history = records(&server, "history k");
    assert!(history.iter().all(|line| line.contains("Z  ")), "{history:#?}");
    assert!(watched.iter().all(|line| line.contains(" k owner=")), "{watched:#?}");
    let manual = include_str!("../../docs/reference/results.md");
    for word in words {
        assert!(manual.contains(&format!("\n| {word} |")), "{word}");
        let owner = word.replace(' ', "-");
        let has_record = |lines: &[String], owner: String| {
            let mut found = lines.iter().filter(|line| line.starts_with(word));
            found.any(|line| line.contains(&owner))
        };
        assert!(has_record(&history, format!(" {owner} ")), "{word}: {history:#?}");
        // A request that is skipped at once changes nothing, so it has no event.
        if word != "skipped" {
            assert!(has_record(&watched, format!("={owner} ")), "{word}: {watched:#?}");
        }
    }
}

#[test]
fn show_has_one_line_for_each_request() {
    let server = ServerProcess::start();
    let options = format!("k --metadata note={}", "x".repeat(200));
    let _holder = Running::holding(&server, &options, JOB);
    let _waiter = Running::waiting(&server, &options, "true");
    let shown = records(&server, "show k");
    let [holder, waiter] = shown.as_slice() else {
        panic!("{shown:#?}")
    };
    assert!(holder.starts_with("holding ") && holder.contains("pid="), "{holder}");
    assert!(waiter.starts_with("waiting 1 ") && waiter.contains("pid="), "{waiter}");
}

/// Goal: a request that loses to a higher number is skipped. It had no place in the queue that another one could take.
#[test]
fn a_lower_number_is_skipped_and_not_replaced() {
    let server = ServerProcess::start();
    let _running = Running::holding(&server, "k --newest --sequence 5 --owner ann", JOB);
    assert_has(
        &check(&server, "lock k --newest --sequence 4 true", 75),
        &["skipped because a job with the higher sequence number 5 is running (requested by ann"],
    );
    let _waiting = Running::waiting(&server, "k --newest --sequence 7 --owner bob", "true");
    assert_has(
        &check(&server, "lock k --newest --sequence 6 true", 75),
        &["skipped because a job with the higher sequence number 7 is waiting (requested by bob"],
    );
    let history = records(&server, "history k");
    assert_eq!(history.len(), 2, "{history:#?}");
    assert!(history.iter().all(|line| line.starts_with("skipped ")), "{history:#?}");
}

#[test]
fn since_leaves_out_older_entries() {
    let server = ServerProcess::start();
    for _ in 0..3 {
        check(&server, "lock k true", 0);
    }
    for since in ["1h", "2001-02-03", "2001-02-03T04:05+01:00", "100000years"] {
        assert_eq!(records(&server, &format!("history k --since {since}")).len(), 3);
    }
    assert_has(
        &check(&server, "history k --since 1h --limit 1", 0),
        &["increase --limit"],
    );
    wait_until("the next second begins", || {
        records(&server, "history k --since 0s").is_empty()
    });
    assert_eq!(check(&server, "history k --since 0s --limit 1 -o json", 0), "");
    assert_has(&check(&server, "history --since 2999-01-01", 64), &["in the future"]);
    assert_has(&check(&server, "history --since soon", 64), &["--since", "2h", "18:00"]);
}
