//! Goal: all clients lock several keys in the same order, and as if they were one lock.

use std::time::{Duration, Instant};

use test_support::wait::outlast;

use super::scene::{Form, Scene, grants};

/// In the order of UTF-8. Java and JavaScript compare strings in UTF-16, where the second one comes first.
pub const UNUSUAL_KEYS: [&str; 2] = ["\u{ff5e}", "\u{1f600}"];

pub fn keys_are_locked_in_the_order_of_their_bytes(form: Form) {
    let [first, second] = UNUSUAL_KEYS;
    let mut scene = Scene::new(form);
    let other = scene.take(first);
    scene
        .agent
        .ask(&format!("many it {second},a,{first},a,{second}"), "queued");
    assert_eq!(scene.state("a").holders.len(), 1);
    assert_eq!(scene.state(second).holders.len(), 0);

    drop(other);
    let grants = grants(&scene.agent.expect("it", "began"));
    assert_eq!(Vec::from_iter(grants.keys()), ["a", first, second]);
    for (key, grant) in &grants {
        assert_eq!(
            scene.state(key).holders.first().expect("held").fencing_token,
            grant.token
        );
    }
    scene.end("return it", "finished ok");
    assert!(grants.keys().all(|key| scene.state(key).holders.is_empty()));
}

pub fn a_failure_releases_all_keys(form: Form) {
    let mut scene = Scene::new(form);
    scene.end("many empty -", "not_begun INVALID");
    let _other = scene.take("b");
    scene.end("many busy a,b wait=0", "not_begun WOULD_WAIT");
    scene.expect_released("a");
    scene.end(
        &format!("many invalid a,{}", "k".repeat(2_000)),
        "not_begun INVALID_KEY",
    );
    scene.expect_released("a");

    scene.agent.send("many it a,b");
    scene.until_waiters("b", 1);
    scene.agent.send("cancel it");
    scene.expect_cancelled("it", "not_begun CANCELLED");
    scene.expect_released("a");
}

pub fn one_limit_covers_the_wait_for_all_keys(form: Form) {
    let mut scene = Scene::new(form);
    let [first, _second] = ["a", "b"].map(|key| scene.take(key));
    scene.agent.ask("many it a,b wait=6000", "queued");
    outlast(Duration::from_secs(4));
    drop(first);

    let released = Instant::now();
    scene.expect_result("it", "not_begun");
    assert!(released.elapsed() < Duration::from_secs(6), "{:?}", released.elapsed());
    scene.expect_released("a");
}

pub fn the_loss_of_any_key_ends_the_wait_or_the_work(form: Form) {
    let mut scene = Scene::new(form);
    let other = scene.take("c");
    scene.agent.ask("many waiting a,b,c", "queued");
    scene.force_unlock("a");
    scene.expect_result("waiting", "not_begun");
    scene.until_waiters("c", 0);
    scene.expect_released("b");
    drop(other);

    scene.begin("many it a,b,c");
    scene.force_unlock("b");
    scene.agent.expect("it", "told");
    scene.expect_held("a");
    scene.end("return it", "interrupted REVOKED");
    scene.expect_released("a");
    scene.expect_released("c");
}
