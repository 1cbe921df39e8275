//! Several nodes pull the same resource: one of them writes it, and the others use it.

use std::fs;

use test_support::built::example_path;
use test_support::programs::isolated;
use ticketlock_content::client::{Outcome, OutcomeStatus};
use ticketlock_content::refcount::MemoryStorage;
use ticketlock_content::{Digest, Node, Skipped, Writer};
use tokio::process::Command;
use tokio::task::JoinHandle;

use crate::environment::{TestEnvironment, content, key, layer, nodes, pull, write};

/// Opens a pull in a separate task.
fn spawn_pull(node: &Node, resource_id: &str) -> JoinHandle<Writer> {
    let opening = node.pull(resource_id).open();
    tokio::spawn(async move { opening.await.expect("opened") })
}

/// Goal: if the resource has references, a pull sends no request to the lock server and opens no connection.
#[tokio::test(flavor = "multi_thread")]
async fn referenced_resource_is_skipped_without_server_call() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let initial = env.client_metrics().await;
    let first = env.node("node-a");
    pull(&first, &id, &bytes).await;
    let before = env.client_metrics().await;
    assert_ne!(before, initial, "a pull that writes content sends requests");
    for node in [&env.node("node-b"), &first] {
        let writer = node.pull(&id).open().await.expect("opened");
        assert!(
            matches!(writer.why_skipped(), Some(Skipped::Referenced(_))),
            "{writer:?}"
        );
        writer.close().await.expect("closed");
    }
    assert_eq!(
        env.client_metrics().await,
        before,
        "skipped pulls must not send requests (left: after, right: before)"
    );
    assert_eq!(nodes(&env.node("any"), &id).await, ["node-a", "node-b"]);
}

/// Goal: if two nodes pull a layer concurrently, it is downloaded once. The other node checks the counts again after
/// its grant, and both nodes hold a reference.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_node_checks_counts_after_grant() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    let mut first = a.pull(&id).open().await.expect("opened");
    let second = spawn_pull(&b, &id);
    env.wait_for_waiters(&key(&id), 1).await;
    write(&mut first, &bytes).await;
    let second = second.await.expect("completed after the wait");
    let why = second.why_skipped();
    assert!(matches!(why, Some(Skipped::ReferencedMeanwhile(_))), "{why:?}");
    assert_eq!(nodes(&a, &id).await, ["node-a", "node-b"]);
    assert!(
        env.client()
            .await
            .get(&key(&id))
            .await
            .expect("answered")
            .holders
            .is_empty()
    );
}

/// Goal: nodes with separate counts find out from the outcome of the previous holder that the content exists.
#[tokio::test(flavor = "multi_thread")]
async fn outcome_is_passed_to_each_next_holder() {
    let env = TestEnvironment::new().await;
    let node = |name| env.builder(name).counts(MemoryStorage::new()).open().expect("opened");
    let nodes_in_order = ["node-a", "node-b", "node-c", "node-d"].map(node);
    let [first, rest @ ..] = &nodes_in_order;
    // The resource id is not a digest, so only the outcome contains the digest.
    let mut writer = first.pull("latest").open().await.expect("opened");
    let mut pulls = Vec::new();
    for (waiters, node) in (1..).zip(rest) {
        pulls.push(spawn_pull(node, "latest"));
        env.wait_for_waiters(&key("latest"), waiters).await;
    }
    write(&mut writer, b"new content").await;
    for writer in pulls {
        let writer = writer.await.expect("completed after the wait");
        assert_eq!(writer.why_skipped(), Some(Skipped::HandedOver), "{writer:?}");
    }
    for node in &nodes_in_order {
        assert_eq!(
            nodes(node, "latest").await,
            [node.node_id()],
            "each node has its own counts"
        );
    }
    assert_eq!(content(first, "latest").as_deref(), Some(b"new content".as_slice()));
}

/// Goal: a successful outcome is only accepted if the existing content has the reported digest.
#[tokio::test(flavor = "multi_thread")]
async fn reported_outcome_is_verified() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let client = env.client().await;
    let reported = Outcome {
        status: OutcomeStatus::Success,
        note: Digest::of(b"as reported").to_string(),
    };
    for (id, existing, is_accepted) in [
        ("missing", None, false),
        ("other", Some("something else"), false),
        ("right", Some("as reported"), true),
    ] {
        if let Some(text) = existing {
            fs::write(node.path(id), text).expect("written");
        }
        let guard = client.lock(key(id)).await.expect("granted");
        let writer = spawn_pull(&node, id);
        env.wait_for_waiters(&key(id), 1).await;
        guard.unlock(reported.clone()).await.expect("unlocked");
        let writer = writer.await.expect("completed after the wait");
        let expected = is_accepted.then_some(Skipped::HandedOver);
        assert_eq!(writer.why_skipped(), expected, "{id}");
        assert_eq!(nodes(&node, id).await.len(), usize::from(is_accepted), "{id}");
    }
}

/// Goal: after a failure, the next holder writes the content.
#[tokio::test(flavor = "multi_thread")]
async fn next_holder_writes_after_failure() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    let mut first = a.pull(&id).open().await.expect("opened");
    first.write(b"half").expect("written");
    let second = spawn_pull(&b, &id);
    env.wait_for_waiters(&key(&id), 1).await;
    first.close().await.expect("closed");
    let mut second = second.await.expect("completed after the wait");
    write(&mut second, &bytes).await;
    assert_eq!(
        nodes(&a, &id).await,
        ["node-b"],
        "the failed node must not have a reference"
    );
}

/// Goal: existing content without references, such as after a crash during a commit, is used if its digest is correct.
/// References without content are no reason to skip a pull.
#[tokio::test(flavor = "multi_thread")]
async fn missing_reference_or_content_is_restored() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let node = env.node("node-a");
    fs::write(node.path(&id), &bytes).expect("written");
    let writer = node.pull(&id).open().await.expect("opened");
    assert_eq!(writer.why_skipped(), Some(Skipped::Found));
    assert_eq!(nodes(&node, &id).await, ["node-a"]);
    fs::remove_file(node.path(&id)).expect("removed");
    pull(&env.node("node-b"), &id, &bytes).await;
    assert_eq!(nodes(&node, &id).await, ["node-a", "node-b"]);
}

/// Goal: two nodes that use counts and locks without a writer download the content once.
#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_download_once_without_writer() {
    let env = TestEnvironment::new().await;
    let output = Command::from(isolated(example_path("two_nodes")))
        .arg(&env.url)
        .output()
        .await;
    let output = output.expect("it runs");
    assert!(
        output.status.success() && output.stdout.ends_with(b"downloads: 1, references: 2\n"),
        "{output:?}"
    );
}
