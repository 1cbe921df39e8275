//! Tests of downloads while the lock server is restarted.

use std::time::Duration;

use test_support::server::start_file_server;
use test_support::wait::wait_until_async;
use ticketlock_content::{ClientConfig, Node, cluster_lock};

use crate::environment::content;

/// Goal: a download continues while the server is away, and is published when the server has confirmed the lock again.
#[tokio::test(flavor = "multi_thread")]
async fn a_download_survives_a_restart() {
    let [store, shared] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let server = start_file_server(store.path(), None).await;
    let address = server.address;
    let mut config = ClientConfig::new(format!("http://{address}"), "node-a");
    config.ttl = Some(Duration::from_secs(600));
    let node = Node::builder(config.clone(), shared.path()).open().expect("opened");
    let mut writer = node.pull("r").open().await.expect("opened");
    let witness = cluster_lock(config, "witness").await.expect("free");
    server.stop().ended().await;
    wait_until_async("the client has noticed the stop", async || !witness.is_held()).await;
    writer.write(b"content").expect("the lease has not ended");
    let early = tokio::time::timeout(Duration::from_millis(300), writer.commit()).await;
    assert!(early.is_err() && content(&node, "r").is_none(), "{early:?}");
    let server = start_file_server(store.path(), Some(address)).await;
    writer.commit().await.expect("the lock was kept");
    assert_eq!(content(&node, "r"), Some(b"content".to_vec()));
    server.stop().ended().await;
}
