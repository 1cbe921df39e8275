//! Goal: a job whose callback returns after it was cancelled records no success, because it may have stopped halfway.

use std::time::Duration;

use super::scene::{Form, Scene};

#[track_caller]
fn expect_no_success(scene: &Scene, key: &str) {
    let run = scene.last_run(key);
    assert!(!run.starts_with("succeeded"), "{run}");
}

pub fn a_cancelled_job_that_returns_is_interrupted(form: Form) {
    let mut scene = Scene::new(form);
    for (command, keys) in [
        ("run once once once=today", &["once"][..]),
        ("run sequence sequence sequence=7", &["sequence"]),
        ("many several a,b once=today", &["a", "b"]),
    ] {
        let name = command.split(' ').nth(1).expect("a name");
        scene.begin(command);
        scene.agent.ask(&format!("cancel {name}"), "told");
        scene.agent.send(&format!("return {name}"));
        scene.expect_cancelled(name, "interrupted CANCELLED");
        for key in keys {
            expect_no_success(&scene, key);
        }
    }
    scene.begin("run again once once=today");
}

pub fn each_signal_interrupts_a_job(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run late late once=today deadline=3000");
    scene.agent.expect("late", "told");
    scene.end("return late", "interrupted CANCELLED");
    expect_no_success(&scene, "late");

    scene.begin("run outer outer");
    scene.begin("run inner inner once=today inside=outer");
    scene.force_unlock("outer");
    scene.agent.expect("inner", "told");
    scene.end("return inner", "interrupted");
    scene.end("return outer", "interrupted REVOKED");
    expect_no_success(&scene, "inner");

    scene.begin("lead leader leader once=today");
    scene.revoke("leader", Duration::from_secs(600));
    scene.agent.expect("leader", "told");
    scene.agent.ask("return leader", "leaving");
    // After a success, the server would skip the job.
    scene.expect_work("leader");
    scene.end("return leader", "finished ok");

    scene.begin("run closed closed once=today");
    scene.agent.send("close");
    scene.agent.expect("closed", "told");
    scene.end("return closed", "interrupted CLOSED");
    expect_no_success(&scene, "closed");
}

pub fn a_cancelled_job_can_report_its_success(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k once=today deadline=3000");
    scene.agent.expect("it", "told");
    scene.end("succeed it", "finished ok");
    scene.end("run needless k once=today", "not_begun ALREADY_DONE");
}
