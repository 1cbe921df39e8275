//! Goal: work is told to stop before its unconfirmed lease ends, but only if a renewal has really failed.

use std::assert_matches;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use test_support::proxy::Link;
use test_support::wait::wait_until;

use super::scene::{Form, Scene};

const SECOND: Duration = Duration::from_secs(1);

pub fn a_cut_off_leader_has_time_to_stop(form: Form) {
    let mut scene = Scene::new(form);
    let first = scene.begin("lead it k");
    scene.set_link(Link::Reset);
    scene.agent.expect("it", "told");
    let told_at = Instant::now();
    // That is 5.6 s on an idle machine, and 0.6 s without the margin.
    let left_when_told = scene.lease_left("k").expect("the lock is still held");
    assert!(left_when_told > 3 * SECOND, "{left_when_told:?}");

    // The client is back in time, and often renews another lock. It neither renews the lost one, nor gives it up early.
    scene.set_link(Link::Open);
    scene.agent.send("run other other ttl=6000 wait=30000");
    wait_until("the lease has ended", || {
        let left = scene.lease_left("k");
        assert!(left <= Some(left_when_told), "{left:?}");
        left.is_none()
    });
    assert!(
        told_at.elapsed() + 2 * SECOND > left_when_told,
        "{:?}",
        told_at.elapsed()
    );

    scene.agent.ask("return it", "leaving");
    assert!(scene.expect_work("it").token > first.token);
}

pub fn work_that_returns_after_the_early_signal_is_no_success(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k ttl=9000 once=today");
    scene.set_link(Link::Reset);
    scene.agent.expect("it", "told");
    scene.set_link(Link::Open);
    scene.end("return it", "interrupted");
    scene.begin("run again k once=today wait=30000");
}

/// Stops the agent until the margin of a lease of 12 s has begun. The client can rely on two more seconds.
fn stall_into_the_margin(scene: &Scene) {
    scene.agent.signal(Signal::STOP);
    wait_until("the margin has begun", || {
        scene.lease_left("k") < Some(Duration::from_millis(2_240))
    });
}

pub fn work_that_stalls_into_the_margin_renews_and_succeeds(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k ttl=12000");
    stall_into_the_margin(&scene);
    scene.agent.signal(Signal::CONT);
    wait_until("the lease is renewed", || {
        scene.lease_left("k").expect("the lock is still held") > 3 * SECOND
    });

    scene.server.expect_locked_for("k", "2500ms");
    scene.agent.ask("return it", "leaving");
    scene.expect_result("it", "finished ok");
}

pub fn work_that_ends_before_the_signal_is_judged_by_its_lease(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k ttl=12000");
    stall_into_the_margin(&scene);
    scene.set_link(Link::NoResponses);
    scene.agent.send("return it");
    scene.agent.signal(Signal::CONT);
    scene.agent.expect("it", "leaving");
    scene.set_link(Link::Open);
    scene.expect_result("it", "finished ok");
}

/// Returns the least that was left of a lease before its next renewal.
fn left_before_renewal(scene: &Scene, key: &str) -> Duration {
    let mut least = Duration::MAX;
    wait_until("the lease is renewed", || {
        let left = scene.lease_left(key).expect("the lock is held");
        least = least.min(left);
        left > least
    });
    least
}

/// Without the margin, the renewals would follow when two thirds of these leases are left.
pub fn work_renews_earlier_by_its_margin(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run free free");
    for _ in 0..2 {
        let left = left_before_renewal(&scene, "free");
        assert!(left > 22 * SECOND, "{left:?}");
    }
    scene.end("return free", "finished ok");

    let other = scene.take("busy");
    scene.agent.ask("run final busy ttl=10000", "queued");
    drop(other);
    scene.expect_work("final");
    let left = left_before_renewal(&scene, "busy");
    assert!(left > 7 * SECOND, "{left:?}");
}

pub fn work_that_goes_on_after_a_loss_is_logged_once(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run prompt prompt-key");
    scene.begin("run stubborn stubborn-key");
    scene.force_unlock("prompt-key");
    scene.agent.expect("prompt", "told");
    scene.end("fail prompt", "interrupted");

    scene.force_unlock("stubborn-key");
    scene.agent.expect("stubborn", "told");
    wait_until("the client warns", || !scene.agent.logged("still running").is_empty());
    scene.end("fail stubborn", "interrupted");
    let warnings = scene.agent.logged("still running");
    assert_matches!(&warnings[..], [only] if only.contains("stubborn-key"));
}

pub fn a_nested_call_names_the_stop_of_its_enclosing_work(form: Form) {
    const CAUSE: &str = "the enclosing callback was cancelled";
    let mut scene = Scene::new(form);
    let _other = scene.take("busy");
    scene.agent.ask("run alone busy", "queued");
    scene.agent.send("cancel alone");
    let own_cancellation = scene.expect_result("alone", "");
    assert!(!own_cancellation.contains(CAUSE), "{own_cancellation}");

    scene.begin("run outer k");
    scene.agent.ask("run waiting busy inside=outer", "queued");
    scene.force_unlock("k");
    let ended_wait = scene.expect_result("waiting", "not_begun CANCELLED");
    let refusal = scene.end("run later free inside=outer", "not_begun CANCELLED");

    if form == Form::Go {
        // Programs compare this error with that of their context, so it cannot have another text.
        wait_until("both calls are logged", || scene.agent.logged(CAUSE).len() == 2);
    } else {
        assert!(ended_wait.contains(CAUSE), "{ended_wait}");
        assert!(refusal.contains(CAUSE), "{refusal}");
    }
}
