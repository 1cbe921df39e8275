//! Goal: the blocking client runs work on its caller's thread, and a program that ends leaves no lock behind.

#![expect(clippy::result_large_err, reason = "the work passes on the errors of the client")]

use std::assert_matches;
use std::cell::Cell;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use test_support::PATIENCE;
use test_support::blocked_runtime::runtime_with;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve};
use test_support::wait::wait_until;
use ticketlock_client::blocking::{Client, Guard};
use ticketlock_client::{Error, LockBuilder, RunError};
use tokio::runtime::{Builder, Runtime};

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
    assert_matches!(&result, Err(RunError::Failed(RunError::Failed(error))) if is_refused(error));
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
    assert_matches!(failed, Err(RunError::Failed("no")));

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
        assert_matches!(nested, Err(RunError::NotBegun(_)));
        client.lock("clean-up", job).map(drop)
    });
    assert_matches!(result, Err(RunError::Interrupted { result: Ok(()), .. }));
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

/// The lease outlasts the test, so only an unlock frees the key.
fn long_lease(request: LockBuilder) -> LockBuilder {
    request.ttl(Duration::from_secs(3_600))
}

/// Returns a new client, and its guard of the key `k`.
fn holder(address: SocketAddr) -> (Client, Guard) {
    let client = Client::connect(address.to_string()).expect("connected");
    let guard = client.lock("k", long_lease).expect("free");
    (client, guard)
}

#[track_caller]
fn expect_released(client: &Client) {
    drop(client.lock("k", |lock| lock.wait(PATIENCE)).expect("released"));
}

#[test]
fn a_client_and_its_guard_can_be_dropped_in_async_code() {
    let (_server, address, other) = start();
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        let runtime = builder.build().expect("a runtime");
        let (client, guard) = holder(address);
        runtime.block_on(async { drop((client, guard)) });
        expect_released(&other);

        let (client, guard) = holder(address);
        let task = runtime.spawn(async { drop((guard, client)) });
        runtime.block_on(task).expect("no panic");
        expect_released(&other);
    }
}

#[test]
fn a_client_and_its_guard_can_be_dropped_with_their_thread() {
    thread_local!(static HOLDER: Cell<Option<(Client, Guard)>> = const { Cell::new(None) });
    let (_server, address, other) = start();
    // The variable is older than those of tokio, so it is destroyed after them.
    let thread = thread::spawn(move || HOLDER.with(|cell| cell.set(Some(holder(address)))));
    thread.join().expect("no panic");
    expect_released(&other);
}

/// The server does not respond, so the elapsed time shows that the drop waited for the unlock.
#[test]
fn an_application_thread_named_ticketlock_waits_for_the_release() {
    let (server, address, _) = start();
    let (proxy, link) = server.block_on(start_proxy(address));
    let held = holder(proxy);
    link.send_replace(Link::NoResponses);

    let began = Instant::now();
    let builder = thread::Builder::new().name("ticketlock".to_owned());
    let dropping = builder.spawn(move || drop(held)).expect("a thread");
    dropping.join().expect("no panic");
    assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
}

/// The thread of a callback also renews locks, so the drop must not wait there for a server that is silent.
#[test]
fn a_client_and_its_guard_can_be_dropped_in_a_callback() {
    let (server, address, other) = start();
    let time_of_drop = |_| {
        let (proxy, link) = server.block_on(start_proxy(address));
        let held = Mutex::new(Some(holder(proxy)));
        link.send_replace(Link::NoRequests);
        let (sender, times) = mpsc::channel();
        let on_queued = move |_| {
            let began = Instant::now();
            drop(held.lock().expect("no panic").take());
            sender.send(began.elapsed()).expect("the test runs");
            link.send_replace(Link::Open);
        };
        let next = other.lock("k", |lock| lock.on_queued(on_queued).wait(PATIENCE));
        drop(next.expect("released"));
        times.recv_timeout(PATIENCE).expect("no panic")
    };
    // One attempt may meet a stall of the machine.
    assert!((0..3).map(time_of_drop).any(|time| time < Duration::from_secs(1)));
}

#[test]
fn a_guard_can_be_dropped_with_a_callback_of_its_client() {
    let (_server, address, other) = start();
    let (client, guard) = holder(address);
    let on_queued = move |_| assert!(guard.is_held());
    drop(client.lock("free", |lock| lock.on_queued(on_queued)).expect("free"));
    expect_released(&other);
}
