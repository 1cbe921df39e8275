//! Goal: all clients name the holder that a request waited for, and report the same events to an observer, which cannot harm a lock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use test_support::proxy::Link;
use test_support::wait::{outlast, wait_until};

use super::scene::{Form, Scene, result_of};

/// Long enough to tell a wait or hold from none.
const PAUSE: Duration = Duration::from_millis(200);

/// The fields of a line that the agent's observer has printed.
#[derive(Debug)]
struct Observed {
    token: u64,
    waited: Duration,
    held: Duration,
    result: String,
    blocker: String,
}

fn observed_scene(form: Form) -> Scene {
    Scene::with_variables(form, &[("AGENT_OBSERVER", "1")])
}

/// Returns the next observation of `key`, which has to be of this kind, and made in the context of the call `it`.
#[track_caller]
fn expect(scene: &mut Scene, key: &str, kind: &str) -> Observed {
    let line = scene.agent.expect(&format!("@{key}"), kind);
    let fields: BTreeMap<&str, &str> = line.split(' ').filter_map(|word| word.split_once('=')).collect();
    let text = |name: &str| (*fields.get(name).expect("all fields")).to_owned();
    let number = |name: &str| text(name).parse().expect("a number");
    assert_eq!(text("call"), "it", "{key} {kind} {line}");
    Observed {
        token: number("token"),
        waited: Duration::from_millis(number("waited")),
        held: Duration::from_millis(number("held")),
        result: text("result"),
        blocker: text("blocker"),
    }
}

/// Checks the next two observations of `key`: its wait, and how that ends.
#[track_caller]
fn expect_wait(scene: &mut Scene, key: &str, kind: &str) -> Observed {
    let waiting = expect(scene, key, "waiting");
    assert_eq!((waiting.token, &*waiting.result, &*waiting.blocker), (0, "-", "-"));
    expect(scene, key, kind)
}

/// Checks that the calls that have ended made no additional observations.
#[track_caller]
fn expect_no_more(scene: &mut Scene) {
    let unread = std::iter::from_fn(|| scene.agent.arrived_event());
    let observations = Vec::from_iter(unread.filter(|line| line.starts_with('@') && !line.starts_with("@first ")));
    assert_eq!(observations, [""; 0]);
}

#[track_caller]
fn check_message(message: &str, key: &str, owner: &str) {
    for part in [key, owner, " for ", "trace=abc"] {
        assert!(message.contains(part), "{part:?} is missing: {message}");
    }
    assert!(!message.contains("secret"), "{message}");
}

pub fn a_timeout_names_the_holder(form: Form) {
    let mut scene = Scene::new(form);
    let (_other, owner) = scene.take_traced("busy/42");
    for (command, expected) in [
        ("run it busy/42 wait=0", "not_begun WOULD_WAIT"),
        ("run it busy/42 wait=200", "not_begun WAIT_TIMEOUT"),
        ("many it a,busy/42,c wait=1000", "not_begun WAIT_TIMEOUT"),
    ] {
        check_message(&scene.end(command, expected), "busy/42", &owner);
    }
}

pub fn a_wait_that_the_client_ends_names_the_last_holder(form: Form) {
    let mut scene = observed_scene(form);
    let (_other, owner) = scene.take_traced("busy/42");
    scene.agent.ask("run it busy/42 wait=1500", "queued");
    scene.set_link(Link::NoResponses);

    let message = scene.expect_result("it", "not_begun");
    // A client may instead blame the unresponsive server.
    if message.starts_with("not_begun WAIT_TIMEOUT") {
        check_message(&message, "busy/42", &owner);
    }
    let refused = expect_wait(&mut scene, "busy/42", "refused");
    assert_eq!(refused.blocker, format!("{owner}/abc"));
}

pub fn an_observer_sees_a_wait_and_a_hold(form: Form) {
    let mut scene = observed_scene(form);
    let (other, owner) = scene.take_traced("k");
    let began = Instant::now();
    scene.agent.ask("run it k", "queued");
    outlast(PAUSE);
    drop(other);
    let token = scene.expect_work("it").token;
    let granted = expect_wait(&mut scene, "k", "granted");
    assert_eq!((granted.token, &*granted.result), (token, "-"));
    assert_eq!(granted.blocker, format!("{owner}/abc"));
    assert!((PAUSE..=began.elapsed()).contains(&granted.waited), "{granted:?}");

    outlast(PAUSE);
    scene.end("return it", "finished ok");
    let released = expect(&mut scene, "k", "released");
    assert_eq!((released.token, &*released.result), (token, "SUCCESS"));
    assert_eq!(released.waited, granted.waited);
    assert!(released.held >= PAUSE, "{released:?}");
    assert!(released.waited + released.held <= began.elapsed(), "{released:?}");

    scene.begin("run it k");
    assert_eq!(expect_wait(&mut scene, "k", "granted").blocker, "-");
    scene.end("fail it", "finished error");
    assert_eq!(expect(&mut scene, "k", "released").result, "FAILURE");
    expect_no_more(&mut scene);
}

