//! Goal: free keys take one round trip, but a call never waits for a key while it has a ticket for a later one.
//!
//! Several cases share an agent, because its start takes longer than they do. Each case leaves the server empty.

use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::faulty_store::Fault;
use test_support::proxy::Link;
use test_support::wait::wait_until;
use ticketlock::internals::config::limits::Limits;

use super::chain_scene::ChainScene;
use super::scene::Form;

pub fn a_chain_stops_at_the_first_obstacle(form: Form) {
    let scene = &mut ChainScene::new(form);
    free_keys_take_one_round_trip(scene);
    a_busy_key_splits_the_chain(scene);
    a_frozen_key_is_awaited(scene);
    a_missing_permission_fails_the_call(scene);
    a_cycle_through_a_member_is_named(scene);
    many_keys_take_several_messages(scene);
    the_limits_of_a_session_apply(scene);
}

pub fn a_chain_is_given_back_after_a_fault(form: Form) {
    let scene = &mut ChainScene::new(form);
    the_caller_cancels(scene);
    an_earlier_commit_fails(scene);
    a_failed_commit_was_written(scene);
    the_requests_are_lost(scene);
    the_answers_are_lost(scene);
    the_client_stalls_beyond_its_lease(scene);
}

/// The server answers no call before its commit.
fn free_keys_take_one_round_trip(scene: &mut ChainScene) {
    scene.faults.hold_all_commits();
    scene.request("d,c,b,a");
    scene.until_tickets(4);
    scene.faults.release_all_commits();
    scene.expect_work(4);

    scene.faults.hold_all_commits();
    scene.agent.send("return it");
    scene.until_tickets(0);
    scene.faults.release_all_commits();
    scene.expect_result("it", "finished ok");
}

fn a_busy_key_splits_the_chain(scene: &mut ChainScene) {
    let rival = scene.take("b");
    scene.faults.hold_commits(scene.shard_of("c"));
    scene.request("a,b,c,d");
    scene.expect_wait_for("b");
    assert!(scene.faults.held_commits().is_empty(), "`c` has never had a ticket");

    // The rest is a chain again, so `d` does not wait for the answer for `c`.
    drop(rival);
    scene.until_tickets(4);
    scene.faults.release_all_commits();
    scene.finish(4);
}

fn a_frozen_key_is_awaited(scene: &mut ChainScene) {
    scene.operate("freeze c --for 1h --reason test");
    scene.request("a,b,c,d wait=0");
    scene.expect_result("it", "not_begun");
    scene.expect_nothing_left();

    scene.request("a,b,c,d");
    scene.expect_wait_for("c");
    scene.operate("thaw c");
    scene.finish(4);
}

fn a_missing_permission_fails_the_call(scene: &mut ChainScene) {
    scene.request("a,b,forbidden,z");
    scene.expect_result("it", "not_begun PERMISSION_DENIED");
    scene.expect_nothing_left();
}

fn a_cycle_through_a_member_is_named(scene: &mut ChainScene) {
    scene.agent.ask("run outer c", "began");
    scene.request("a,b,c,d");
    scene.expect_wait_for("c");
    scene.agent.ask("run inner a inside=outer", "queued");

    let why: Value = serde_json::from_slice(&scene.operate("why a -o json")).expect("JSON");
    assert_eq!(why.get("cycle"), Some(&json!(["a", "c"])), "{why}");
    assert_eq!(why.get("is_cycle_guessed"), Some(&json!(false)), "{why}");

    scene.agent.send("cancel it");
    scene.expect_cancelled();
    scene.agent.expect("inner", "began");
    for name in ["inner", "outer"] {
        scene.agent.send(&format!("return {name}"));
        scene.expect_result(name, "finished ok");
    }
    scene.expect_nothing_left();
}

/// The short keys exceed the calls of a chain, and the long ones exceed the bytes of a message.
fn many_keys_take_several_messages(scene: &mut ChainScene) {
    for (count, digits) in [(1_000, 3), (110, 500)] {
        let key = |number: usize| format!("a{number:0digits$}");
        let busy = count - 5;
        let rival = scene.take(&key(busy));
        scene.request(&Vec::from_iter((0..count).map(key)).join(","));
        scene.agent.expect("it", "queued");
        assert_eq!(scene.tickets(), busy + 2, "the earlier keys, the rival and the waiter");
        drop(rival);
        scene.finish(count);
    }
}

