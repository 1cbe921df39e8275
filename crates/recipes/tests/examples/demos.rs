//! Runs the example programs in several processes that use the same lock, and stops or kills them.

use std::assert_matches;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use ticketlock_client::{LockEventKind, Outcome};

use test_support::examples::{ExampleServer, Process};

/// Returns the number that follows a word in a line.
fn number_after(line: &str, word: &str) -> u64 {
    let (_, rest) = line
        .split_once(word)
        .unwrap_or_else(|| panic!("no {word:?} in {line:?}"));
    let digits: String = rest.trim_start().chars().take_while(char::is_ascii_digit).collect();
    digits
        .parse()
        .unwrap_or_else(|_| panic!("no number after {word:?} in {line:?}"))
}

/// Two processes get the lock alternately, in the order of their requests, and never hold it at the same time.
#[tokio::test(flavor = "multi_thread")]
async fn two_lock_demos_take_turns() {
    let server = ExampleServer::new().await;
    let before = server.client.lock("demo/myResource").await.expect("free");
    let mut events = server.watch_key("demo/myResource").await;
    let mut first = server.start_example("lock_demo", &["50", "3"]);
    server
        .wait_for_lock("demo/myResource", |lock| lock.waiters.len() == 1)
        .await;
    let mut second = server.start_example("lock_demo", &["50", "3"]);
    let lock = server
        .wait_for_lock("demo/myResource", |lock| lock.waiters.len() == 2)
        .await;
    let owners: Vec<String> = lock.waiters.into_iter().map(|waiter| waiter.owner).collect();
    before.unlock(Outcome::success()).await.expect("a response");

    // Read the grants and releases that the server reports after the release of the lock above.
    while events.next().await.kind != LockEventKind::Released {}
    let mut granted = Vec::new();
    while granted.len() < 6 {
        let grant = events.next().await;
        match grant.kind {
            LockEventKind::Queued => continue,
            kind => assert_eq!(kind, LockEventKind::Granted, "{grant:?}"),
        }
        let end = loop {
            let event = events.next().await;
            if event.kind != LockEventKind::Queued {
                break event;
            }
        };
        assert_eq!(
            (end.kind, &end.owner),
            (LockEventKind::Released, &grant.owner),
            "{end:?}"
        );
        granted.push(grant);
    }
    assert!(granted.is_sorted_by(|a, b| a.fencing_token < b.fencing_token));
    let order: Vec<&String> = granted.iter().map(|grant| &grant.owner).collect();
    assert!(order.starts_with(&owners.iter().collect::<Vec<_>>()), "{order:?}");
    for (process, owner) in [&mut first, &mut second].into_iter().zip(&owners) {
        let printed: Vec<u64> = process
            .remaining_lines()
            .await
            .iter()
            .filter(|line| line.starts_with("state Locked"))
            .map(|line| number_after(line, "token"))
            .collect();
        let tokens = granted.iter().filter(|grant| grant.owner == *owner);
        assert_eq!(
            printed,
            tokens.filter_map(|grant| grant.fencing_token).collect::<Vec<_>>()
        );
        assert_eq!(printed.len(), 3);
        assert!(process.wait_for_exit().await.success());
    }
}

/// The demo prints its states. It uses a lease of 30,000 ms, and fails after a wait of 5,000 ms if the lock is still held.
#[tokio::test(flavor = "multi_thread")]
async fn the_lock_demo_leases_for_thirty_seconds_and_waits_for_five() {
    let server = ExampleServer::new().await;
    let mut demo = server.start_example("lock_demo", &["1", "1"]);
    assert_eq!(demo.next_line().await, "state NotLocked");
    let line = demo.next_line().await;
    assert!(line.starts_with("state Locked"), "{line}");
    assert!((15_000..=30_000).contains(&number_after(&line, "lease of")), "{line}");
    assert_eq!(demo.remaining_lines().await, ["state Closed"]);
    assert!(demo.wait_for_exit().await.success());

    let _held = server.client.lock("demo/myResource").await.expect("free");
    let started = Instant::now();
    let output = server.run_example("lock_demo", &["1", "1"]).await;
    assert!(
        started.elapsed() >= Duration::from_millis(5_000),
        "{:?}",
        started.elapsed()
    );
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        error,
        "lock_demo: demo/myResource is still held by another client after 5s\n"
    );
    assert_eq!(output.status.code(), Some(1));
}

