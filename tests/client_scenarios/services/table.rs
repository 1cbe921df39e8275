//! Goal: three rules hold whatever happens before, during or after the work.
//!
//! 1. The client does not release a lock while work that it awaits still runs.
//! 2. A loss reaches all work under the lock, also nested work.
//! 3. The caller can tell whether the work never began, was interrupted, or has finished.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::proxy::Link;

use super::scene::{Form, Scene};

/// Starts work under `k`, and within it further work under `inner`.
fn begin_nested(scene: &mut Scene, options: &str) {
    scene.begin(format!("run it k {options}").trim_end());
    scene.begin("run inner inner inside=it");
}

/// Checks that the signal reaches both works of [`begin_nested`], and ends the inner one.
#[track_caller]
fn expect_both_told(scene: &mut Scene) {
    scene.agent.expect("inner", "told");
    scene.expect_held("inner");
    scene.end("fail inner", "interrupted");
    scene.agent.expect("it", "told");
}

pub fn loss_before(form: Form) {
    let mut scene = Scene::new(form);
    let _other = scene.take("k");
    scene.begin("run outer outer");
    scene.agent.ask("run it k inside=outer", "queued");
    scene.force_unlock("outer");
    scene.expect_result("it", "not_begun");
    scene.until_waiters("k", 0);
    scene.end("run later free inside=outer", "not_begun");
}

pub fn loss_during(form: Form) {
    let mut scene = Scene::new(form);
    begin_nested(&mut scene, "");
    scene.force_unlock("k");
    expect_both_told(&mut scene);
    scene.end("return it", "interrupted REVOKED");
    scene.expect_released("inner");
}

pub fn loss_after(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k max_hold=4000");
    scene.end_without_unlock("return it");
    let _next = scene.take("k");
    scene.set_link(Link::Open);
    scene.expect_result("it", "finished ok");
}

pub fn cancellation_before(form: Form) {
    let mut scene = Scene::new(form);
    let _other = scene.take("k");
    scene.agent.ask("run it k", "queued");
    scene.agent.send("cancel it");
    scene.expect_cancelled("it", "not_begun CANCELLED");
    scene.until_waiters("k", 0);
}

pub fn cancellation_during(form: Form) {
    let mut scene = Scene::new(form);
    begin_nested(&mut scene, "ttl=3000");
    scene.agent.send("cancel it");
    expect_both_told(&mut scene);
    // The client still renews the lease.
    scene.server.expect_locked_for("k", "3500ms");
    scene.agent.send("fail it");
    scene.expect_cancelled("it", "interrupted CANCELLED");

    scene.begin("run complete k");
    scene.agent.ask("cancel complete", "told");
    scene.agent.send("return complete");
    scene.expect_cancelled("complete", "finished ok");
    scene.expect_released("k");
}

pub fn cancellation_after(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.end_without_unlock("return it");
    scene.agent.send("cancel it");
    scene.expect_cancelled("it", "finished ok");
    scene.set_link(Link::Open);
    scene.expect_released("k");
}

pub fn deadline_before(form: Form) {
    let mut scene = Scene::new(form);
    let _other = scene.take("k");
    scene.end("run it k deadline=200", "not_begun");
    scene.until_waiters("k", 0);

    // Without the deadline, each of these calls would take at least 3 s.
    let began = Instant::now();
    for link in [Link::NoRequests, Link::Reset] {
        scene.set_link(link);
        for number in 0..2 {
            scene.end(&format!("run {link:?}{number} free deadline=200"), "not_begun");
        }
    }
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    scene.set_link(Link::Open);
    scene.expect_released("free");
}

pub fn deadline_during(form: Form) {
    let mut scene = Scene::new(form);
    begin_nested(&mut scene, "deadline=4000");
    expect_both_told(&mut scene);
    scene.expect_held("k");
    scene.end("fail it", "interrupted CANCELLED");
    scene.expect_released("k");
}

pub fn deadline_after(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k deadline=4000");
    let began = Instant::now();
    scene.end_without_unlock("return it");
    scene.expect_result("it", "finished ok");
    // No client gives up an unlock before this time.
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    scene.set_link(Link::Open);
    scene.expect_released("k");
}

pub fn error_before(form: Form) {
    let mut scene = Scene::new(form);
    scene.end(&format!("run invalid {}", "k".repeat(2_000)), "not_begun INVALID_KEY");
    let _other = scene.take("k");
    scene.end("run busy k wait=0", "not_begun WOULD_WAIT");
}

pub fn error_during(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.end("fail it", "finished error");

    // The refusal of a nested request must not look like that of the outer one. In Rust, their types differ.
    let _other = scene.take("busy");
    scene.begin("run outer k wait=0");
    scene.end("run inner busy wait=0 inside=outer escalate", "not_begun");
    scene.expect_result(
        "outer",
        if form == Form::Rust {
            "finished error"
        } else {
            "interrupted"
        },
    );
    scene.expect_released("k");
}

