//! Goal: the command of this version can act as an operator on a server that an application has built with the crates of a release.

use std::sync::Arc;

use test_support::programs::isolated;
use ticketlock::config::{AdminAccess, ServerConfig};
use ticketlock::grpc::Server;
use ticketlock::service::{IdSource, unix_seconds};
use ticketlock::store::MemoryStore;
use ticketlock_client::Client;
use ticketlock_released::setup::{Result, ticketlock};
use tokio::net::TcpListener;

#[tokio::test(flavor = "multi_thread")]
async fn force_unlock_works_with_an_access_token() -> Result {
    let config = ServerConfig {
        admin: AdminAccess::AllClients,
        ..ServerConfig::default()
    };
    let ids = IdSource::system();
    let store = MemoryStore::new(ids.draw_id(), config.shards, unix_seconds());
    let server = Server::start(Arc::new(store), config, ids).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    tokio::spawn(server.run(listener, None, std::future::pending()));
    let client = Client::connect(&endpoint).await?;
    let guard = client.lock("k").await?;

    let output = isolated(ticketlock())
        .args(["force-unlock", "k", "--reason=stuck", "--yes"])
        .arg(format!("--token={}", guard.fencing_token()))
        .env("TICKETLOCK_ENDPOINT", &endpoint)
        .env("TICKETLOCK_TOKEN", "the-token-of-an-operator")
        .output()?;

    assert!(output.status.success(), "{output:?}");
    assert!(client.list("").await?.is_empty());
    Ok(())
}
