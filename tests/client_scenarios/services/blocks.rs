//! Goal: `close` does not release a lock that a `with` block or a `withLock` callback is still using.

use std::time::{Duration, Instant};

use super::scene::{Form, Scene};

pub fn close_waits_for_a_block(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("with it k");
    scene.begin("with stubborn other");
    scene.agent.send("close");
    scene.agent.expect("it", "told");
    scene.expect_held("k");
    scene.agent.ask("return it", "leaving");
    scene.expect_released("k");

    scene.agent.expect("stubborn", "told");
    scene.agent.next_event("closed");
    scene.expect_held("other");
}

pub fn close_inside_a_block_does_not_wait_for_it(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("with it k");
    let start = Instant::now();
    scene.agent.send("close_in it");
    scene.agent.next_event("closed");
    // `close` waits 5 s for other blocks.
    assert!(start.elapsed() < Duration::from_secs(4), "{:?}", start.elapsed());
}
