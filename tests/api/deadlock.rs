//! Goal: a request that would close a cycle of waiting owners is refused at once, also if several clients close cycles at the same time
//! (C3). `ticketlock-core` tests which cycles are deadlocks.

#![expect(clippy::expect_used, clippy::panic, reason = "tests")]

use test_support::calls::{LockClient, event, granted, lock, queued, stream_scoped, unlock};
use test_support::server::{config, start_server};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;

fn detecting(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        detect_deadlock: true,
        ..stream_scoped(key, owner)
    }
}

/// Goal: the last request of a cycle of three is refused, and the refusal contains the cycle. The others continue.
#[tokio::test]
async fn the_request_that_closes_a_cycle_is_refused() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let mut held = Vec::new();
    for number in 0..3 {
        let mut stream = lock(&mut locks, detecting(&format!("k{number}"), &format!("o{number}")))
            .await
            .expect("free");
        granted(&mut stream).await;
        held.push(stream);
    }
    let mut second = lock(&mut locks, detecting("k1", "o0")).await.expect("a position");
    queued(&mut second).await;
    let mut third = lock(&mut locks, detecting("k2", "o1")).await.expect("a position");
    queued(&mut third).await;

    let mut last = lock(&mut locks, detecting("k0", "o2")).await.expect("an answer");
    let refused = loop {
        match event(&mut last).await {
            Event::Queued(_) => {}
            Event::Refused(refused) => break refused,
            other => panic!("a refusal was expected, not {other:?}"),
        }
    };
    assert_eq!(refused.reason(), v1::RefusedReason::Deadlock);
    let Some(v1::obstacle::Kind::Deadlock(deadlock)) = refused.obstacle.and_then(|it| it.kind) else {
        panic!("the refusal contains no cycle");
    };
    let steps: Vec<_> = deadlock
        .steps
        .iter()
        .map(|step| (step.owner.as_str(), step.key.as_str()))
        .collect();
    assert_eq!(steps, [("o2", "k0"), ("o0", "k1"), ("o1", "k2")]);

    drop(held.pop());
    granted(&mut third).await;
}

/// Takes two keys in this order, and releases them. Returns false if the second request was refused because of a deadlock.
async fn take_both(locks: &mut LockClient, owner: &str, keys: [&str; 2]) -> bool {
    let mut held = Vec::new();
    for key in keys {
        let mut stream = lock(locks, detecting(key, owner)).await.expect("an answer");
        loop {
            match event(&mut stream).await {
                Event::Queued(_) => {}
                Event::Granted(grant) => break held.push((stream, key, grant.fencing_token)),
                Event::Refused(refused) if refused.reason() == v1::RefusedReason::Deadlock => return false,
                other => panic!("a grant or a deadlock was expected, not {other:?}"),
            }
        }
    }
    for (stream, key, token) in held {
        locks.unlock(unlock(key, owner, token)).await.expect("held");
        drop(stream);
    }
    true
}

/// Goal: clients that take keys in the same order are never refused, and clients with different orders never wait forever.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_clients_cause_no_false_report_and_no_hang() {
    // Each round is another random order of the requests. `make test-random` runs all of them.
    let has_all_cases = std::env::var_os("TICKETLOCK_ALL_CASES").is_some();
    let rounds = if has_all_cases { 200 } else { 20 };
    let server = start_server(config(|_| {})).await;
    for (orders, may_be_refused) in [([["a", "b"], ["a", "b"]], false), ([["c", "d"], ["d", "c"]], true)] {
        let clients = (0..8).map(|number| {
            let (server, order) = (&server, if number % 2 == 0 { orders[0] } else { orders[1] });
            async move {
                let mut locks = server.locks().await;
                for _ in 0..rounds {
                    let is_taken = take_both(&mut locks, &format!("o{number}"), order).await;
                    assert!(is_taken || may_be_refused, "there was no deadlock");
                }
            }
        });
        futures_util::future::join_all(clients).await;
    }
}
