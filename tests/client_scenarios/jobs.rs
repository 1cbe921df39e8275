//! Goal: the server learns how each job has ended, and a client reports why a job must not run.

use test_support::cli_server::ServerProcess;

use super::agent::{Agent, Language};

pub fn a_job_runs_until_it_succeeds(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.ask("lock failing k 30000 - once=today", "granted");
    agent.ask("lock retry k 30000 - once=today", "queued");
    agent.ask("finish failing failure", "unlocked");
    agent.expect_grant("retry");
    agent.ask("lock waiting k 30000 - once=today", "queued");
    agent.ask("finish retry success", "unlocked");
    assert_eq!(agent.expect("waiting", "refused"), "ALREADY_DONE");
    assert_eq!(agent.ask("lock late k 30000 - once=today", "refused"), "ALREADY_DONE");
    agent.ask("lock next k 30000 - once=tomorrow", "granted");
}

pub fn an_older_deployment_does_not_follow_a_newer_one(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    // Zero is a number like any other.
    agent.ask("lock first k 30000 - sequence=0", "granted");
    agent.ask("lock second k 30000 - sequence=2", "queued");
    agent.ask("lock fourth k 30000 - sequence=4", "queued");
    assert_eq!(agent.expect("second", "refused"), "REPLACED");
    agent.ask("finish first success", "unlocked");
    agent.expect_grant("fourth");
    agent.ask("finish fourth success", "unlocked");
    assert_eq!(agent.ask("lock third k 30000 - sequence=3", "refused"), "REPLACED");
    assert_eq!(agent.ask("lock oldest k 30000 0 sequence=0", "refused"), "REPLACED");
    agent.ask("lock highest k 30000 0 sequence=9007199254740991", "granted");
}

pub fn the_history_has_the_outcome_of_a_run(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    for outcome in ["success", "failure"] {
        agent.ask(&format!("lock {outcome} {outcome} 30000 - record_run"), "granted");
        agent.ask(&format!("finish {outcome} {outcome}"), "unlocked");
    }
    let count_runs = |arguments: &[&str]| {
        let history = server
            .command(&["history", "--runs", "-o", "json"])
            .args(arguments)
            .output();
        let history = history.expect("it runs");
        assert!(history.status.success(), "{history:?}");
        String::from_utf8_lossy(&history.stdout).lines().count()
    };
    assert_eq!(count_runs(&["success"]), 1);
    assert_eq!(count_runs(&["success", "--failed"]), 0);
    assert_eq!(count_runs(&["failure", "--failed"]), 1);
}
