//! Goal: `ticketlock lock` only exits with 0, or with the status of `-E`, if that tells the truth.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::Write as _;

use rustix::process::Signal;
use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;
use test_support::proxy::{Link, Proxy};
use test_support::side_by_side;
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use crate::jobs::{check, show};

/// A job that succeeds when it gets a line.
const JOB: [&str; 2] = ["-c", "echo ready; read line; echo finished"];

fn status(mut job: LockJob) -> Option<i32> {
    job.child.wait().expect("it ends").code()
}

fn finish(job: &mut LockJob) {
    writeln!(job.child.stdin.as_ref().expect("piped")).expect("the job runs");
    job.expect("finished");
}

/// Returns a proxy, and the option that selects it.
fn start_proxy(runtime: &Runtime, server: &ServerProcess) -> (Proxy, String) {
    let address = server.endpoint.trim_start_matches("http://").parse();
    let proxy = runtime.block_on(Proxy::start(address.expect("an address")));
    let option = format!("--endpoint={}", proxy.address);
    (proxy, option)
}

fn wait_for_history(server: &ServerProcess, text: &str) {
    wait_until(&format!("the history has {text:?}"), || {
        check(server, "history k", 0).contains(text)
    });
}

#[test]
fn a_cancelled_request_is_no_conflict() {
    let server = ServerProcess::start();
    check(&server, "lock k --detach --ttl 10m", 0);
    let job = LockJob::start(&server, &["--newest", "-E", "0", "true"], "waiting for");
    let ticket = &show(&server, "k")["waiters"][0]["ticket"];
    check(&server, &format!("cancel k --ticket {ticket} --reason wrong"), 0);
    assert_eq!(status(job), Some(75));
}

#[test]
fn a_paused_deployment_is_refused_unless_it_has_a_number() {
    let cases = [("--verbose", 75), ("--detach", 75), ("--sequence=1", 0)];
    side_by_side(cases, |(option, expected)| {
        let server = ServerProcess::start();
        let token = check(&server, "lock k --detach --ttl 10m", 0);
        let mut args = vec!["--newest", "--ttl=3s", "-E", "0", option];
        if option != "--detach" {
            // The short grace period leaves the command most of its lease.
            args.extend(["--grace=100ms", "echo", "deployed"]);
        }
        let mut job = LockJob::start(&server, &args, "waiting for");
        job.signal("wrapper", Signal::STOP);
        check(&server, &format!("unlock k --token {}", token.trim()), 0);
        wait_for_history(&server, "cause=unconfirmed");
        job.signal("wrapper", Signal::CONT);
        job.expect(if expected == 0 { "deployed" } else { "add --sequence" });
        assert_eq!(status(job), Some(expected), "{option}");
    });
}

#[test]
fn only_a_confirmed_token_is_printed() {
    let (server, runtime) = (ServerProcess::start(), Runtime::new().expect("a runtime"));
    let (proxy, endpoint) = start_proxy(&runtime, &server);
    let token = check(&server, "lock k --detach --ttl 10m", 0);
    let mut job = LockJob::start(&server, &[&endpoint, "--detach", "--ttl=3s"], "waiting for");
    proxy.link.send_replace(Link::NoRequests);
    check(&server, &format!("unlock k --token {}", token.trim()), 0);
    wait_for_history(&server, "cause=unconfirmed");
    let latest = check(&server, "history k --limit 1 -o json", 0);
    let latest: Value = serde_json::from_str(latest.lines().next().expect("a line")).expect("JSON");
    proxy.link.send_replace(Link::Open);
    let printed = job.lines.find_map(|line| line.expect("text").parse::<u64>().ok());
    assert!(printed > latest["fencing_token"].as_u64(), "{printed:?} {latest}");
    assert_eq!(status(job), Some(0));
}

#[test]
fn a_job_that_ignores_its_loss_has_no_recorded_success() {
    for (option, expected) in [("--once=today", 76), ("--verbose", 0)] {
        let server = ServerProcess::start();
        let mut job = LockJob::start(&server, &[option, "--on-lost=ignore", JOB[0], JOB[1]], "ready");
        let token = &show(&server, "k")["holders"][0]["fencing_token"];
        check(&server, &format!("force-unlock k --token {token} --reason test"), 0);
        job.expect("the lock was lost");
        finish(&mut job);
        assert_eq!(status(job), Some(expected), "{option}");
    }
}

/// The supervisor ends the job a third of the lease before the server would end the lock.
#[test]
fn a_job_that_was_ended_in_time_is_a_failure() {
    let server = ServerProcess::start();
    let job = "trap 'echo ended; exit' TERM; echo ready; read line";
    let mut job = LockJob::start(&server, &["--ttl=9s", "-c", job], "ready");
    job.signal("wrapper", Signal::STOP);
    job.expect("ended");
    job.signal("wrapper", Signal::CONT);
    assert_eq!(status(job), Some(76));
    wait_until("the history has the failure", || {
        check(&server, "history k --failed -o json", 0).contains("fencing_token")
    });
}

#[test]
fn a_policy_that_cannot_be_detached_takes_no_lock() {
    let server = ServerProcess::start();
    let message = check(&server, "lock k --detach --on-disconnect release", 64);
    assert!(message.contains("--on-disconnect"), "{message}");
    assert!(!check(&server, "history k -o json", 0).contains("released"));
}

#[test]
fn the_history_confirms_a_success_whose_response_was_lost() {
    let (server, runtime) = (ServerProcess::start(), Runtime::new().expect("a runtime"));
    let (proxy, endpoint) = start_proxy(&runtime, &server);
    let mut job = LockJob::start(&server, &[&endpoint, "--once=today", JOB[0], JOB[1]], "ready");
    proxy.link.send_replace(Link::NoResponses);
    finish(&mut job);
    wait_for_history(&server, "\nsucceeded ");
    proxy.cut();
    proxy.link.send_replace(Link::Open);
    assert_eq!(status(job), Some(0));
}

/// The first attempt of the unlock goes to a server that never gets it, and the second one to a store without the lock.
#[test]
fn a_restored_store_has_not_recorded_the_success() {
    let (folder, runtime) = (
        tempfile::tempdir().expect("a folder"),
        Runtime::new().expect("a runtime"),
    );
    let path = folder.path().display();
    let server = ServerProcess::start_with(&format!("file:{path}/first"), "127.0.0.1:0");
    let (proxy, endpoint) = start_proxy(&runtime, &server);
    check(&server, &format!("backup {path}/backup"), 0);
    check(&server, &format!("restore {path}/backup file:{path}/second"), 0);
    let mut job = LockJob::start(&server, &[&endpoint, "--once=today", JOB[0], JOB[1]], "ready");
    proxy.link.send_replace(Link::NoRequests);
    let sent_before = proxy.request_bytes();
    finish(&mut job);
    wait_until("the unlock is sent", || proxy.request_bytes() > sent_before);
    let _server = server.kill_and_restart(&format!("file:{path}/second"));
    proxy.cut();
    proxy.link.send_replace(Link::Open);
    job.expect("the job may run again");
    assert_eq!(status(job), Some(76));
}
