//! Goal: each operator call and query returns all that is known about its subject in one result.

use std::time::Duration;

use test_support::server::{config, start_server};
use ticketlock_client::{Availability, FreezeScope, Outcome, PoolSize, WatchChange};
use tokio::sync::mpsc;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_freeze_stands_beside_that_of_another_operator() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ops").await;
    let scope = FreezeScope::Key("k".to_owned());
    client.freeze(&scope, HOUR, "release", "ann").await.expect("frozen");

    let frozen = client.freeze(&scope, HOUR, "incident", "bob").await.expect("frozen");
    assert_eq!(frozen.freeze.scope, scope);
    assert_eq!(frozen.freeze.reason, "incident");
    assert_eq!(frozen.freeze.by, "bob");
    assert_eq!(frozen.replaced, None);
    assert!(frozen.scope.is_none());

    let rejected = client.thaw(&scope, "", "eve").await;
    assert_eq!(rejected.expect_err("rejected").reason(), "FREEZE_ID_REQUIRED");
    let thawed = client.thaw_by_id(&scope, &frozen.freeze.id, "", "eve").await;
    assert_eq!(thawed.expect("thawed").remaining, frozen.others);
}

#[tokio::test]
async fn promote_keeps_the_overtaken_tickets() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ops").await;
    let scope = FreezeScope::Key("k".to_owned());
    client.freeze(&scope, HOUR, "release", "ops").await.expect("frozen");
    let first = client.hold("k", HOUR, "first", "ann").await.expect("queued");
    let second = client.hold("k", HOUR, "second", "bob").await.expect("queued");

    let promoted = client.promote("k", second.ticket, "hotfix", "ops").await;
    let promoted = promoted.expect("answered").expect("the ticket has waited");
    assert_eq!(promoted.promotion.ticket, second.ticket);
    assert_eq!(promoted.promotion.reason, "hotfix");
    assert!(promoted.is_held);

    let promoted = client.promote("k", first.ticket, "next", "ops").await;
    let promoted = promoted.expect("answered").expect("the overtaken ticket still waits");
    assert!(!promoted.is_held);

    let promoted = client.promote("other", first.ticket, "next", "ops").await;
    assert!(promoted.expect("answered").is_none());
}

#[tokio::test]
async fn a_waiter_learns_of_a_freeze_and_a_promotion() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ops").await;
    let scope = FreezeScope::Key("k".to_owned());
    let _guard = client.lock("k").await.expect("granted");
    client.freeze(&scope, HOUR, "release", "ann").await.expect("frozen");
    let (sender, mut updates) = mpsc::unbounded_channel();
    let request = client
        .lock("k")
        .sequence(7)
        .on_queued(move |queued| drop(sender.send(queued)));
    let _waiting = tokio::spawn(request.into_future());

    let queued = updates.recv().await.expect("queued");
    assert_eq!(queued.freeze.expect("frozen").reason, "release");
    let info = client.get("k").await.expect("answered");
    assert_eq!(info.freeze.expect("frozen").by, "ann");
    assert_eq!(info.waiters.first().expect("a waiter").sequence, Some(7));

    client
        .promote("k", queued.ticket, "hotfix", "bob")
        .await
        .expect("promoted");
    let promotion = loop {
        if let Some(promotion) = updates.recv().await.expect("still waiting").promotion {
            break promotion;
        }
    };
    assert_eq!((promotion.ticket, promotion.by.as_str()), (queued.ticket, "bob"));
}

#[tokio::test]
async fn a_holder_has_its_pool_members() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ops").await;
    let members = PoolSize::Members(vec!["a".to_owned(), "b".to_owned()]);
    client.set_pool("k", members, "", "ops").await.expect("defined");
    let _guard = client.lock("k").permits(2, 0).await.expect("granted");

    let info = client.get("k").await.expect("answered");

    assert!(info.has_pool);
    assert_eq!(info.availability, Availability::Held);
    assert_eq!(info.holders.first().expect("a holder").members, ["a", "b"]);
}

#[tokio::test]
async fn a_skipped_job_names_the_winner_in_a_watch() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ci").await;
    let guard = client.lock("k").once("today").await.expect("granted");
    let duplicate = tokio::spawn(client.lock("k").once("today").into_future());
    server.until_waiters("k", 1).await;
    let mut watch = client.watch("k").await.expect("a watch");
    while !matches!(
        watch.next().await.expect("open").expect("an event").change,
        WatchChange::Snapshot(_)
    ) {}

    guard.unlock(Outcome::success()).await.expect("unlocked");

    let error = duplicate.await.expect("no panic").expect_err("skipped");
    assert_eq!(error.reason(), "ALREADY_DONE");
    let winner = loop {
        let event = watch.next().await.expect("open").expect("an event");
        if let WatchChange::Changed(change) = event.change
            && let Some(winner) = change.winner
        {
            break winner;
        }
    };
    assert_eq!(winner.once.as_deref(), Some("today"));
    let jobs = client.get("k").await.expect("answered").jobs;
    assert_eq!(jobs.expect("a job record").ids_total, 1);
}
