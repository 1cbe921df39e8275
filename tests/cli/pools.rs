//! Goal: pools, freezes and promotions have their effect on real jobs, also if the server is killed in between.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::wait::wait_until;

use crate::jobs::{check, show};
use crate::running::{assert_has, paste};

/// Starts a job that prints its member, and ends when its input is closed.
fn start_job(server: &ServerProcess, line: &str) -> Child {
    let mut command = server.command(&Vec::from_iter(line.split(' ')));
    command.args([
        "--ttl=5m",
        "--on-disconnect=grace=5m",
        "--",
        "sh",
        "-c",
        "echo $TICKETLOCK_MEMBER; cat",
    ]);
    let piped = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    piped.spawn().expect("it starts")
}

fn first_line(job: &mut Child) -> String {
    let mut lines = BufReader::new(job.stdout.as_mut().expect("a pipe")).lines();
    lines.next().expect("the job runs").expect("text")
}

/// Returns the messages of the job.
fn finish(job: Child) -> String {
    let output = job.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Waits until a key has these numbers of holders and waiters, and all of them are connected.
fn wait_for_state(server: &ServerProcess, key: &str, holders: usize, waiters: usize) -> Value {
    let connected = |list: &Value| {
        list.as_array()
            .into_iter()
            .flatten()
            .filter(|it| it["connected"] == true)
            .count()
    };
    wait_until(&format!("{key} has {holders} holders and {waiters} waiters"), || {
        let shown = server.run(&["show", key, "-o", "json"]);
        // After a restart, the server can be too busy with the returning jobs to answer in time.
        if shown.status.code() == Some(69) {
            return None;
        }

        assert!(shown.status.success(), "{shown:?}");
        let state: Value = serde_json::from_slice(&shown.stdout).expect("JSON");
        let is_reached = connected(&state["holders"]) == holders && connected(&state["waiters"]) == waiters;
        is_reached.then_some(state)
    })
}

struct Staging {
    server: ServerProcess,
    store: String,
    /// The jobs that have not been seen to run, by their owners.
    waiting: BTreeMap<String, Child>,
    /// The others, by their members.
    running: BTreeMap<String, Child>,
}

impl Staging {
    /// Waits until exactly these members are held, and checks that each job was told its own.
    fn expect(&mut self, members: &[&str]) {
        let waiters = self.waiting.len() + self.running.len() - members.len();
        let state = wait_for_state(&self.server, "staging", members.len(), waiters);
        for holder in state["holders"].as_array().expect("a list") {
            if let Some(mut job) = self.waiting.remove(holder["owner"].as_str().expect("a name")) {
                let member = first_line(&mut job);
                assert_eq!(holder["member"], member);
                assert!(self.running.insert(member, job).is_none(), "a member has two holders");
            }
        }
        assert_eq!(Vec::from_iter(self.running.keys()), members);
    }

    fn finish(&mut self, member: &str, afterwards: &[&str]) {
        finish(self.running.remove(member).expect("it runs"));
        self.expect(afterwards);
    }

    fn change(mut self, line: &str, afterwards: &[&str]) -> Self {
        check(&self.server, line, 0);
        self.expect(afterwards);
        self.server = self.server.kill_and_restart(&self.store);
        self.expect(afterwards);
        self
    }
}

#[test]
fn a_pool_changes_under_thirty_jobs() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}/store", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "pool set staging --members a,b,c", 0);

    let mut waiting = BTreeMap::new();
    for number in 1..=30 {
        let owner = format!("job{number}");
        let job = start_job(&server, &format!("lock staging --permits 1 --owner {owner}"));
        waiting.insert(owner, job);
        // A job only has a few seconds to connect, which is too short if all start at once on a busy machine.
        if number % 5 == 0 {
            wait_for_state(&server, "staging", 3, number - 3);
        }
    }

    let mut it = Staging {
        server,
        store,
        waiting,
        running: BTreeMap::new(),
    };
    it.expect(&["a", "b", "c"]);
    it = it.change("pool set staging --members a,b,c,d", &["a", "b", "c", "d"]);
    it = it.change("pool take-out staging b --reason broken", &["a", "b", "c", "d"]);
    it.finish("b", &["a", "c", "d"]);
    it = it.change("pool set staging --members a,b,d", &["a", "c", "d"]);
    assert!(check(&it.server, "pool remove staging", 64).contains("POOL_IN_USE"));
    it.finish("c", &["a", "d"]);
    assert!(check(&it.server, "pool show staging", 0).contains(": broken"));
    it = it.change("pool put-back staging b", &["a", "b", "d"]);
    for member in ["a", "b", "d"].into_iter().cycle().take(it.waiting.len()) {
        it.finish(member, &["a", "b", "d"]);
    }
    std::mem::take(&mut it.running).into_values().map(finish).for_each(drop);
    check(&it.server, "pool remove staging", 0);
    assert!(check(&it.server, "lock staging --permits 1 true", 64).contains("pool set"));
}

