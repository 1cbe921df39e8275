//! Goal: a client that misses a message neither reports what is not true, nor overtakes a newer deployment.

use rustix::process::Signal;
use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;
use test_support::proxy::Link;
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::start_behind_proxy;

/// Waits until the history of the key `k` has an event of this kind, and returns it.
fn wait_for_history(server: &ServerProcess, kind: &str) -> Value {
    let find = || {
        let output = server.run(&["history", "k", "-o", "json"]);
        let events = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        let mut events = events.map(|event| event.expect("JSON"));
        events.find(|event| event.get("event").is_some_and(|event| event == kind))
    };
    wait_until(&format!("the history has the event {kind}"), find)
}

/// Waits for the end of a request, and returns its kind and its value.
fn end_of_wait(agent: &mut Agent, name: &str) -> (String, String) {
    let mut events = std::iter::repeat_with(|| agent.next_event(name));
    events.find(|(kind, _)| kind != "queued").expect("an event")
}

pub fn only_a_confirmed_lock_is_detached(language: Language) {
    let (server, runtime) = (ServerProcess::start(), Runtime::new().expect("a runtime"));
    let (link, mut waiter) = runtime.block_on(start_behind_proxy(language, &server));
    let mut holder = Agent::start(language, &server.endpoint);
    holder.lock("first", "k");
    // The grant of a job needs an acknowledgement.
    waiter.ask("lock next k 3000 - record_run detach", "queued");
    link.send_replace(Link::NoRequests);
    holder.unlock("first");
    let withdrawn = wait_for_history(&server, "withdrawn");
    link.send_replace(Link::Open);
    let (kind, token) = end_of_wait(&mut waiter, "next");
    // The Rust client has returned a guard before, so it cannot wait again.
    assert!(["detached", "failed"].contains(&kind.as_str()), "{kind} {token}");
    assert_ne!(Some(token), withdrawn.get("fencing_token").map(Value::to_string));
}

pub fn a_paused_deployment_does_not_become_the_newest(language: Language) {
    let server = ServerProcess::start();
    let [mut older, mut newer] = [(); 2].map(|()| Agent::start(language, &server.endpoint));
    newer.lock("first", "k");
    older.ask("lock older k 2000 - newest", "queued");
    older.signal(Signal::STOP);
    newer.unlock("first");
    newer.ask("lock newer k 30000 - newest", "granted");
    newer.unlock("newer");
    older.signal(Signal::CONT);
    let (kind, reason) = end_of_wait(&mut older, "older");
    assert!(
        ["NOT_ACKED", "DISCONNECTED"].contains(&reason.as_str()),
        "{kind} {reason}"
    );
}

pub fn a_disconnected_deployment_does_not_become_the_newest(language: Language) {
    let mut serve = serve_command(&["--store=memory:"]);
    let server = ServerProcess::spawn(serve.args(["--log=error", "--grace-default=100ms"]));
    let runtime = Runtime::new().expect("a runtime");
    let (link, mut older) = runtime.block_on(start_behind_proxy(language, &server));
    let mut newer = Agent::start(language, &server.endpoint);
    newer.lock("first", "k");
    older.ask("lock older k 30000 - newest", "queued");
    link.send_replace(Link::Reset);
    wait_for_history(&server, "left");
    newer.ask("lock newer k 30000 - newest", "queued");
    link.send_replace(Link::Open);
    assert_eq!(older.expect("older", "refused"), "DISCONNECTED");
    newer.unlock("first");
    newer.expect_grant("newer");
}

/// Another program ends the lock of a job as failed, and the job does not hear of it before it reports its success.
pub fn a_success_needs_its_confirmation(language: Language) {
    let (server, runtime) = (ServerProcess::start(), Runtime::new().expect("a runtime"));
    let (link, mut agent) = runtime.block_on(start_behind_proxy(language, &server));
    let token = agent.ask("lock job k 30000 - once=today", "granted");
    link.send_replace(Link::Reset);
    let unlocked = server.run(&["unlock", "k", "--token", &token, "--failed"]);
    assert!(unlocked.status.success(), "{unlocked:?}");
    agent.send("finish job success");
    agent.ask("held job", "held");
    link.send_replace(Link::Open);
    let (kind, value) = agent.next_event("job");
    assert!(["lost", "failed"].contains(&kind.as_str()), "{kind} {value}");
}

pub fn a_silent_client_keeps_one_permit_and_queues_again(language: Language) {
    const REQUESTS: usize = 8;
    let server = ServerProcess::start();
    let [mut silent, mut living] = [(); 2].map(|()| Agent::start(language, &server.endpoint));
    living.ask("lock all k 30000 - permits=3/3", "granted");
    for number in 0..REQUESTS {
        silent.ask(
            &format!("lock s{number} k 30000 - permits=1/3 label=s{number}"),
            "queued",
        );
    }
    living.ask("lock two k 30000 - permits=2/3 label=two", "queued");

    silent.signal(Signal::STOP);
    living.unlock("all");
    living.expect_grant("two");
    assert_eq!(living.ask("get it k", "state"), "s0,two/");

    silent.signal(Signal::CONT);
    silent.expect_grant("s0");
    wait_until("the other requests wait again", || {
        living.ask("get it k", "state").matches('s').count() == REQUESTS
    });
}
