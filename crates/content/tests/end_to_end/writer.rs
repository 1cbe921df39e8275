//! Tests of a single writer: its results, its errors, and the cleanup of partial files.

use std::fs;

use ticketlock_content::client::OutcomeStatus;
use ticketlock_content::{Digest, Error, Writer};

use crate::environment::{TestEnvironment, content, entries, key, layer, nodes, pull, write};

/// Goal: a pull writes the content once, publishes nothing before the commit, adds a reference, and reports its success
/// to the next holder. All steps are safe to repeat.
#[tokio::test(flavor = "multi_thread")]
async fn pull_writes_counts_and_reports_success() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let node = env.node("node-a");
    let mut writer = node.pull(&id).size(bytes.len() as u64).open().await.expect("opened");
    assert!(writer.is_locked() && !writer.is_skipped());
    assert_eq!(
        (writer.resource_id(), writer.why_skipped(), writer.committed()),
        (id.as_str(), None, None)
    );
    let client = env.client().await;
    let holders = client.get(&key(&id)).await.expect("answered").holders;
    assert_eq!(
        holders.iter().map(|it| it.owner.as_str()).collect::<Vec<_>>(),
        ["node-a"]
    );

    let (first, rest) = bytes.split_at(1_000);
    assert_eq!(writer.write(first).expect("written"), 1_000);
    let progress = writer.progress();
    assert_eq!((progress.written, progress.size), (1_000, Some(bytes.len() as u64)));
    assert_eq!(content(&node, &id), None, "nothing is visible yet");
    assert!(nodes(&node, &id).await.is_empty(), "nothing is counted yet");

    write(&mut writer, rest).await;
    assert_eq!(content(&node, &id).as_deref(), Some(bytes.as_slice()));
    assert_eq!(nodes(&node, &id).await, ["node-a"]);
    let committed = writer.committed().expect("committed").clone();
    assert_eq!((committed.digest, committed.references), (Digest::of(&bytes), 1));
    assert!(committed.is_unlock_confirmed && !writer.is_locked());
    writer.commit().await.expect("repeated");
    assert_eq!(
        writer.committed(),
        Some(&committed),
        "a repeated commit must not change anything"
    );
    assert!(matches!(writer.write(b"more"), Err(Error::Closed)));
    assert_eq!(writer.progress().written, bytes.len() as u64);
    writer.close().await.expect("closed");
    assert_eq!(
        content(&node, &id),
        Some(bytes),
        "closing after a commit must not change the content"
    );
    assert!(client.get(&key(&id)).await.expect("answered").holders.is_empty());
    env.check_no_partial();
}

/// Goal: a skipped writer acquires no lock and rejects writes. Its other methods have no effect.
#[tokio::test(flavor = "multi_thread")]
async fn skipped_writer_rejects_writes() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    pull(&env.node("node-a"), &id, &bytes).await;
    let node = env.node("node-b");
    let mut writer = node.pull(&id).open().await.expect("opened");
    assert!(writer.is_skipped() && !writer.is_locked());
    assert_eq!(
        writer.why_skipped().expect("a reason").to_string(),
        "already referenced by 1 node"
    );
    assert!(matches!(writer.write(b"more"), Err(Error::Skipped)));
    assert_eq!((writer.progress().written, writer.fencing_token()), (0, None));
    writer.commit().await.expect("nothing to do");
    assert!(writer.is_skipped() && writer.committed().is_none());
    writer.close().await.expect("nothing to do");
    assert_eq!(nodes(&node, &id).await, ["node-a", "node-b"]);
    assert_eq!(content(&node, &id), Some(bytes));
}

/// Goal: `Writer::open` opens a writer with the default configuration in one call.
#[tokio::test(flavor = "multi_thread")]
async fn writer_opens_with_one_call() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let open = |node_id| Writer::open(&env.url, node_id, env.directory.path(), &id);
    let mut first = open("node-a").await.expect("opened");
    write(&mut first, &bytes).await;
    assert!(open("node-b").await.expect("opened").is_skipped());
    assert_eq!(nodes(&env.node("any"), &id).await, ["node-a", "node-b"]);
    let error = open("").await.expect_err("an empty node id").to_string();
    assert_eq!(error, "node_id: expected 1 to 256 bytes, got 0 bytes");
}

/// Goal: content with a wrong digest or size never becomes visible. After a commit that failed because content is
/// missing, the rest can still be written.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_content_is_rejected() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let node = env.node("node-a");
    let mut writer = node.pull(&id).open().await.expect("opened");
    writer.write(b"something else").expect("written");
    let error = writer.commit().await.expect_err("a wrong digest");
    assert!(
        matches!(error, Error::Digest { .. }) && error.to_string().contains(&id),
        "{error}"
    );
    assert_eq!(content(&node, &id), None);
    writer.close().await.expect("closed");

    let size = bytes.len() as u64;
    let mut writer = node.pull(&id).size(size).open().await.expect("opened");
    let (first, rest) = bytes.split_at(bytes.len() - 1);
    writer.write(first).expect("written");
    let error = writer.commit().await.expect_err("too short");
    assert_eq!(
        error.to_string(),
        format!("size mismatch: expected {size} bytes, got {}", size - 1)
    );
    assert!(matches!(writer.write(b"xy"), Err(Error::Size { actual, .. }) if actual == size + 1));
    assert!(nodes(&node, &id).await.is_empty() && content(&node, &id).is_none());
    write(&mut writer, rest).await;
    assert_eq!(content(&node, &id), Some(bytes));
}

