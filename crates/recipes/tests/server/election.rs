//! Tests of leader election on a Ticketlock server.

use std::time::Duration;

use test_support::server::wait_for_lock;
use ticketlock_recipes::leased::{Election, Leader};

use crate::test_server::TestServer;

/// Returns the next leader that an observer reports.
async fn next_leader(observing: &mut ticketlock_recipes::leased::ElectionObserver) -> Option<Leader> {
    let next = tokio::time::timeout(Duration::from_secs(20), observing.next());
    next.await.expect("in time").expect("a response")
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_elected_in_queue_order_and_observed() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let election = |owner: &'static str| {
        let server = &server;
        async move { Election::new(server.store(owner).await, "leaders/x").ttl(Duration::from_secs(9)) }
    };
    let (first, second, third) = (election("1").await, election("2").await, election("3").await);
    let mut observing = election("observer").await.observe().await;
    assert_eq!(next_leader(&mut observing).await, None);
    let leading = first.campaign("ann").await.expect("free");
    assert!(leading.is_leader());
    let ann = next_leader(&mut observing).await.expect("a leader");
    assert_eq!((ann.name.as_str(), ann.fencing_token), ("ann", leading.fencing_token()));
    let next = tokio::spawn(async move { second.campaign("bob").await });
    wait_for_lock(&observer, "leaders/x", |lock| lock.waiters.len() == 1).await;
    let last = tokio::spawn(async move { third.campaign("eve").await });
    wait_for_lock(&observer, "leaders/x", |lock| lock.waiters.len() == 2).await;
    leading.resign().await.expect("a response");
    let leading = next.await.expect("no panic").expect("elected");
    let bob = loop {
        match next_leader(&mut observing).await {
            Some(leader) if leader.name != "ann" => break leader,
            _ => {}
        }
    };
    assert_eq!((bob.name.as_str(), bob.fencing_token), ("bob", leading.fencing_token()));
    assert!(bob.fencing_token > ann.fencing_token);
    for (token, is_valid) in [(ann.fencing_token, false), (bob.fencing_token, true)] {
        let check = observer.check_token("leaders/x", token).await.expect("a response");
        assert_eq!(
            (check.is_valid, check.lowest_valid),
            (is_valid, Some(bob.fencing_token))
        );
    }
    // An operator can also end the leadership, and the leader is notified.
    let lost = leading.lost();
    observer
        .force_unlock("leaders/x", leading.fencing_token(), "test", "tester")
        .await
        .expect("a response");
    let reason = tokio::time::timeout(Duration::from_secs(20), lost)
        .await
        .expect("a notification");
    assert!(reason.to_string().contains("tester"), "{reason}");
    assert!(!leading.is_leader());
    let leading = last.await.expect("no panic").expect("elected");
    assert_eq!(first.leader().await.expect("a response").expect("a leader").name, "eve");
    drop(leading);
    wait_for_lock(&observer, "leaders/x", |lock| lock.holders.is_empty()).await;
    let check = observer
        .check_token("leaders/x", bob.fencing_token)
        .await
        .expect("a response");
    assert_eq!((check.is_valid, check.lowest_valid), (false, None));
}
