//! Goal: `close` does not release a lock that a block is still using, and a cancelled block leaves promptly.

use std::time::{Duration, Instant};

use test_support::proxy::Link;
use test_support::wait::wait_until;

use super::scene::{Form, Scene, result_of};

pub fn close_waits_for_a_block(form: Form) {
    check_close_waits(form, "with");
}

pub fn close_waits_for_a_scoped_lock(form: Form) {
    check_close_waits(form, "using");
}

fn check_close_waits(form: Form, block: &str) {
    let mut scene = Scene::new(form);
    scene.begin(&format!("{block} it k"));
    scene.begin(&format!("{block} stubborn stubborn-key"));
    scene.agent.send("close");
    scene.agent.expect("it", "told");
    scene.expect_held("k");
    scene.agent.ask("return it", "leaving");
    scene.expect_released("k");

    scene.agent.expect("stubborn", "told");
    scene.agent.next_event("closed");
    scene.expect_held("stubborn-key");
    expect_warning(&scene, "stubborn-key");
    scene.end("return stubborn", "not_begun CLOSED");
}

pub fn close_inside_a_block_does_not_wait_for_it(form: Form) {
    let mut scene = Scene::new(form);
    close_inside(&mut scene, "with");
    scene.expect_held("own-key");
    expect_warning(&scene, "own-key");
    scene.agent.ask("return it", "leaving");
    scene.expect_released("own-key");
}

pub fn close_inside_a_scoped_lock_does_not_wait_for_it(form: Form) {
    let mut scene = Scene::new(form);
    close_inside(&mut scene, "using");
    // Java cannot see the block, and takes the `close` of the acquiring thread for an unlock.
    if form != Form::Java {
        scene.expect_held("own-key");
        expect_warning(&scene, "own-key");
        scene.agent.ask("return it", "leaving");
    }
    scene.expect_released("own-key");
}

fn close_inside(scene: &mut Scene, block: &str) {
    scene.begin(&format!("{block} it own-key"));
    let start = Instant::now();
    scene.agent.send("close_in it");
    scene.agent.next_event("closed");
    // `close` waits 5 s for other blocks.
    assert!(start.elapsed() < Duration::from_secs(4), "{:?}", start.elapsed());
    scene.agent.expect("it", "told");
}

fn expect_warning(scene: &Scene, key: &str) {
    wait_until(&format!("the client names {key}"), || {
        let warnings = scene.agent.logged(key);
        warnings.iter().any(|line| line.contains("its lease expires"))
    });
}

pub fn cancelled_work_leaves_promptly_in_an_outage(form: Form) {
    let mut scene = Scene::new(form);
    for command in ["with", "run"] {
        scene.begin(&format!("{command} it {command}"));
        scene.disconnect();
        let start = Instant::now();
        scene.agent.send("abort it");
        result_of(&mut scene.agent, "it");
        // Any other unlock waits 30 s for a server.
        assert!(
            start.elapsed() < Duration::from_secs(5),
            "{command}: {:?}",
            start.elapsed()
        );

        scene.set_link(Link::Open);
        scene.expect_released(command);
    }
}