/// Goal: a writer that is closed or dropped without a commit removes its partial file and reports a failure to the next
/// holder.
#[tokio::test(flavor = "multi_thread")]
async fn writer_without_commit_leaves_nothing() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let client = env.client().await;
    for dropped in [true, false] {
        let id = if dropped { "dropped" } else { "closed" };
        let mut writer = node.pull(id).open().await.expect("opened");
        writer.write(b"half of it").expect("written");
        let waiting = tokio::spawn({
            let client = client.clone();
            async move { client.lock(key(id)).await.expect("granted") }
        });
        env.wait_for_waiters(&key(id), 1).await;
        assert_eq!(entries(&env.directory.path().join("partial")).len(), 1);
        if dropped {
            drop(writer);
        } else {
            writer.close().await.expect("closed");
        }
        let next = waiting.await.expect("completed after the wait");
        assert_eq!(next.previous_outcome().status, OutcomeStatus::Failure, "{id}");
        assert_eq!(next.previous_outcome().note, "closed without a commit");
        assert_eq!(content(&node, id), None);
        assert!(nodes(&node, id).await.is_empty());
        env.check_no_partial();
    }
}

/// Goal: after a writer has lost its lock, it rejects writes and publishes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn lost_lock_stops_writing() {
    let env = TestEnvironment::new().await;
    let (id, bytes) = layer("one");
    let node = env.node("node-a");
    let mut writer = node.pull(&id).open().await.expect("opened");
    writer.write(&bytes).expect("written");
    let token = writer.fencing_token().expect("a token");
    let client = env.client().await;
    client
        .force_unlock(&key(&id), token, "maintenance", "ops")
        .await
        .expect("forced");
    let reason = writer.lost().await;
    let is_lost = |error: &Error| matches!(error, Error::Lost { reason: Some(actual) } if *actual == reason);
    let error = writer.write(b"more").expect_err("lost");
    assert!(
        is_lost(&error) && error.to_string().contains("revoked by ops: maintenance"),
        "{error}"
    );
    assert!(is_lost(&writer.commit().await.expect_err("lost")));
    assert_eq!(content(&node, &id), None);
    assert!(nodes(&node, &id).await.is_empty());
    // The next holder removes the partial file and is not blocked by it.
    pull(&env.node("node-b"), &id, &bytes).await;
    env.check_no_partial();
    assert!(is_lost(&writer.commit().await.expect_err("still lost")));
    writer.close().await.expect("closed");
    assert_eq!(
        content(&node, &id),
        Some(bytes),
        "the old writer must not remove the content of the next one"
    );
}

/// Goal: a writer that has not noticed the loss of its lock cannot publish content after the next holder has started.
#[tokio::test(flavor = "multi_thread")]
async fn next_holder_prevents_earlier_commit() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let mut writer = node.pull("anything").open().await.expect("opened");
    writer.write(b"stale").expect("written");
    let left = entries(&env.directory.path().join("partial"));
    let [name] = left.as_slice() else {
        panic!("expected one partial file, not {left:?}");
    };
    // The next holder does this first.
    fs::remove_file(env.directory.path().join("partial").join(name)).expect("removed");
    let error = writer.commit().await.expect_err("the partial file was removed");
    assert!(matches!(error, Error::Lost { .. }), "{error}");
    assert_eq!(content(&node, "anything"), None);
    assert!(nodes(&node, "anything").await.is_empty());
}

/// Goal: a new holder removes the partial files of earlier holders of the same resource, but not those of other
/// resources or later holders. An old file with a higher token comes from another store, and is removed.
#[tokio::test(flavor = "multi_thread")]
async fn partial_files_of_dead_holders_are_removed() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let partial = env.directory.path().join("partial");
    let names = ["n-r.1", "n-r.2", "n-r-r.1", "n-other.1", &format!("n-r.{}", u64::MAX)];
    for name in names {
        fs::write(partial.join(name), "left").expect("written");
    }
    let old = fs::File::create(partial.join(format!("n-r.{}", u64::MAX - 1))).expect("created");
    old.set_modified(std::time::UNIX_EPOCH).expect("set");
    let writer = node.pull("r").open().await.expect("opened");
    let own = format!("n-r.{}", writer.fencing_token().expect("a token"));
    let mut left = entries(&partial);
    left.sort();
    let mut expected = vec!["n-r-r.1", "n-other.1", names[4], own.as_str()];
    expected.sort_unstable();
    assert_eq!(left, expected);
}
