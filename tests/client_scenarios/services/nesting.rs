//! Goal: a request within the work of another one respects that lock, and names it to the server.

use std::process::Command;

use test_support::wait::wait_until;

use super::scene::{Form, Scene};

pub fn a_lost_lock_is_not_entered_again(form: Form) {
    let mut scene = Scene::new(form);
    let outer = scene.begin("run outer k reentrant");
    assert_eq!(scene.begin("run inner k reentrant inside=outer").token, outer.token);
    scene.force_unlock("k");
    scene.agent.expect("inner", "told");
    scene.end("return inner", "interrupted");
    for name in ["again", "once_more"] {
        scene.end(&format!("run {name} k reentrant inside=outer"), "not_begun");
    }
    scene.end("return outer", "interrupted REVOKED");
}

pub fn a_writer_can_read(form: Form) {
    let mut scene = Scene::new(form);
    let writer = scene.begin("run writer k reentrant");
    assert_eq!(
        scene.begin("run reader k shared reentrant inside=writer").token,
        writer.token
    );
    scene.end("run other k shared wait=0", "not_begun WOULD_WAIT");
    scene.end("return reader", "finished ok");
    scene.expect_held("k");
    scene.end("return writer", "finished ok");
    scene.expect_released("k");
}

/// Two tasks of one process lock two keys in opposite orders, behind a long queue.
pub fn a_deadlock_by_hand_is_named(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run one a");
    scene.begin("run two b");
    for number in 0..12 {
        scene.agent.ask(&format!("run bystander{number} a"), "queued");
    }
    scene.agent.ask("run one_inner b inside=one", "queued");
    scene.agent.ask("run two_inner a inside=two", "queued");

    let why = scene.server.run(&["why", "a", "-o", "json"]);
    let why: serde_json::Value = serde_json::from_slice(&why.stdout).expect("JSON");
    assert_eq!(why.get("cycle"), Some(&serde_json::json!(["a", "b"])), "{why}");
    assert_eq!(why.get("is_cycle_guessed"), Some(&false.into()), "{why}");
    wait_until("the gauge shows the deadlock", || deadlock_seconds(&scene) > 0.0);

    scene.agent.send("cancel two");
    wait_until("the gauge shows its end", || deadlock_seconds(&scene) == 0.0);
}

fn deadlock_seconds(scene: &Scene) -> f64 {
    let mut words = scene.server.announcement.split_whitespace();
    let address = words.find_map(|word| word.strip_prefix("http=")).expect("an address");
    let output = Command::new("curl")
        .args(["-sS", &format!("http://{address}/metrics")])
        .output();
    let metrics = String::from_utf8(output.expect("curl runs").stdout).expect("text");
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("ticketlock_oldest_deadlock_seconds "));
    value.expect("the gauge").parse().expect("a number")
}