fn the_limits_of_a_session_apply(scene: &mut ChainScene) {
    scene.set_limits(Limits {
        locks_per_connection_max: 3,
        waiters_per_connection_max: 1,
        ..Limits::default()
    });
    // Free keys do not count as waiters.
    scene.request("a,b,c");
    scene.finish(3);
    scene.request("a,b,c,d,z");
    scene.expect_result("it", "not_begun TOO_MANY_LOCKS");
    scene.expect_nothing_left();

    // A client that knows the limits from its welcome opens further sessions, except for Rust's.
    scene.break_connection();
    scene.until_connected();
    scene.request("a,b,c,d,z");
    if scene.form == Form::Rust {
        scene.expect_result("it", "not_begun TOO_MANY_LOCKS");
        scene.expect_nothing_left();
    } else {
        scene.finish(5);
    }
}

fn the_caller_cancels(scene: &mut ChainScene) {
    scene.faults.hold_commits(scene.shard_of("b"));
    scene.request("a,b,c,d");
    scene.until_tickets(4);
    scene.agent.send("cancel it");
    wait_until("a cancellation has arrived", || scene.tickets() < 4);
    scene.faults.release_all_commits();
    scene.expect_cancelled();
    scene.expect_nothing_left();
}

/// Lets the server grant four keys, and fails the commit of one.
fn fail_commit(scene: &mut ChainScene, key: &str, fault: Fault) {
    let shard = scene.shard_of(key);
    scene.faults.hold_commits(shard);
    scene.request("a,b,c,d");
    scene.until_tickets(4);

    let acquires_before = scene.faults.acquires_seen();
    assert!(scene.faults.release_commit(shard, Some(fault)));
    scene.faults.release_all_commits();
    wait_until("the shard has recovered", || {
        scene.faults.acquires_seen() > acquires_before && scene.is_server_ready()
    });
}

/// A rival takes the key before the client learns of the failure.
fn an_earlier_commit_fails(scene: &mut ChainScene) {
    for (key, fault) in [("a", Fault::Unavailable), ("b", Fault::UnknownNotApplied)] {
        scene.set_link(Link::NoResponses);
        fail_commit(scene, key, fault);
        let rival = scene.take(key);
        scene.set_link(Link::Open);
        scene.expect_wait_for(key);
        drop(rival);
        scene.finish(4);
    }
}

/// The shard recovers the ticket, which would block a new request of the same call.
fn a_failed_commit_was_written(scene: &mut ChainScene) {
    for key in ["b", "d"] {
        fail_commit(scene, key, Fault::UnknownApplied);
        scene.finish(4);
    }
}

fn the_requests_are_lost(scene: &mut ChainScene) {
    let rival = scene.take("b");
    scene.set_link(Link::NoRequests);
    let bytes_before = scene.proxy.request_bytes();
    scene.request("a,b,c,d");
    wait_until("the client has sent something", || {
        scene.proxy.request_bytes() > bytes_before
    });
    scene.break_connection();
    scene.expect_wait_for("b");
    drop(rival);
    scene.finish(4);
}

fn the_answers_are_lost(scene: &mut ChainScene) {
    // The client does not learn that the last keys were left out.
    let rival = scene.take("b");
    scene.set_link(Link::NoResponses);
    scene.request("a,b,c,d");
    scene.until_tickets(3);
    scene.break_connection();
    scene.expect_wait_for("b");
    drop(rival);
    scene.finish(4);

    // It does not learn that it has them, nor that an earlier key has gone to a rival.
    scene.set_link(Link::NoResponses);
    scene.request("a,b,c,d");
    scene.until_tickets(4);
    scene.force_unlock("b");
    let rival = scene.take("b");
    scene.break_connection();
    scene.expect_wait_for("b");
    drop(rival);
    scene.finish(4);
}

/// The client reads all grants too late. Single locks would queue again, each for itself.
fn the_client_stalls_beyond_its_lease(scene: &mut ChainScene) {
    scene.faults.hold_all_commits();
    scene.agent.send("many it a,b,c,d ttl=3000");
    scene.until_tickets(4);
    scene.agent.signal(Signal::STOP);
    scene.faults.release_all_commits();
    scene.until_tickets(0);

    let rival = scene.take("a");
    scene.agent.signal(Signal::CONT);
    scene.expect_wait_for("a");
    drop(rival);
    scene.finish(4);
}
