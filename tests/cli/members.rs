//! Goal: a job gets the members that it has asked for, and a pool is only called free if a request would be granted.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use serde_json::{Value, json};
use test_support::cli_server::ServerProcess;

use crate::jobs::{check, show};
use crate::running::{Running, assert_has};

#[test]
fn a_job_gets_one_member_for_each_permit() {
    let server = ServerProcess::start();
    check(&server, "pool set lab --members a,b,c", 0);
    let script = "\"$TL\" lock inner sh -c 'echo $TICKETLOCK_MEMBER $TICKETLOCK_MEMBERS'; read line";
    let mut job = Running::start(&server, "lab --permits 2", script);
    assert_eq!(job.next_output(), "a a,b");
    assert_has(&check(&server, "show lab", 0), &["members=a,b"]);
    assert_eq!(show(&server, "lab")["holders"][0]["members"], json!(["a", "b"]));
    assert_has(&check(&server, "pool show lab", 0), &["1 free, 0 out, 2 in use"]);
    job.go_on();
    assert_eq!(job.finish().code, 0);
    assert_has(&check(&server, "history lab", 0), &["members=a,b"]);

    let detached = check(&server, "lock lab --permits 3 --detach -o json", 0);
    let detached: Value = serde_json::from_str(&detached).expect("JSON");
    assert_eq!(detached["member"], detached["members"][0]);
    assert_eq!(detached["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn a_lock_without_permits_gets_a_warning() {
    let server = ServerProcess::start();
    check(&server, "pool set lab --members a", 0);
    for line in ["lock lab true", "lock lab --shared true"] {
        assert_has(&check(&server, line, 0), &["warning: lab is a pool", "--permits 1"]);
    }
    for line in [
        "lock lab --exclusive true",
        "lock lab --quiet true",
        "lock lab --permits 1 true",
        "lock other true",
    ] {
        assert_eq!(check(&server, line, 0), "");
    }
}

#[test]
fn show_does_not_count_members_that_are_out() {
    let server = ServerProcess::start();
    check(&server, "pool set lab --members a,b,c", 0);
    check(&server, "pool take-out lab b --reason broken", 0);
    let _job = Running::holding(&server, "lab --permits 1", "echo ready; read line");

    let text = check(&server, "show lab", 0);
    assert_has(&text, &["1 free, 1 out, 1 in use", "permits 1 "]);
}

#[test]
fn a_pool_that_would_grant_nothing_is_not_free() {
    let server = ServerProcess::start();
    let expect_obstacle = || {
        for line in ["show lab", "why lab", "pool show lab", "pool ls"] {
            let text = check(&server, line, 0);
            assert_has(&text, &["too few members in service"]);
            assert!(!text.replace("0 free", "").contains("free"), "{text}");
        }
    };
    check(&server, "pool set lab --members a,b", 0);
    check(&server, "pool take-out lab a --reason broken", 0);
    check(&server, "pool take-out lab b --reason broken", 0);
    expect_obstacle();
    check(&server, "wait lab --wait 2s", 75);
    check(&server, "pool put-back lab b", 0);
    check(&server, "wait lab", 0);

    let _large = Running::waiting(&server, "lab --permits 2", "true");
    let mut behind = Running::waiting(&server, "lab --permits 1", "true");
    assert!(!behind.message_with("waiting for lab").contains("free"));
    expect_obstacle();
    assert_has(&check(&server, "why lab", 0), &["the first waiter needs 2 members"]);
    assert_eq!(show(&server, "lab")["availability"], "TOO_FEW_MEMBERS");
}
