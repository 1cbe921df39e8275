//! References of several users on one node, and the operations for administrators.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::process::Command;

use rustix::fs::{FlockOperation, flock};
use ticketlock_content::refcount::{REFERENCES_MAX, RefCountStorage as _, ReferenceCount};
use ticketlock_content::{ClientConfig, Error, FileStorage, Skipped};

use crate::environment::{TestEnvironment, content, entries, key, layer, nodes, pull};

/// Goal: if two images on one node share a layer, it remains until both have released it.
#[tokio::test(flavor = "multi_thread")]
async fn images_on_one_node_have_separate_references() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let [first, second] = ["app:1", "app:2"].map(|image| node.on_behalf_of(image).expect("a valid name"));
    pull(&first, "r", b"content").await;
    assert!(second.pull("r").open().await.expect("opened").is_skipped());
    assert_eq!(nodes(&node, "r").await, ["node-a#app:1", "node-a#app:2"]);
    let error = first.delete("r").await.expect_err("in use");
    assert!(error.to_string().contains("node-a#app:2"), "{error}");
    assert_eq!(first.release("r").await.expect("released").count(), 1);
    assert!(content(&node, "r").is_some());
    second.delete("r").await.expect("no other references");
    assert_eq!(content(&node, "r"), None);
    for user in ["", &"x".repeat(250)] {
        let error = node.on_behalf_of(user).expect_err("an invalid length").to_string();
        assert_eq!(
            error,
            format!("user: expected 1 to 249 bytes, got {} bytes", user.len())
        );
    }
}

/// Goal: a node detects that another running process uses its id. Several nodes in one process may have the same id.
#[tokio::test(flavor = "multi_thread")]
async fn id_of_another_process_is_detected() {
    let env = TestEnvironment::new().await;
    assert!(!env.node("node-a").is_id_shared());
    assert!(!env.node("node-a").is_id_shared());
    // Another process locks the file in the same way.
    let id_file = File::create(env.directory.path().join("nodes/n-node-b")).expect("created");
    flock(&id_file, FlockOperation::LockExclusive).expect("locked");
    assert!(env.node("node-b").is_id_shared());
    let printed = Command::new("uname").arg("-n").output().expect("it runs");
    let host_name = String::from_utf8_lossy(&printed.stdout);
    assert_eq!(ClientConfig::for_this_host(&env.url).node_id, host_name.trim_end());
}

/// Goal: administrators can find the references of a node that no longer exists, and remove them.
#[tokio::test(flavor = "multi_thread")]
async fn references_of_vanished_nodes_can_be_removed() {
    let env = TestEnvironment::new().await;
    let (vanished, other) = (env.node("node-a"), env.node("node-ab"));
    pull(&vanished, "first", b"content").await;
    pull(
        &vanished.on_behalf_of("image").expect("a valid name"),
        "second",
        b"content",
    )
    .await;
    for id in ["first", "second"] {
        assert!(other.pull(id).open().await.expect("opened").is_skipped());
    }
    pull(&other, "third", b"content").await;
    let resources = other.resources().await.expect("listed");
    let listed: Vec<(&str, usize)> = resources
        .iter()
        .map(|(id, nodes)| (id.as_str(), nodes.count()))
        .collect();
    assert_eq!(listed, [("first", 2), ("second", 2), ("third", 1)]);
    assert_eq!(other.remove_node("node-a").await.expect("removed"), ["first", "second"]);
    for id in ["first", "second", "third"] {
        assert_eq!(nodes(&other, id).await, ["node-ab"]);
    }
}

/// Goal: existing content can be used even if its maximum number of references belongs to vanished nodes.
#[tokio::test(flavor = "multi_thread")]
async fn content_with_the_maximum_number_of_references_can_be_used() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    pull(&node, "r", b"content").await;
    let storage = FileStorage::open(env.directory.path().join("counts")).expect("opened");
    let own = storage.get_ref_count("r").expect("read");
    let vanished: ReferenceCount = (0..REFERENCES_MAX).map(|number| format!("vanished-{number}")).collect();
    storage.set_ref_count("r", &own, &vanished).expect("set");
    let why = node.pull("r").open().await.expect("opened").why_skipped();
    assert!(matches!(why, Some(Skipped::Uncounted(_))), "{why:?}");
}