pub fn an_observer_sees_each_refusal(form: Form) {
    let mut scene = observed_scene(form);
    let (_other, owner) = scene.take_traced("k");
    let check = |scene: &mut Scene, result: &str| {
        let refused = expect_wait(scene, "k", "refused");
        assert_eq!((refused.token, &*refused.result), (0, result));
        assert_eq!(refused.blocker, format!("{owner}/abc"));
        refused.waited
    };
    scene.end("run it k wait=0", "not_begun WOULD_WAIT");
    check(&mut scene, "WOULD_WAIT");
    scene.end("run it k wait=300", "not_begun WAIT_TIMEOUT");
    assert!(check(&mut scene, "WAIT_TIMEOUT") >= PAUSE);
    scene.agent.ask("run it k", "queued");
    scene.agent.send("cancel it");
    scene.expect_cancelled("it", "not_begun CANCELLED");
    check(&mut scene, "CANCELLED");

    scene.begin("run it job once=1");
    scene.end("return it", "finished ok");
    expect_wait(&mut scene, "job", "granted");
    expect(&mut scene, "job", "released");
    scene.end("run it job once=1", "not_begun ALREADY_DONE");
    assert_eq!(expect_wait(&mut scene, "job", "refused").result, "ALREADY_DONE");

    scene.agent.ask("run it k", "queued");
    scene.agent.send("close");
    scene.expect_result("it", "not_begun");
    assert_ne!(expect_wait(&mut scene, "k", "refused").result, "-");
    expect_no_more(&mut scene);
}

/// Each term of a leader is one sequence of events.
pub fn an_observer_sees_a_loss_after_the_work(form: Form) {
    let mut scene = observed_scene(form);
    let began = Instant::now();
    let token = scene.begin("lead it k").token;
    expect_wait(&mut scene, "k", "granted");
    scene.force_unlock("k");
    scene.agent.expect("it", "told");
    let until_told = began.elapsed();
    outlast(PAUSE);
    expect_no_more(&mut scene);

    scene.agent.ask("return it", "leaving");
    let lost = expect(&mut scene, "k", "lost");
    assert_eq!((lost.token, &*lost.result), (token, "REVOKED"));
    assert!(lost.held <= until_told, "{lost:?}, told after {until_told:?}");

    let next_token = scene.expect_work("it").token;
    assert_eq!(expect_wait(&mut scene, "k", "granted").token, next_token);
    scene.end("return it", "finished ok");
    expect(&mut scene, "k", "released");
    expect_no_more(&mut scene);
}

pub fn an_observer_sees_all_keys_of_a_call(form: Form) {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let mut scene = observed_scene(form);
    let (other, owner) = scene.take_traced("b");
    let blocker_of = |key| {
        if key == "b" {
            format!("{owner}/abc")
        } else {
            "-".to_owned()
        }
    };
    scene.end("many it a,b,c wait=1000", "not_begun WAIT_TIMEOUT");
    for key in KEYS {
        let refused = expect_wait(&mut scene, key, "refused");
        assert_eq!((&*refused.result, refused.blocker), ("WAIT_TIMEOUT", blocker_of(key)));
    }

    scene.agent.ask("many it a,b,c", "queued");
    for key in KEYS {
        expect(&mut scene, key, "waiting");
    }
    expect_no_more(&mut scene);
    drop(other);
    scene.expect_work("it");
    for key in KEYS {
        let granted = expect(&mut scene, key, "granted");
        let holder = scene.state(key).holders.remove(0);
        assert_eq!(
            (granted.token, granted.blocker),
            (holder.fencing_token, blocker_of(key))
        );
        assert_eq!(holder.metadata.get("trace"), Some(&format!("of-{key}")));
    }

    scene.end("return it", "finished ok");
    for key in KEYS {
        assert_eq!(expect(&mut scene, key, "released").result, "SUCCESS");
    }
    expect_no_more(&mut scene);
}

pub fn an_observer_adds_metadata_that_fits(form: Form) {
    let mut scene = observed_scene(form);
    let long = "x".repeat(1_015);
    for (key, options, trace, label) in [
        ("k", String::new(), Some("of-k"), Some("observer")),
        ("k", " label=own".to_owned(), Some("of-k"), Some("own")),
        ("large/1", String::new(), None, None),
        ("large/1", " label=own".to_owned(), None, Some("own")),
        ("k", format!(" label={long}"), None, Some(&long)),
    ] {
        scene.begin(&format!("run it {key}{options}"));
        let metadata = scene.state(key).holders.remove(0).metadata;
        let entry = |name| metadata.get(name).map(String::as_str);
        assert_eq!((entry("trace"), entry("label"), entry("padding")), (trace, label, None));
        scene.end("return it", "finished ok");
    }
}

pub fn a_failing_observer_does_not_affect_the_lock(form: Form) {
    let mut scene = observed_scene(form);
    for key in ["throw/1", "hang/1"] {
        let token = scene.begin(&format!("run it {key}")).token;
        assert_eq!(scene.holder(key), Some(token));
        scene.end("return it", "finished ok");
        expect_wait(&mut scene, key, "granted");
        expect(&mut scene, key, "released");

        let _other = scene.take(key);
        scene.end(&format!("run it {key} wait=0"), "not_begun WOULD_WAIT");
        expect_wait(&mut scene, key, "refused");
    }
    wait_until("the failure is logged", || !scene.agent.logged("observer").is_empty());
    expect_no_more(&mut scene);
}

/// The observer blocks for two leases.
pub fn a_blocked_observer_does_not_stop_renewals(form: Form) {
    let mut scene = observed_scene(form);
    scene.agent.send("run it block/1 ttl=1500");
    let token = expect_wait(&mut scene, "block/1", "granted").token;

    if matches!(form, Form::Asyncio | Form::TypeScript) {
        // The observer blocks the event loop that renews the lease, so the work must not succeed.
        let _next = scene.take("block/1");
        let mut result = result_of(&mut scene.agent, "it");
        if result.starts_with("began") {
            result = scene.end("return it", "interrupted");
        }
        assert!(!result.starts_with("finished"), "{result}");
        expect(&mut scene, "block/1", "lost");
        scene.begin("run it other");
    } else {
        assert_eq!(scene.expect_work("it").token, token);
        assert_eq!(scene.holder("block/1"), Some(token));
    }
    scene.end("return it", "finished ok");
}
