//! Goal: a callback is cancelled one margin before `max_hold` or a `revoke` deadline, so it can stop before the next
//! holder starts.

use std::time::{Duration, Instant};

use test_support::proxy::Link;
use test_support::wait::{outlast, wait_until};

use super::scene::{Form, Scene};

/// The `max_hold` or `revoke` deadline of these scenarios. Its margin is 2 s.
const LIMIT: Duration = Duration::from_secs(12);
const HALF_MARGIN: Duration = Duration::from_secs(1);
/// The margin starts after 10 s, but a client may subtract an allowance for clock drift and network delay.
const EARLIEST_SIGNAL: Duration = Duration::from_secs(9);

/// Waits until the callback `name` is cancelled for a limit that started after `start`. The callback then needs half
/// the margin to return, and must hold `k` throughout.
#[track_caller]
fn stop_slowly(scene: &mut Scene, name: &str, token: u64, start: Instant) {
    scene.agent.expect(name, "told");
    assert!(start.elapsed() > EARLIEST_SIGNAL, "{:?}", start.elapsed());

    outlast(HALF_MARGIN);
    assert_eq!(scene.holder("k"), Some(token), "the lock has passed on");
    scene.agent.ask(&format!("return {name}"), "leaving");
}

pub fn work_stops_before_max_hold(form: Form) {
    let mut scene = Scene::new(form);
    let start = Instant::now();
    let grant = scene.begin("run it k max_hold=12000 once=today");
    scene.agent.ask("run next k", "queued");

    stop_slowly(&mut scene, "it", grant.token, start);
    scene.expect_result("it", "interrupted MAX_HOLD");
    // If the lock had expired, this would be `lost`.
    assert_eq!(scene.expect_work("next").previous, "failure");
    let run = scene.last_run("k");
    assert!(run.starts_with("expired") && run.contains("cause=max-hold"), "{run}");
}

pub fn work_stops_before_a_revoke_deadline(form: Form) {
    let mut scene = Scene::new(form);
    let grant = scene.begin("run it k once=today max_hold=600000");
    scene.agent.ask("run next k", "queued");
    let start = Instant::now();
    scene.revoke("k", LIMIT);
    // The server keeps the earlier deadline.
    scene.revoke("k", 10 * LIMIT);

    stop_slowly(&mut scene, "it", grant.token, start);
    scene.expect_result("it", "interrupted REVOKED");
    assert_eq!(scene.expect_work("next").previous, "failure");
    let run = scene.last_run("k");
    assert!(run.starts_with("revoked") && run.contains("by=operator"), "{run}");
}

/// The margin is longer than the lease, so the lock only survives if the client keeps renewing it after the signal.
pub fn a_lock_is_renewed_during_its_margin(form: Form) {
    let mut scene = Scene::new(form);
    let grant = scene.begin("run it k ttl=2500 max_hold=30000");
    scene.revoke("k", 10 * LIMIT);
    scene.agent.expect("it", "told");
    outlast(Duration::from_secs(3));
    assert_eq!(scene.holder("k"), Some(grant.token));
    scene.end("fail it", "interrupted MAX_HOLD");
}

pub fn a_known_end_needs_no_server(form: Form) {
    let mut scene = Scene::new(form);
    let start = Instant::now();
    let grant = scene.begin("run it k max_hold=12000");
    scene.set_link(Link::Reset);

    stop_slowly(&mut scene, "it", grant.token, start);
    scene.set_link(Link::Open);
    scene.expect_result("it", "interrupted MAX_HOLD");
}

/// After a reconnect, the server repeats the request with less time left. A sixth of that would be too little.
pub fn a_reconnect_does_not_shorten_the_margin(form: Form) {
    let mut scene = Scene::new(form);
    let grant = scene.begin("run it k");
    let start = Instant::now();
    scene.revoke("k", LIMIT);
    outlast(Duration::from_secs(7));
    scene.disconnect();
    scene.set_link(Link::Open);

    stop_slowly(&mut scene, "it", grant.token, start);
    scene.expect_result("it", "interrupted REVOKED");
}

pub fn work_that_ends_before_the_margin_succeeds(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k once=today max_hold=600000");
    scene.revoke("k", Duration::from_secs(600));
    scene.expect_held("k");
    scene.agent.ask("return it", "leaving");
    scene.expect_result("it", "finished ok");
    let run = scene.last_run("k");
    assert!(run.starts_with("succeeded"), "{run}");
}

pub fn a_leader_queues_again_before_max_hold(form: Form) {
    let mut scene = Scene::new(form);
    let start = Instant::now();
    let first = scene.begin("lead it k max_hold=12000");
    stop_slowly(&mut scene, "it", first.token, start);
    assert!(scene.expect_work("it").token > first.token);
}

pub fn the_known_end_of_any_key_stops_all_work(form: Form) {
    let mut scene = Scene::new(form);
    let first = scene.begin("many it a,k");
    scene.begin("run inner inner inside=it");
    assert_eq!(scene.holder("a"), Some(first.token));
    scene.revoke("k", LIMIT);

    scene.agent.expect("inner", "told");
    assert!(scene.holder("k").is_some());
    scene.end("fail inner", "interrupted");
    scene.end("return it", "interrupted REVOKED");
    scene.expect_released("a");
}

/// The first key reaches its margin while the call waits for the second.
pub fn work_does_not_begin_in_the_margin(form: Form) {
    let mut scene = Scene::new(form);
    let other = scene.take("k");
    scene.agent.ask("many it a,k max_hold=12000", "queued");
    wait_until("the margin has begun", || {
        scene.lease_left("a") < Some(Duration::from_millis(1_500))
    });
    drop(other);
    let reason = if form == Form::Rust { "LOST" } else { "MAX_HOLD" };
    scene.expect_result("it", &format!("not_begun {reason}"));
    scene.expect_released("k");
}
