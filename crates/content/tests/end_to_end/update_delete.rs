//! Updates, deletes and releases, and the mutual exclusion of operations.

use std::time::Duration;

use ticketlock_content::refcount::{Operation, RefCountStorage, ReferenceCount, StorageError};
use ticketlock_content::{Error, FileStorage, LockResult, Node};

use crate::environment::{TestEnvironment, content, key, nodes, pull, write};

/// Goal: an update atomically replaces the content and does not change the references. With `update_requires_no_ref`,
/// it is refused without a request to the lock server while there are references.
#[tokio::test(flavor = "multi_thread")]
async fn update_replaces_content() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    pull(&node, "r", b"old").await;
    let mut writer = env.node("node-b").update("r").open().await.expect("opened");
    writer.write(b"new").expect("written");
    assert_eq!(
        content(&node, "r").as_deref(),
        Some(b"old".as_slice()),
        "the old content is visible until the commit"
    );
    writer.commit().await.expect("committed");
    assert_eq!(content(&node, "r").as_deref(), Some(b"new".as_slice()));
    assert_eq!(
        nodes(&node, "r").await,
        ["node-a"],
        "an update must not add a reference"
    );

    let strict = env
        .builder("node-c")
        .update_requires_no_ref(true)
        .open()
        .expect("opened");
    let before = env.client_metrics().await;
    let error = strict.update("r").open().await.expect_err("node-a holds a reference");
    let expected = "update rejected: still referenced by 1 node(s), including \"node-a\"; wait until they release \
         the resource, or remove the references of nodes that no longer exist";
    assert!(
        matches!(error, Error::Refused(_)) && error.to_string() == expected,
        "{error}"
    );
    assert_eq!(env.client_metrics().await, before);
    node.release("r").await.expect("released");
    let mut writer = strict.update("r").open().await.expect("no references");
    write(&mut writer, b"newer").await;
    assert_eq!(content(&node, "r").as_deref(), Some(b"newer".as_slice()));
}

/// Goal: a resource with references of other nodes is not deleted, and no request is sent to the lock server. The last
/// node that holds a reference can delete the count and the content.
#[tokio::test(flavor = "multi_thread")]
async fn last_reference_holder_can_delete() {
    let env = TestEnvironment::new().await;
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    pull(&a, "r", b"content").await;
    assert!(b.pull("r").open().await.expect("opened").is_skipped());
    let before = env.client_metrics().await;
    let error = a.delete("r").await.expect_err("node-b holds a reference");
    assert!(
        matches!(error, Error::Refused(_)) && error.to_string().contains("node-b"),
        "{error}"
    );
    assert_eq!(env.client_metrics().await, before);
    assert_eq!(b.release("r").await.expect("released").count(), 1);
    a.delete("r").await.expect("no other references");
    assert_eq!((content(&a, "r"), nodes(&a, "r").await.len()), (None, 0));
    a.delete("r").await.expect("deleting a missing resource succeeds");
    pull(&b, "r", b"content").await;
    assert_eq!(nodes(&a, "r").await, ["node-b"]);
}

/// Adds a reference of `node-b` as soon as the last reference is removed, like a pull after the lock was lost.
struct RacingStorage(FileStorage);

impl RefCountStorage for RacingStorage {
    fn get_ref_count(&self, id: &str) -> Result<ReferenceCount, StorageError> {
        self.0.get_ref_count(id)
    }

    fn set_ref_count(&self, id: &str, expected: &ReferenceCount, new: &ReferenceCount) -> Result<(), StorageError> {
        self.0.set_ref_count(id, expected, new)
    }

    fn delete_ref_count(&self, id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
        self.0.delete_ref_count(id, expected)?;
        let none = ReferenceCount::new();
        self.0.set_ref_count(id, &none, &none.with("node-b"))
    }
}

/// Goal: a node that has lost its lock during a delete does not remove content that another node has pulled since then.
#[tokio::test(flavor = "multi_thread")]
async fn delete_keeps_content_with_a_new_reference() {
    let env = TestEnvironment::new().await;
    let storage = FileStorage::open(env.directory.path().join("counts")).expect("opened");
    let node = env.builder("node-a").counts(RacingStorage(storage)).open();
    let node = node.expect("opened");
    pull(&node, "r", b"content").await;
    let error = node.delete("r").await.expect_err("node-b has a reference");
    assert!(matches!(error, Error::Lost { .. }), "{error}");
    assert_eq!(content(&node, "r").as_deref(), Some(b"content".as_slice()));
    assert_eq!(nodes(&node, "r").await, ["node-b"]);
    env.check_no_partial();
}

/// Goal: a pull, an update and a delete of one resource exclude each other. If the operation is refused after the wait,
/// the caller receives the error.
#[tokio::test(flavor = "multi_thread")]
async fn operations_on_one_resource_exclude_each_other() {
    let env = TestEnvironment::new().await;
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    let mut pull_writer = a.pull("r").open().await.expect("opened");
    let deletion = tokio::spawn({
        let b = b.clone();
        async move { b.delete("r").await }
    });
    env.wait_for_waiters(&key("r"), 1).await;
    let update = tokio::spawn({
        let opening = b.update("r").open();
        async move { opening.await.expect("completed after the wait") }
    });
    env.wait_for_waiters(&key("r"), 2).await;
    write(&mut pull_writer, b"content").await;
    let error = deletion
        .await
        .expect("no panic")
        .expect_err("node-a holds a reference now");
    assert!(matches!(error, Error::Refused(_)), "{error}");
    let mut update_writer = update.await.expect("no panic");
    write(&mut update_writer, b"newer").await;
    assert_eq!(content(&a, "r").as_deref(), Some(b"newer".as_slice()));
    assert_eq!(nodes(&a, "r").await, ["node-a"]);
}

/// Goal: locks of different kinds or resources never block each other, even if their names are similar.
#[tokio::test(flavor = "multi_thread")]
async fn different_resources_do_not_block_each_other() {
    let env = TestEnvironment::new().await;
    let long = "x".repeat(600);
    let ids = [
        "a",
        "A",
        "a/b",
        "a%2fb",
        "a#b",
        "#",
        "a\n",
        long.as_str(),
        &format!("{long}y"),
    ];
    let config = || {
        let mut config = env.config("node-a");
        config.request_timeout = Duration::from_secs(20);
        config
    };
    let mut held = Vec::new();
    for kind in ["layer", "layer/a", "layer%2fa", "config"] {
        let node = Node::builder(config(), env.directory.path().join("similar-names"))
            .kind(kind)
            .open()
            .expect("opened");
        for id in ids {
            let result = node.lock(Operation::Pull, id).await;
            let LockResult::Acquired(guard) = result.expect("granted without a wait") else {
                panic!("{kind} {id:?} must not be skipped");
            };
            held.push(guard);
        }
    }
    assert!(held.iter().all(ticketlock_content::client::Guard::is_held));
    let keys: std::collections::BTreeSet<&str> = held.iter().map(|guard| guard.key()).collect();
    assert_eq!(keys.len(), held.len());
}
