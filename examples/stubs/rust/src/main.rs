//! Runs code under a lock, without failover. docs/guides/stubs.md describes its limits.

use tonic::transport::Channel;
use v1::lock_response::Event;
use v1::lock_service_client::LockServiceClient;

pub mod v1 {
    tonic::include_proto!("ticketlock.v1");
}

type Locks = LockServiceClient<Channel>;
type Error = Box<dyn std::error::Error + Send + Sync>;

async fn with_lock<T>(mut locks: Locks, key: &str, work: impl AsyncFnOnce(u64) -> T) -> Result<T, Error> {
    let request = v1::LockRequest {
        key: key.into(),
        owner: "worker".into(),
        ..Default::default()
    };
    let mut events = locks.lock(request).await?.into_inner();
    let fencing_token = loop {
        let response = events.message().await?.ok_or("the lock was not acquired")?;
        if let Some(Event::Granted(grant)) = response.event {
            break grant.fencing_token;
        }
    };
    let keep_reading = async { while let Ok(Some(_)) = events.message().await {} };
    let output = tokio::select! {
        biased;
        () = keep_reading => None,
        output = work(fencing_token) => Some(output),
    };

    let request = v1::UnlockRequest {
        key: key.into(),
        fencing_token,
        ..Default::default()
    };
    match (output, locks.unlock(request).await?.into_inner().result()) {
        (Some(output), v1::UnlockResult::Released) => Ok(output),
        _ => Err("the lock was lost".into()),
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let locks = Locks::connect("http://127.0.0.1:8476").await?;
    with_lock(locks, "jobs/daily", async |token| {
        println!("working with token {token}")
    })
    .await
}
