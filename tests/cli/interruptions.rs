//! Tests of `ticketlock lock` with kills, silent connections, and proxies that are not ready.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::time::{Duration, Instant};

use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::process::Signal;
use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;
use test_support::proxy::{Link, start_proxy};
use test_support::side_by_side;
use test_support::wait::wait_until;

use crate::jobs::{check, show, start};

/// Goal: after a kill, waiters leave the queue, and locks end as lost and with their delay, long before the server would end them.
#[test]
fn a_kill_counts_as_a_loss() {
    for target in ["wrapper", "supervisor", "group"] {
        let server = ServerProcess::start();
        let holder = LockJob::start(
            &server,
            &["--ttl=1h", "--lock-delay=60s", "-c", "echo ready; cat"],
            "ready",
        );
        let waiter = LockJob::start(&server, &["true"], "waiting for");
        let mut next = LockJob::start(&server, &["printenv", "TICKETLOCK_PREVIOUS_STATUS"], "waiting for");
        // It is replaced when the command starts.
        next.signal("supervisor", Signal::KILL);
        waiter.signal("group", Signal::KILL);
        holder.signal(target, Signal::KILL);
        let killed_at = Instant::now();

        let token = wait_until(&format!("the kill of the {target} has started the lock delay"), || {
            let state = show(&server, "k");
            state["lock_delay_token"]
                .as_u64()
                .filter(|_| state["waiters_total"] == 1)
        });
        // Shorter than the grace period of the waiter.
        assert!(killed_at.elapsed() < Duration::from_secs(9), "{target}");
        check(&server, &format!("force-unlock k --token {token} --reason test"), 0);
        next.expect("LOST");
    }
}

/// Goal: `why` and `show` tell a stalled waiter's grant from an ordinary hold, until the waiter acknowledges it.
#[test]
fn an_unacknowledged_grant_is_shown_with_its_deadline() {
    // Otherwise, an unanswered ping would withdraw the grant early.
    let server = start(&["--keepalive-timeout=60s"]);
    let token = check(&server, "lock k --detach --ttl 1h", 0);
    let arguments = ["--owner=stalled", "--ttl=1h", "-c", "echo ready; cat"];
    let mut waiter = LockJob::start(&server, &arguments, "waiting for");
    waiter.signal("wrapper", Signal::STOP);
    check(&server, &format!("unlock k --token {}", token.trim()), 0);

    let withdrawn_in_ms = |lock: &Value| lock["holders"][0]["withdrawn_in_ms"].as_u64();
    let first = withdrawn_in_ms(&show(&server, "k")).expect("show has the deadline");
    let why: Value = serde_json::from_str(&check(&server, "why k -o json", 0)).expect("JSON");
    let second = withdrawn_in_ms(&why["steps"][0]["lock"]).expect("why has the deadline");
    // The deadline includes the client's 15 s of patience, and counts down while the shard is idle.
    assert!(1_000 < second && second < first && first <= 16_000, "{first} {second}");
    for command in ["show k", "why k"] {
        let text = check(&server, command, 0);
        let expected = "stalled has not acknowledged the grant, which will be withdrawn within ";
        assert!(text.contains(expected), "{text}");
    }

    waiter.signal("wrapper", Signal::CONT);
    waiter.expect("ready");
    let state = show(&server, "k");
    assert_eq!(state["holders"][0]["owner"], "stalled");
    assert_eq!(withdrawn_in_ms(&state), None);
    for command in ["show k", "why k"] {
        let text = check(&server, command, 0);
        assert!(!text.contains("acknowledged"), "{text}");
    }
}

/// Goal: a policy that the user has chosen also applies after a kill.
#[test]
fn an_explicit_policy_keeps_the_lock_after_a_kill() {
    side_by_side(["--on-disconnect=lease", "--on-disconnect=grace=1m"], |policy| {
        let server = ServerProcess::start();
        drop(LockJob::start(&server, &[policy, "-c", "echo ready; cat"], "ready"));
        server.expect_locked_for("k", "1s");
    });
}

/// Goal: if the connection is silent although it stays open, the command continues on another one before its lease ends.
#[test]
fn a_silent_connection_is_replaced() {
    let server = ServerProcess::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let address = server.endpoint.trim_start_matches("http://").parse();
    let (proxy, link) = runtime.block_on(start_proxy(address.expect("an address")));
    let args = [
        &format!("--endpoint={proxy}"),
        "--ttl=18s",
        "--grace=1s",
        "-c",
        "echo ready; cat",
    ];
    let mut holder = LockJob::start(&server, &args, "ready");
    link.send_replace(Link::Forgotten);
    server.expect_locked_for("k", "19s");
    assert!(holder.child.wait().expect("it ends").success());
}

/// Goal: with `--wait`, a job says what its sidecar answers, and runs as soon as the sidecar is ready.
#[test]
fn a_job_waits_for_its_sidecar() {
    let server = ServerProcess::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .expect("a port");
    let endpoint = format!("--endpoint={}", listener.local_addr().expect("bound"));
    let address = server.endpoint.trim_start_matches("http://").to_owned();
    runtime.spawn(async move {
        for status in [404, 503, 200] {
            let respond = move |_| async move {
                let response = http::Response::builder().status(status).header("grpc-status", 12);
                response.header("content-type", "application/grpc").body(String::new())
            };
            let io = TokioIo::new(listener.accept().await?.0);
            let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(http2.serve_connection(io, hyper::service::service_fn(respond)));
        }
        let (mut near, mut far) = (
            listener.accept().await?.0,
            tokio::net::TcpStream::connect(address).await?,
        );
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });
    let mut job = LockJob::start(&server, &[&endpoint, "--wait=60s", "echo", "done"], "HTTP status 404");
    for text in ["HTTP status 503", "Unimplemented", "done"] {
        job.expect(text);
    }
}
