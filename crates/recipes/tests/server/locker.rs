//! Tests of the `Locker` on a Ticketlock server.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::Client;
use ticketlock_client::platform::{BootClock, Clock, Random};
use ticketlock_recipes::ServerStore;
use ticketlock_recipes::locker::{LockOptions, LockerConfig, LockerError};

use test_support::server::wait_for_lock;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::Endpoint;

use crate::test_server::TestServer;

#[tokio::test(flavor = "multi_thread")]
async fn a_call_overrides_the_configured_lease_and_every_key_has_the_prefix() {
    let server = TestServer::new().await;
    let store = Arc::new(ServerStore::new(server.client("me").await, "dlock:"));
    let locker = LockerConfig::default().build_on(store).expect("a locker");
    let observer = server.client("observer").await;
    for (options, longest) in [
        (LockOptions::default(), 10),
        (LockOptions::default().with_ttl(Duration::from_secs(60)), 60),
    ] {
        locker.lock("r", options).await.expect("free");
        let lock = observer.get("dlock:r").await.expect("a response");
        let left = lock.holders[0].lease_left;
        let longest = Duration::from_secs(longest);
        assert!(left <= longest && left > longest / 2, "{left:?} of {longest:?}");
        assert!(observer.get("r").await.expect("a response").holders.is_empty());
        locker.unlock("r").await.expect("held");
    }
}

/// The locker uses an existing client, which still works after the locker is dropped.
#[tokio::test(flavor = "multi_thread")]
async fn an_existing_client_is_used_and_not_closed() {
    let server = TestServer::new().await;
    let client = server.client("me").await;
    let store = Arc::new(ServerStore::new(client.clone(), "dlock:"));
    let locker = LockerConfig::default().build_on(store).expect("a locker");
    locker.lock("r", LockOptions::default()).await.expect("free");
    let lock = client.get("dlock:r").await.expect("a response");
    assert_eq!(lock.holders[0].owner, "me");
    drop(locker);
    wait_for_lock(&client, "dlock:r", |lock| lock.holders.is_empty()).await;
    drop(client.lock("other").await.expect("the client still works"));
}

/// Returns constant bytes, so that the test knows the id of each request.
struct ConstantBytes;

impl Random for ConstantBytes {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(7);
    }
}

/// Leaves the random bytes of a request ID unchanged.
struct NoWallTime;

impl Clock for NoWallTime {
    fn now(&self) -> Duration {
        BootClock.now()
    }

    fn wall_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// If another client cancels a waiting request, the caller gets the error `Canceled`, not `DeadlineExceeded`.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_wait_is_reported_as_cancelled() {
    let server = &TestServer::new().await;
    let endpoint = server.endpoint().to_owned();
    let observer = server.client("observer").await;
    let holding = observer.lock("dlock:r").await.expect("free");
    let client = Client::builder()
        .endpoint(&endpoint)
        .owner("me")
        .clock(Arc::new(NoWallTime))
        .random(Arc::new(ConstantBytes));
    let client = client.connect().await.expect("connected");
    let store = Arc::new(ServerStore::new(client, "dlock:"));
    let locker = LockerConfig::default().build_on(store).expect("a locker");
    let waiting = tokio::spawn(async move {
        let options = LockOptions::default().with_deadline(Duration::from_secs(60));
        locker.lock("r", options).await
    });
    wait_for_lock(&observer, "dlock:r", |lock| lock.waiters.len() == 1).await;
    let channel = Endpoint::from_shared(endpoint).expect("an endpoint").connect().await;
    let mut stub = LockServiceClient::new(channel.expect("connected"));
    let cancelled = stub.unlock(v1::UnlockRequest {
        key: "dlock:r".to_owned(),
        owner: "me".to_owned(),
        request_id: vec![7; 16],
        ..v1::UnlockRequest::default()
    });
    cancelled.await.expect("a response");
    let ended = waiting.await.expect("no panic");
    assert_matches!(&ended, Err(LockerError::Canceled { key }) if key == "r");
    drop(holding);
}
