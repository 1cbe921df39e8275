//! Goal: work that has ended within its lease returns its result, unless its lock can have ended during the work.

use std::process::Command;
use std::time::Duration;

use test_support::cli_server::ServerProcess;
use test_support::proxy::Link;
use test_support::wait::{outlast, wait_until};

use super::scene::{Form, Scene};

/// Begins work with each kind of call.
fn begin_all(scene: &mut Scene, ttl_ms: u32) {
    for call in [
        "run single a",
        "many several b,c",
        "lead leader d",
        "run job e once=today",
        "run failing f",
    ] {
        scene.begin(&format!("{call} ttl={ttl_ms}"));
    }
}

/// Ends the works of [`begin_all`], none of which may have been told to stop.
fn end_all(scene: &mut Scene) {
    for command in [
        "return single",
        "return several",
        "return leader",
        "return job",
        "fail failing",
    ] {
        scene.agent.ask(command, "leaving");
    }
}

#[track_caller]
fn expect_all_interrupted(scene: &mut Scene, reason: &str) {
    for name in ["single", "several", "job", "failing"] {
        scene.expect_result(name, &format!("interrupted {reason}"));
    }
    scene.expect_result("leader", "began");
}

/// The server ends the locks with `DISCONNECTED`, but only when their leases are over.
pub fn a_late_unlock_after_a_disconnect_keeps_the_result(form: Form) {
    let mut scene = Scene::new(form);
    begin_all(&mut scene, 5_000);
    scene.set_link(Link::Reset);
    end_all(&mut scene);
    for key in ["a", "b", "c", "d", "e", "f"] {
        wait_until("the lock has ended", || scene.lease_left(key).is_none());
    }

    scene.set_link(Link::Open);
    for name in ["single", "several", "leader"] {
        scene.expect_result(name, "finished ok");
    }
    scene.expect_result("job", "finished unconfirmed");
    scene.expect_result("failing", "finished error");
}

/// The server returns with an earlier copy of its store, and grants a key again while the work still runs.
pub fn a_late_unlock_of_a_forgotten_lock_interrupts(form: Form) {
    let folder = tempfile::tempdir().expect("a folder");
    let [store, copy] = ["store", "copy"].map(|name| folder.path().join(name));
    let server = ServerProcess::start_with(&format!("file:{}", store.display()), "127.0.0.1:0");
    let mut scene = Scene::with_server(form, server);
    scene.begin("run kept kept ttl=60000");
    let copied = Command::new("cp").arg("-R").args([&store, &copy]).status();
    assert!(copied.expect("cp runs").success());

    begin_all(&mut scene, 60_000);
    scene.disconnect();
    scene.server = scene.server.kill_and_restart(&format!("file:{}", copy.display()));
    let _other = scene.take("a");
    end_all(&mut scene);

    scene.set_link(Link::Open);
    expect_all_interrupted(&mut scene, "DISCONNECTED");
    scene.end("return kept", "finished ok");
}

pub fn a_late_unlock_in_another_store_interrupts(form: Form) {
    let mut scene = Scene::new(form);
    begin_all(&mut scene, 60_000);
    scene.disconnect();
    // Tokens follow the clock in seconds. A store that is created within the same second would issue the same ones.
    outlast(Duration::from_secs(1));
    scene.server = scene.server.kill_and_restart("memory:");
    end_all(&mut scene);

    scene.set_link(Link::Open);
    expect_all_interrupted(&mut scene, "STORE_CHANGED");
}

pub fn a_late_unlock_after_an_operator_interrupts(form: Form) {
    let mut scene = Scene::new(form);
    begin_all(&mut scene, 60_000);
    let token = scene.begin("run released k ttl=60000").token;
    scene.disconnect();
    for key in ["a", "c", "d", "e", "f"] {
        scene.force_unlock(key);
    }
    let unlocked = scene.server.run(&["unlock", "k", "--token", &token.to_string()]);
    assert!(unlocked.status.success(), "{unlocked:?}");
    scene.agent.ask("return released", "leaving");
    end_all(&mut scene);

    scene.set_link(Link::Open);
    expect_all_interrupted(&mut scene, "REVOKED");
    scene.expect_result("released", "interrupted UNLOCKED");
}

/// The lock is revoked during the work. That event arrives after the work, and the unlock never reaches the server.
pub fn a_late_unlock_without_an_answer_hides_no_loss(form: Form) {
    let mut scene = Scene::new(form);
    scene.begin("run it k");
    scene.begin("run witness other");
    scene.set_link(Link::Forgotten);
    scene.force_unlock("k");
    scene.force_unlock("other");
    scene.agent.ask("return it", "leaving");
    // The agent prints that event just before the client sees the end of the work.
    outlast(Duration::from_millis(100));

    // Events arrive in order, so the client knows both losses when it reports the second.
    scene.set_link(Link::NoRequests);
    scene.agent.expect("witness", "told");
    // This ends the wait for the unlock.
    scene.agent.send("cancel it");
    scene.expect_cancelled("it", "interrupted REVOKED");
}
