//! An application outside of the workspace that only uses the documented API. Its argument is the endpoint of a server. It
//! prints the name of each part that succeeded.

use std::error::Error;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::{Client, LockState as GuardState, Outcome, OutcomeStatus, Unlocked};
use ticketlock_recipes::leased::{LockClient, LockState};
use ticketlock_recipes::locker::{LockOptions, LockerConfig};
use ticketlock_recipes::provider::{LockConfig, LockProviderFactory};
use ticketlock_recipes::{BackendType, LockStore, ServerStore, Stores};

mod table;

use table::Table;

type BoxError = Box<dyn Error>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let endpoint = std::env::args().nth(1).ok_or("usage: outside http://HOST:PORT")?;
    let client = Client::connect(&endpoint).await?;
    guards(&client).await?;
    let store: Arc<dyn LockStore> = Arc::new(ServerStore::new(client.clone(), "outside:"));
    locker(Arc::clone(&store)).await?;
    lock_objects(store).await?;
    own_store().await?;
    client.close(Duration::from_secs(3)).await?;
    print_line("closed")
}

fn print_line(text: &str) -> Result<(), BoxError> {
    writeln!(std::io::stdout(), "{text}").map_err(BoxError::from)
}

/// Fails with this description unless the condition is true.
fn check(condition: bool, expected: &str) -> Result<(), BoxError> {
    if condition {
        Ok(())
    } else {
        Err(format!("expected that {expected}").into())
    }
}

/// Uses guards, and checks that the next holder receives the outcome of the previous one.
async fn guards(client: &Client) -> Result<(), BoxError> {
    let guard = client.lock("outside/job").ttl(Duration::from_secs(10)).await?;
    check(
        guard.is_held() && guard.state() == GuardState::Locked,
        "a new guard is held",
    )?;
    let refused = client
        .try_lock("outside/job")
        .await
        .err()
        .ok_or("a second client acquired the same lock")?;
    check(refused.reason() == "WOULD_WAIT", "a refused try-lock has a reason")?;
    let (token, lost) = (guard.fencing_token(), guard.lost());
    let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
    let request = client
        .lock("outside/job")
        .on_queued(move |_| queued.send(()).unwrap_or_default());
    let waiting = tokio::spawn(request.into_future());
    is_queued.recv().await.ok_or("the second request was not queued")?;
    let outcome = Outcome {
        note: "half".to_owned(),
        ..Outcome::success()
    };
    check(
        guard.unlock(outcome).await? == Unlocked::Unlocked,
        "the lock was held until its unlock",
    )?;
    let next = waiting.await??;
    drop(lost);
    let before = next.previous_outcome();
    check(
        before.status == OutcomeStatus::Success && before.note == "half",
        "the next holder receives the outcome",
    )?;
    check(next.fencing_token() > token, "tokens increase")?;
    drop(next);
    client.flush().await;
    check(
        client.get("outside/job").await?.holders.is_empty(),
        "dropping a guard releases its lock",
    )?;
    print_line("guards")
}

/// Locks and unlocks by key, without a guard.
async fn locker(store: Arc<dyn LockStore>) -> Result<(), BoxError> {
    let locker = LockerConfig::default().build_on(store)?;
    locker.lock("r", LockOptions::default()).await?;
    check(locker.fencing_token("r").is_some(), "a lock has a token")?;
    check(
        !locker.try_lock("r", LockOptions::default()).await?,
        "the held lock cannot be acquired again",
    )?;
    locker.unlock("r").await?;
    check(locker.unlock("r").await.is_err(), "a second unlock fails")?;
    print_line("locker")
}

/// Uses a lock object, which has a state and a lease.
async fn lock_objects(store: Arc<dyn LockStore>) -> Result<(), BoxError> {
    let locks = LockClient::new(store, "outside");
    let lock = locks.create_lock("object")?;
    let (lease, wait) = (Duration::from_millis(30_000), Duration::from_millis(5_000));
    check(
        lock.state() == LockState::NotLocked,
        "a new lock object does not hold its lock",
    )?;
    check(lock.try_lock(lease, wait).await?, "the lock can be acquired")?;
    check(
        lock.state() == LockState::Locked && lock.lease_rest() <= lease,
        "the lock is held",
    )?;
    lock.update_lease(lease * 2).await?;
    check(lock.lease_rest() > lease, "the lease was extended")?;
    lock.unlock().await?;
    check(lock.state() == LockState::NotLocked, "the lock was released")?;
    locks.remove_lock("object").await;
    check(lock.state() == LockState::Closed, "a removed lock is closed")?;
    print_line("lock objects")
}

/// Implements and registers a store, and selects it in the configuration.
async fn own_store() -> Result<(), BoxError> {
    let factory = LockProviderFactory::new(Stores::default().with("table", Arc::new(Table::default())));
    let config = LockConfig {
        provider: BackendType::from("table"),
        ..LockConfig::default()
    };
    let provider = factory.create_lock_provider(&config).await?;
    provider.lock(config.options("flow", "me")).await?;
    check(
        provider.is_locked("flow").await? == (true, "me".to_owned()),
        "the lock is held",
    )?;
    provider.unlock("flow", "me").await?;
    provider.close().await?;
    print_line("its own store")
}
