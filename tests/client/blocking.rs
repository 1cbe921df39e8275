//! Goal: the blocking client runs work on its caller's thread, and a program that ends leaves no lock behind.

#![expect(clippy::result_large_err, reason = "the work passes on the errors of the client")]

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use test_support::PATIENCE;
use test_support::blocked_runtime::runtime_with;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve};
use test_support::wait::wait_until;
use ticketlock_client::blocking::Client;
use ticketlock_client::{Error, LockBuilder, RunError};
use tokio::runtime::Runtime;

fn start() -> (Runtime, SocketAddr, Client) {
    let server = runtime_with(1);
    let address = server.block_on(serve());
    let client = Client::connect(address.to_string()).expect("connected");
    (server, address, client)
}

fn job(request: LockBuilder) -> LockBuilder {
    request.once("today").no_wait()
}

#[test]
fn work_can_borrow_and_lock_further_keys() {
    let (_server, _, client) = start();
    let mut keys = Vec::new();
    let result = client.run("a", job, |outer, _| {
        keys.push(outer.key().to_owned());
        client.run("b", job, |inner, _| {
            keys.push(inner.key().to_owned());
            client.try_lock("a", |lock| lock).map(drop)
        })
    });

    let is_refused = |error: &Error| error.reason() == "WOULD_WAIT";
    assert!(
        matches!(&result, Err(RunError::Failed(RunError::Failed(error))) if is_refused(error)),
        "{result:?}"
    );
    assert_eq!(keys, ["a", "b"]);
}

#[test]
fn a_lazy_client_starts_during_an_outage() {
    let (server, address, _) = start();
    let (proxy, link) = server.block_on(start_proxy(address));
    link.send_replace(Link::Reset);
    let builder = ticketlock_client::Client::builder().endpoint(proxy.to_string());
    let client = Client::build_lazy(builder).expect("valid");

    link.send_replace(Link::Open);
    let result = client.run("k", |lock| lock.wait(PATIENCE), |_, _| Ok::<_, Error>(()));
    result.expect("a success");
}

#[test]
fn only_work_that_returns_ok_is_a_success() {
    let (_server, _, client) = start();
    let panicking = || client.run::<(), Error>("k", job, |_, _| resume_unwind(Box::new("a bug")));
    catch_unwind(AssertUnwindSafe(panicking)).expect_err("passed on");
    let failed = client.run("k", job, |_, _| Err::<(), _>("no"));
    assert!(matches!(failed, Err(RunError::Failed("no"))), "{failed:?}");

    assert_eq!(client.run("k", job, |_, _| Ok::<_, Error>(7)).expect("a success"), 7);
    assert_eq!(client.lock("k", job).expect_err("done").reason(), "ALREADY_DONE");
}

#[test]
fn a_loss_reaches_the_work_and_its_nested_runs() {
    let (server, address, client) = start();
    let operator = server.block_on(connect(address, "operator"));
    let result = client.run("k", job, |lock, stop| {
        let revoking = operator.revoke("k", lock.fencing_token(), "test", "ops", Duration::ZERO);
        server.block_on(revoking).expect("a response");
        wait_until("the work is told to stop", || stop.is_requested());
        let nested = client.run("other", job, |_, _| Ok::<_, Error>(()));
        assert!(matches!(nested, Err(RunError::NotBegun(_))), "{nested:?}");
        client.lock("clean-up", job).map(drop)
    });
    assert!(
        matches!(result, Err(RunError::Interrupted { result: Ok(()), .. })),
        "{result:?}"
    );
}

/// The server does not answer, so the time shows that the drop has waited.
#[test]
fn a_panic_and_the_end_of_the_client_wait_briefly_for_the_release() {
    for panics in [true, false] {
        let (server, address, other) = start();
        let (proxy, link) = server.block_on(start_proxy(address));
        let client = Client::connect(proxy.to_string()).expect("connected");
        let guard = client.lock("k", job).expect("free");
        link.send_replace(Link::NoResponses);

        let began = Instant::now();
        if panics {
            // `block_on` would panic again within a runtime, which aborts the program.
            let panicking = async move {
                let _guard = guard;
                resume_unwind(Box::new("a bug"))
            };
            catch_unwind(AssertUnwindSafe(|| server.block_on(panicking))).expect_err("passed on");
        } else {
            drop((client, guard));
        }
        assert!((1..9).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());

        let next = other
            .lock("k", |lock| lock.once("today"))
            .expect("the job has not succeeded");
        assert!(next.waited() < Duration::from_secs(15));
    }
}