#[test]
fn a_hotfix_passes_a_freeze() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = format!("file:{}/store", dir.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let mut running = start_job(&server, "lock deploy/web --owner running");
    first_line(&mut running);
    check(&server, "freeze deploy/ --for 3d --reason release --owner ann", 0);
    let server = server.kill_and_restart(&store);
    let [mut first, second, mut hotfix] = [(1, "first"), (2, "second"), (3, "hotfix")].map(|(place, owner)| {
        let job = start_job(&server, &format!("lock deploy/web --owner {owner}"));
        wait_for_state(&server, "deploy/web", 1, place);
        job
    });
    let refusal = check(&server, "lock deploy/new --no-wait -E 3 true", 3);
    assert!(
        ["ann", "frozen until 2", "release"]
            .iter()
            .all(|it| refusal.contains(it)),
        "{refusal}"
    );
    check(&server, "lock deploy --no-wait true", 0);
    check(&server, "wait deploy/new --wait 10ms", 75);
    let ticket = &show(&server, "deploy/web")["waiters"][2]["ticket"];
    check(&server, "promote deploy/web --ticket 1 --reason outage", 75);
    check(
        &server,
        &format!("promote deploy/web --ticket {ticket} --reason outage --owner bob"),
        0,
    );
    let server = server.kill_and_restart(&store);
    assert_eq!(
        wait_for_state(&server, "deploy/web", 1, 3)["waiters"][0]["owner"],
        "hotfix"
    );
    finish(running);
    first_line(&mut hotfix);
    assert!(check(&server, "show deploy/web", 0).contains("bob promoted hotfix: outage"));
    finish(hotfix);
    wait_for_state(&server, "deploy/web", 0, 2);
    let mut messages = BufReader::new(first.stderr.as_mut().expect("a pipe")).lines();
    assert!(messages.any(|it| it.is_ok_and(|it| it.contains("frozen by ann") && it.contains("bob promoted hotfix"))));
    assert!(check(&server, "thaw deploy/web", 75).contains("deploy/: still frozen"));
    check(&server, "thaw deploy/ --owner ann", 0);
    assert_eq!(
        wait_for_state(&server, "deploy/web", 1, 1)["holders"][0]["owner"],
        "first"
    );
    [first, second].into_iter().map(finish).for_each(drop);
    assert_eq!(check(&server.kill_and_restart(&store), "freezes -o json", 0), "");
}

#[test]
fn definitions_are_part_of_a_backup() {
    let dir = tempfile::tempdir().expect("a directory");
    let [store, restored, backup] = ["store", "restored", "backup"].map(|it| format!("{}/{it}", dir.path().display()));
    let server = ServerProcess::start_with(&format!("file:{store}"), "127.0.0.1:0");
    check(&server, "pool set gpus --capacity 2", 0);
    check(&server, "lock gpus --permits 1 true", 0);
    check(&server, "freeze --key db --for 1h --reason moving", 0);
    check(&server, &format!("backup {backup}"), 0);
    check(&server, &format!("restore {backup} {restored}"), 0);
    let server = ServerProcess::start_with(&format!("file:{restored}"), "127.0.0.1:0");
    check(&server, "end-pause -y --reason restored", 0);
    assert_eq!(
        check(&server, "lock gpus --permits 1 printenv TICKETLOCK_MEMBER", 0),
        "1\n"
    );
    check(&server, "lock db --no-wait true", 75);
    check(&server, "lock db2 --no-wait true", 0);
}

