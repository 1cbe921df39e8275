//! Tests of downloads while the lock server is restarted.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ticketlock::ServerConfig;
use ticketlock::grpc::Server;
use ticketlock::service::{Clock, IdSource};
use ticketlock::store::file;
use ticketlock_content::{ClientConfig, Node, cluster_lock};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::environment::content;

/// Starts a server with a file store. Returns its address, and a future that stops it.
async fn start(store: &Path, address: SocketAddr) -> (SocketAddr, impl Future<Output = ()>) {
    let listener = TcpListener::bind(address).await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let (config, ids) = (ServerConfig::default(), IdSource::system());
    let store = file::open(store, config.shards, Clock::new(), &ids)
        .await
        .expect("opened");
    let server = Server::start(Arc::new(store), config, ids).await.expect("it starts");
    let (stop, stopped) = oneshot::channel::<()>();
    let running = tokio::spawn(async move { server.run(listener, None, async { stopped.await.unwrap_or(()) }).await });
    (address, async move {
        drop(stop);
        running.await.expect("no panic").expect("it stops");
    })
}

/// Goal: a download continues while the server is away, and is published when the server has confirmed the lock again.
#[tokio::test(flavor = "multi_thread")]
async fn a_download_survives_a_restart() {
    let [store, shared] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let (address, stop) = start(store.path(), ([127, 0, 0, 1], 0).into()).await;
    let config = ClientConfig::new(format!("http://{address}"), "node-a");
    let node = Node::builder(config.clone(), shared.path()).open().expect("opened");
    let mut writer = node.pull("r").open().await.expect("opened");
    let witness = cluster_lock(config, "witness").await.expect("free");
    stop.await;
    while witness.is_held() {
        tokio::task::yield_now().await;
    }
    writer.write(b"content").expect("the lease has not ended");
    let early = tokio::time::timeout(Duration::from_millis(300), writer.commit()).await;
    assert!(early.is_err() && content(&node, "r").is_none(), "{early:?}");
    let (_, stop) = start(store.path(), address).await;
    writer.commit().await.expect("the lock was kept");
    assert_eq!(content(&node, "r"), Some(b"content".to_vec()));
    stop.await;
}