/// Goal: a cleanup deletes what nobody uses: content without references and partial files of writers that have ended.
#[tokio::test(flavor = "multi_thread")]
async fn cleanup_deletes_only_what_nobody_uses() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let (layer_id, bytes) = layer("one");
    for id in ["used", &layer_id, "locked"] {
        pull(&node, id, &bytes).await;
    }
    for id in [&layer_id, "locked"] {
        node.release(id).await.expect("released");
    }
    let lock = env.client().await.lock(key("locked")).await.expect("free");
    let writer = node.pull("being/written").open().await.expect("opened");
    let partial = env.directory.path().join("partial");
    for abandoned in ["n-used.0", "n-abandoned.0"] {
        fs::write(partial.join(abandoned), "half").expect("written");
    }
    assert_eq!(node.clean_up().await.expect("cleaned up"), [layer_id.as_str()]);
    assert_eq!(content(&node, &layer_id), None);
    assert!(content(&node, "used").is_some() && content(&node, "locked").is_some());
    let expected = format!("n-being%2fwritten.{}", writer.fencing_token().expect("locked"));
    assert_eq!(entries(&partial), [expected]);
    drop(lock);
}

/// Goal: a damaged count is reported, but does not prevent the maintenance of other resources.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_count_does_not_stop_maintenance() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    for id in ["a", "b", "c"] {
        pull(&node, id, b"content").await;
    }
    fs::write(env.directory.path().join("counts/n-b"), "damaged").expect("written");
    let removing = node.remove_node("node-a").await.map(drop);
    for result in [removing, node.clean_up().await.map(drop)] {
        let error = result.expect_err("damaged").to_string();
        assert!(error.contains("counts/n-b: expected two lines"), "{error}");
    }
    assert_eq!(entries(&env.directory.path().join("blobs")), ["n-b"]);
}

/// Goal: damaged content is detected.
#[tokio::test(flavor = "multi_thread")]
async fn stored_content_can_be_verified() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let (id, bytes) = layer("one");
    pull(&node, &id, &bytes).await;
    assert_eq!(node.verify(&id).await.expect("intact").to_string(), id);
    fs::write(node.path(&id), "damaged").expect("written");
    let error = node.verify(&id).await.expect_err("damaged");
    assert!(matches!(error, Error::Digest { .. }), "{error}");
    assert!(matches!(node.verify("missing").await, Err(Error::Io { .. })));
}

/// Goal: an open file keeps its content if the resource is deleted. A writer can be used where `std::io::Write` is
/// required.
#[tokio::test(flavor = "multi_thread")]
async fn open_files_keep_their_content() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let mut writer = node.pull("r").open().await.expect("opened");
    write!(writer, "content {}", 1).expect("written");
    writer.commit().await.expect("committed");
    let error = std::io::Write::write(&mut writer, b"late").expect_err("committed");
    assert!(error.to_string().contains("already committed"), "{error}");
    let mut file = node.read("r").await.expect("opened");
    node.delete("r").await.expect("deleted");
    let mut text = String::new();
    file.read_to_string(&mut text).expect("read");
    assert_eq!(text, "content 1");
}

/// Goal: a partial file with the token of the new holder does not prevent a pull. Such a file can exist if the directory
/// was restored from a copy, or was used with another lock server.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_tokens_do_not_prevent_a_pull() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let last = env.client().await.lock(key("r")).await.expect("free").fencing_token();
    for token in last..last + 100 {
        let left = env.directory.path().join(format!("partial/n-r.{token}"));
        fs::write(left, "half").expect("written");
    }
    pull(&node, "r", b"content").await;
    assert!(
        entries(&env.directory.path().join("partial")).len() < 100,
        "the token must be one of these"
    );
}

/// Goal: after the counts were restored from an older copy, nodes get their references back with a pull, which only
/// downloads missing content.
#[tokio::test(flavor = "multi_thread")]
async fn references_return_after_older_counts_were_restored() {
    let env = TestEnvironment::new().await;
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    let [(released, old), (kept, new), (lost, newest)] = ["released", "kept", "lost"].map(layer);
    let [counts, copy] = ["counts", "copy"].map(|name| env.directory.path().join(name));
    pull(&a, &released, &old).await;
    let copied = Command::new("cp").arg("-pR").args([&counts, &copy]).status();
    assert!(copied.expect("it runs").success());
    a.release(&released).await.expect("released");
    pull(&b, &kept, &new).await;
    pull(&b, &lost, &newest).await;
    fs::remove_dir_all(&counts).expect("removed");
    fs::rename(&copy, &counts).expect("restored");
    fs::remove_file(b.path(&lost)).expect("removed");

    assert!(b.pull(&kept).open().await.expect("opened").is_skipped());
    pull(&b, &lost, &newest).await;
    assert_eq!(b.clean_up().await.expect("cleaned up"), [""; 0]);
    assert_eq!(nodes(&b, &released).await, ["node-a"], "as in the copy");
    a.release(&released).await.expect("released again");
    assert_eq!(b.clean_up().await.expect("cleaned up"), [released]);
}