/// Starts two processes. The first one holds the lock, and the second one waits for it.
async fn two_auto_renewal_demos(server: &ExampleServer, lease: &str) -> (Process, Process) {
    let mut first = server.start_example("auto_renewal_demo", &[lease]);
    first.wait_for_line("acquired").await;
    let second = server.start_example("auto_renewal_demo", &[lease]);
    server
        .wait_for_lock("demo/renewed", |lock| lock.waiters.len() == 1)
        .await;
    (first, second)
}

/// A process that receives SIGTERM or SIGINT releases its lock, so that the next process gets it long before the lease ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_terminated_process_releases_its_lock() {
    for signal in [Signal::TERM, Signal::INT] {
        let server = ExampleServer::new().await;
        let (mut first, mut second) = two_auto_renewal_demos(&server, "60000").await;
        let mut events = server.watch_key("demo/renewed").await;
        let left = server.client.get("demo/renewed").await.expect("a response");
        let left = left.holders.first().expect("a holder").lease_left;
        let signalled = Instant::now();
        first.send_signal(signal);
        assert_eq!(events.next().await.kind, LockEventKind::Released);
        assert_eq!(events.next().await.kind, LockEventKind::Granted);
        second.wait_for_line("acquired").await;
        let waited = signalled.elapsed();
        assert!(waited < left / 2, "{waited:?} of {left:?}");
        assert_eq!(first.remaining_lines().await, ["lost", "released"]);
        assert!(first.wait_for_exit().await.success());

        // A process that still waits for the lock leaves the queue.
        let mut third = server.start_example("auto_renewal_demo", &["60000"]);
        server
            .wait_for_lock("demo/renewed", |lock| lock.waiters.len() == 1)
            .await;
        third.send_signal(signal);
        assert!(third.wait_for_exit().await.success());
        server
            .wait_for_lock("demo/renewed", |lock| lock.waiters.is_empty())
            .await;
        drop(second);
    }
}

/// The lock of a killed process is released at the end of its lease, not earlier.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_process_keeps_its_lock_until_its_lease_has_ended() {
    let server = ExampleServer::new().await;
    let (mut first, mut second) = two_auto_renewal_demos(&server, "3000").await;
    let mut events = server.watch_key("demo/renewed").await;
    let began = Instant::now();
    let lock = server.client.get("demo/renewed").await.expect("a response");
    let left = lock.holders.first().expect("a holder").lease_left;
    first.send_signal(Signal::KILL);
    assert!(!first.wait_for_exit().await.success());
    let kind = events.next().await.kind;
    assert_matches!(kind, LockEventKind::Expired | LockEventKind::Disconnected);
    assert_eq!(events.next().await.kind, LockEventKind::Granted);
    second.wait_for_line("acquired").await;
    let waited = began.elapsed();
    assert!(waited >= left, "{waited:?} of {left:?}");
}

/// The first of three candidates is elected, and the others print its name. After each resignation, the next one is elected.
#[tokio::test(flavor = "multi_thread")]
async fn a_resignation_elects_the_next_leader() {
    let server = ExampleServer::new().await;
    let key = "leaders/example";
    let mut ann = server.start_example("leader_election", &["ann", "60000"]);
    ann.wait_for_line("elected").await;
    let mut bob = server.start_example("leader_election", &["bob", "60000"]);
    server.wait_for_lock(key, |lock| lock.waiters.len() == 1).await;
    let mut eve = server.start_example("leader_election", &["eve", "60000"]);
    server.wait_for_lock(key, |lock| lock.waiters.len() == 2).await;
    bob.wait_for_line("ann leads").await;
    eve.wait_for_line("ann leads").await;

    ann.send_signal(Signal::TERM);
    assert!(ann.remaining_lines().await.ends_with(&["resigned".to_owned()]));
    assert!(ann.wait_for_exit().await.success());
    bob.wait_for_line("elected").await;
    eve.wait_for_line("bob leads").await;

    bob.send_signal(Signal::INT);
    assert!(bob.remaining_lines().await.ends_with(&["resigned".to_owned()]));
    assert!(bob.wait_for_exit().await.success());
    eve.wait_for_line("elected").await;
    drop(eve);
}