/// The unlock fails. That hides no error of the work, and a job's caller learns that its success is not recorded.
pub fn error_after(form: Form) {
    let mut scene = Scene::with_variables(form, &[("AGENT_TIMEOUT_MS", "5000")]);
    scene.begin("run job job once=1");
    scene.begin("run it k");
    scene.end_without_unlock("return job");
    scene.end("fail it", "finished error");
    scene.expect_result("job", "finished unconfirmed");
}

pub fn shutdown_before(form: Form) {
    let mut scene = Scene::new(form);
    let _other = scene.take("k");
    scene.agent.ask("run it k", "queued");
    scene.agent.send("close");
    scene.expect_result("it", "not_begun");
    scene.agent.next_event("closed");
    scene.until_waiters("k", 0);
    scene.end("run later free", "not_begun");
}

pub fn shutdown_during(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.begin("run stubborn other");
    scene.agent.send("close");
    scene.agent.expect("it", "told");
    scene.end("fail it", "interrupted CLOSED");
    scene.expect_released("k");

    scene.agent.expect("stubborn", "told");
    scene.agent.next_event("closed");
    scene.expect_held("other");
    scene.end("fail stubborn", "interrupted CLOSED");
}

pub fn shutdown_after(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.end_without_unlock("return it");
    scene.agent.send("close");
    scene.agent.next_event("closed");
    scene.set_link(Link::Open);
    scene.expect_result("it", "finished ok");
}

pub fn outage_before(form: Form) {
    let mut scene = Scene::in_outage(form);
    scene.end("run early k", "not_begun");
    scene.set_link(Link::Open);
    scene.begin("run it k wait=30000");
    scene.end("return it", "finished ok");
}

/// The outage outlasts the lease of one work, but not that of another.
pub fn outage_during(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run patient other");
    begin_nested(&mut scene, "ttl=3000");
    scene.set_link(Link::Reset);
    expect_both_told(&mut scene);
    scene.end("return it", "interrupted");

    scene.set_link(Link::Open);
    scene.agent.ask("return patient", "leaving");
    scene.expect_result("patient", "finished ok");
}

pub fn outage_after(form: Form) {
    let mut scene = Scene::with_variables(form, &[("AGENT_TIMEOUT_MS", "5000")]);
    scene.begin("run it k");
    scene.end_without_unlock("return it");
    scene.server.child.kill().expect("the server runs");
    scene.expect_result("it", "finished ok");
}

pub fn a_stall_is_named(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k ttl=4000");
    scene.agent.signal(Signal::STOP);
    let _next = scene.take("k");
    scene.agent.signal(Signal::CONT);
    scene.agent.expect("it", "told");
    let result = scene.end("return it", "interrupted");
    assert!(
        result.contains("this process stalled for") && !result.contains("no server"),
        "{result}"
    );
}

pub fn a_job_reports_its_result(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run failing k once=today");
    scene.end("fail failing", "finished error");
    scene.begin("run repeated k once=today");
    scene.end("return repeated", "finished ok");
    scene.end("run needless k once=today", "not_begun ALREADY_DONE");
}

pub fn a_lock_shows_the_facts_of_its_grant(form: Form) {
    let mut scene = Scene::new(form);
    let first = scene.begin("run a k");
    assert_eq!(
        (first.lowest_valid, first.previous.as_str()),
        (first.token, "unspecified")
    );
    for name in ["b", "c", "d"] {
        scene.agent.ask(&format!("run {name} k"), "queued");
    }
    scene.agent.send("return a");
    assert_eq!(scene.expect_work("b").previous, "success");
    scene.agent.send("fail b");
    assert_eq!(scene.expect_work("c").previous, "failure");
    scene.force_unlock("k");
    assert_eq!(scene.expect_work("d").previous, "lost");

    let reader = scene.begin("run reader shared shared");
    let later = scene.begin("run later shared shared");
    assert!(
        later.token > reader.token && later.lowest_valid == reader.token,
        "{reader:?} {later:?}"
    );
    let command = scene.server.run(&[
        "lock",
        "shared",
        "--shared",
        "--",
        "printenv",
        "TICKETLOCK_LOWEST_VALID",
    ]);
    assert_eq!(String::from_utf8_lossy(&command.stdout), format!("{}\n", reader.token));
}

/// After a reconnect, a new request does not meet a lock that its program has released before.
pub fn a_request_follows_its_own_unlock(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.agent.ask("cancel it", "told");
    scene.set_link(Link::Reset);
    scene.agent.send("return it");
    scene.expect_cancelled("it", "finished ok");

    scene.agent.send("run next k wait=30000");
    scene.end("run other other deadline=100", "not_begun");
    scene.set_link(Link::Open);
    let (first_event, _) = scene.agent.next_event("next");
    assert_eq!(first_event, "began");
}
