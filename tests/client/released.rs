//! Goal: the methods in `client-rs/src/released.rs` keep their signatures and their effects.

use std::time::Duration;

use test_support::server::{config, start_server};
use ticketlock_client::FreezeScope;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn freeze_replaces_the_freeze_of_another_operator() {
    let server = start_server(config(|_| {})).await;
    let client = server.client("ops").await;
    let scope = FreezeScope::Key("k".to_owned());
    client.freeze(&scope, HOUR, "release", "ann").await.expect("frozen");

    let (freeze, partitions) = client.freeze(&scope, HOUR, "incident", "bob").await.expect("replaced");
    assert_eq!(freeze.scope, scope);
    assert_eq!(freeze.reason, "incident");
    assert_eq!(freeze.by, "bob");
    assert!(partitions.is_none());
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
    let (promotion, is_held) = promoted.expect("answered").expect("the ticket has waited");
    assert_eq!(promotion.ticket, second.ticket);
    assert_eq!(promotion.reason, "hotfix");
    assert!(is_held);

    let promoted = client.promote("k", first.ticket, "next", "ops").await;
    let (_, is_held) = promoted.expect("answered").expect("the overtaken ticket still waits");
    assert!(!is_held);

    let promoted = client.promote("other", first.ticket, "next", "ops").await;
    assert!(promoted.expect("answered").is_none());
}
