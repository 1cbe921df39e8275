//! Goal: clients follow the pools and freezes that operators define.

use test_support::cli_server::ServerProcess;

use super::agent::{Agent, Language};

#[track_caller]
fn operate(server: &ServerProcess, line: &str) {
    let done = server.run(&line.split(' ').collect::<Vec<_>>());
    assert!(done.status.success(), "{done:?}");
}

pub fn each_holder_gets_a_member_of_a_pool(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    let error = agent.ask("lock early k 30000 - permits=1/0", "failed");
    assert!(error.contains("INVALID_PERMITS"), "{error}");

    operate(&server, "pool set k --members red,green");
    agent.ask("lock first k 30000 - permits=1/0", "granted");
    agent.ask("lock second k 30000 - permits=1/0", "granted");
    let first = agent.ask("member first", "member");
    let second = agent.ask("member second", "member");
    let mut members = [first.as_str(), second.as_str()];
    members.sort_unstable();
    assert_eq!(members, ["green", "red"]);

    agent.ask("lock third k 30000 - permits=1/0", "queued");
    agent.unlock("second");
    agent.expect_grant("third");
    assert_eq!(agent.ask("member third", "member"), second);

    agent.ask("lock fourth k 30000 - permits=1/0", "queued");
    operate(&server, "pool set k --members red,green,blue");
    agent.expect_grant("fourth");
    assert_eq!(agent.ask("member fourth", "member"), "blue");
}

pub fn a_holder_gets_a_member_for_each_permit(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.lock("plain", "other");
    assert_eq!(agent.ask("members plain", "members"), "");

    operate(&server, "pool set k --members red,green,blue");
    agent.ask("lock first k 30000 - permits=1/0", "granted");
    agent.ask("lock pair k 30000 - permits=2/0", "granted");
    assert_eq!(agent.ask("members first", "members"), "red");
    assert_eq!(agent.ask("members pair", "members"), "green,blue");
    assert_eq!(agent.ask("member pair", "member"), "green");

    // A grant after a wait has all names, too.
    agent.ask("lock waiting k 30000 - permits=2/0", "queued");
    agent.unlock("pair");
    agent.expect_grant("waiting");
    assert_eq!(agent.ask("members waiting", "members"), "green,blue");
}

pub fn a_freeze_stops_grants_but_no_holder(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.lock("holder", "deploy/k");
    operate(&server, "freeze deploy/ --for 1h --reason test");
    agent.ask("lock waiting deploy/k 30000 - label=waiting", "queued");
    agent.ask("lock trying deploy/free 30000 0", "refused");
    agent.ask("lock impatient deploy/free 30000 100", "refused");
    agent.lock("other", "k");
    assert!(agent.is_held("holder"));
    agent.unlock("holder");
    assert_eq!(agent.ask("get it deploy/k", "state"), "/waiting");
    operate(&server, "thaw deploy/");
    agent.expect_grant("waiting");
}