#[test]
fn reservations_keep_their_members_across_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}/store", folder.path().display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    check(&server, "pool set staging --members a,b,c", 0);
    let first = check(&server, "hold staging --permits 2 --for 1h --reason demo", 0);
    assert_has(&first, &["reserved a,b until"]);
    let second = check(
        &server,
        "hold staging --permits 2 --for 1h --reason training --queue",
        0,
    );
    assert_has(&second, &["the request is queued"]);

    let server = server.kill_and_restart(&store);
    assert_eq!(check(&server, "pool show staging", 0).matches(": demo").count(), 2);
    paste(&server, &first, "release");
    assert_eq!(check(&server, "pool show staging", 0).matches(": training").count(), 2);
    check(&server, "lock staging --permits 1 --no-wait true", 0);
}

#[test]
fn a_reservation_stays_listed_if_its_member_is_out_or_removed() {
    let server = ServerProcess::start();
    check(&server, "pool set staging --members a,b", 0);
    check(&server, "hold staging --permits 2 --for 1h --reason demo", 0);
    check(&server, "pool take-out staging a --reason broken", 0);
    check(&server, "pool set staging --members a", 0);

    let text = check(&server, "pool show staging", 0);
    assert_has(&text, &["broken; ticket", "removed from the pool; ticket"]);
}

#[test]
fn the_holder_of_a_whole_pool_is_named() {
    let server = ServerProcess::start();
    check(&server, "pool set staging --members a,b,c", 0);
    let held = check(&server, "hold staging --for 1h --reason demo --owner ann", 0);
    assert_has(&held, &["whole pool", "--permits 1"]);
    assert_has(
        &check(&server, "pool show staging", 0),
        &["ann (by hand) holds the whole pool", "demo"],
    );
}

#[test]
fn mistakes_are_named() {
    let server = ServerProcess::start();
    check(&server, "pool set devices --members \u{feff}a\r\nb,\r\n\r\nc\r\n", 0);
    check(&server, "lock old --permits 1 --capacity 2 --detach", 0);
    for (line, status, text) in [
        ("pool show devices", 0, "3 members, 3 free"),
        ("pool set devices --members a,,b", 64, "members: missing"),
        ("pool set devices --members a,b,a", 64, "\"a\" is listed twice"),
        ("pool set devices --members=", 64, "members: the list is empty"),
        ("pool set devices --capacity 10001", 64, "expected at most 10000"),
        ("pool take-out devices d --reason x", 75, "no pool member named"),
        ("pool take-out devices a", 64, "--reason"),
        ("pool show other", 75, "no such pool"),
        ("pool remove other", 75, "no such pool"),
        ("pool put-back other a", 75, "no such pool"),
        ("lock other --permits 1 true", 64, "unknown pool"),
        ("hold other --permits 1 --for 1h --reason x", 64, "no such pool"),
        (
            "hold devices --permits 4 --for 1h --reason x",
            64,
            "at most 3 (the pool's size)",
        ),
        ("lock devices --permits 4 true", 64, "has capacity 3"),
        ("lock old --permits 1 --capacity 3 true", 64, "ticketlock pool set"),
        (
            "freeze deploy/* --for 1h --reason x",
            64,
            "are not supported; omit the *",
        ),
        ("freeze  --for 1h --reason x", 64, "--all"),
        ("freeze deploy/ --for 31d --reason x", 64, "duration"),
        ("hold deploy/* --for 1h --reason x", 64, "ticketlock freeze PREFIX"),
    ] {
        let output = check(&server, line, status);
        assert!(output.contains(text), "{line}: {output}");
    }
}
