//! Goal: the client logs each lost connection, reconnect and lost lock once, without secrets, and nothing else.

use std::time::Duration;

use test_support::proxy::{Link, start_proxy};
use test_support::server::{connect, serve};
use test_support::wait::wait_until_async;
use ticketlock_client::Client;
use tokio::runtime::Handle;

#[tokio::test]
async fn a_session_logs_its_faults() {
    check_log(false).await;
}

#[tokio::test]
async fn a_plain_stream_logs_its_faults() {
    check_log(true).await;
}

async fn check_log(plain_streams: bool) {
    let log = tempfile::NamedTempFile::new().expect("a file");
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(log.reopen().expect("opened"));
    // With a single subscriber, tracing lets the thread that first reaches a message decide whether all threads log it.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _subscriber = tracing::subscriber::set_default(subscriber.finish());
    let lines = || -> Vec<String> {
        let text = std::fs::read_to_string(log.path()).expect("readable");
        let of_client = text.lines().filter(|line| line.contains(" ticketlock_client::"));
        of_client.map(str::to_owned).collect()
    };

    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    // The subscriber only applies to this thread.
    let builder = Client::builder()
        .runtime(Handle::current())
        .plain_streams(plain_streams);
    let builder = builder
        .endpoint(format!("http://{proxy}/?password=Zq7secret"))
        .owner("me");
    let builder = builder.header("x-key", "Zq7secret").expect("valid");
    let client = builder
        .token("Zq7secret")
        .expect("valid")
        .connect()
        .await
        .expect("connected");
    client
        .with_lock(client.lock("quiet"), async |_| ())
        .await
        .expect("held");
    let guard = client.lock("k").await.expect("free");
    guard.confirmed().await.expect("held");
    client.try_lock("k").await.expect_err("held");
    client.flush().await;

    link.send_replace(Link::Reset);
    wait_until_async("the lost connection is logged", async || !lines().is_empty()).await;
    link.send_replace(Link::Open);
    wait_until_async("the reconnect is logged", async || lines().len() > 1).await;
    let operator = connect(address, "operator").await;
    let revoking = operator.revoke("k", guard.fencing_token(), "maintenance", "ops", Duration::ZERO);
    revoking.await.expect("a response");
    guard.lost().await;

    let lines = lines();
    let expected = [
        ["WARN", "connection lost", &proxy.to_string()],
        ["INFO", "reconnected", &proxy.to_string()],
        ["WARN", "lock lost key=\"k\"", "maintenance"],
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, parts) in lines.iter().zip(expected) {
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
        assert!(!line.contains("Zq7secret"), "{line}");
    }
}
