//! `ticketlock-recipes`: the components, with a server as their store.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::Client;
use ticketlock_recipes::leased::{AutoRenewalListener, Election, LockClient, LockState};
use ticketlock_recipes::locker::{LockOptions, LockerConfig, LockerError};
use ticketlock_recipes::provider::{LockConfig, LockProviderFactory, ProviderError, WorkflowLockProvider};
use ticketlock_recipes::{BackendType, LockStore, ServerStore, Stores, format};
use tokio::sync::mpsc;

use crate::setup::{Result, check};

const SECOND: Duration = Duration::from_secs(1);

struct Listener(mpsc::UnboundedSender<&'static str>);

impl AutoRenewalListener for Listener {
    fn on_acquired(&self) {
        let _ = self.0.send("acquired");
    }

    fn on_lost(&self) {
        let _ = self.0.send("lost");
    }
}

pub async fn run(endpoint: &str) -> Result {
    let client = Client::connect(endpoint).await?;
    locker(&client, endpoint).await?;
    provider(&client, endpoint).await?;
    lock_objects(&client).await
}

async fn locker(client: &Client, endpoint: &str) -> Result {
    // A configuration file of this release.
    let text = format!(
        r#"{{"backend": "remote", "endpoints": ["{endpoint}"], "prefix": "dlock:", "default_ttl": "10s", "retry_interval": "100ms", "namespace": "app", "owner": "me"}}"#
    );
    let config: LockerConfig = format::from_json(&text)?;
    let locker = config.build(&Stores::default()).await?;
    locker
        .lock("a", LockOptions::default().with_ttl(20 * SECOND).with_deadline(SECOND))
        .await?;
    check(
        "locker",
        locker.fencing_token("a").is_some() && !locker.try_lock("a", LockOptions::default()).await?,
    );
    check(
        "locker: the key in the store",
        client.get("dlock:a").await?.holders.len() == 1,
    );
    let late = locker
        .lock(
            "a",
            LockOptions::default().with_deadline(SECOND / 100).without_renewal(),
        )
        .await;
    check(
        "locker: deadline",
        matches!(late, Err(LockerError::DeadlineExceeded { .. })),
    );
    locker.unlock("a").await?;
    check(
        "locker: unlock again",
        matches!(locker.unlock("a").await, Err(LockerError::NotHeld { .. })),
    );
    drop(locker.guard("a", LockOptions::default()).await?);
    locker.flush().await;
    Ok(())
}

async fn provider(client: &Client, endpoint: &str) -> Result {
    let text = format!(
        r#"{{"provider": "remote", "endpoints": ["{endpoint}"], "default_ttl": "5m", "default_retry_count": 0, "default_retry_delay": "1s"}}"#
    );
    let config: LockConfig = format::from_json(&text)?;
    check("provider: type", config.provider == BackendType::Remote);
    let provider = LockProviderFactory::new(Stores::default())
        .create_lock_provider(&config)
        .await?;
    provider.lock(config.options("flow", "me")).await?;
    check("provider", provider.is_locked("flow").await? == (true, "me".to_owned()));
    check(
        "provider: the key in the store",
        client.get("flow").await?.holders.len() == 1,
    );
    check(
        "provider: another owner",
        matches!(
            provider.lock(config.options("flow", "you")).await,
            Err(ProviderError::LockByOther { .. })
        ),
    );
    provider.refresh_lock("flow", "me", 60 * SECOND).await?;
    provider.unlock("flow", "me").await?;
    check(
        "provider: unlock again",
        matches!(provider.unlock("flow", "me").await, Err(ProviderError::NotFound { .. })),
    );
    let workflows = WorkflowLockProvider::new(provider);
    let execution = workflows.lock_workflow_execution("7").await?;
    check(
        "workflow",
        execution.lock_key() == "workflow_execution:7" && execution.execution_id() == "7",
    );
    check(
        "workflow: twice",
        matches!(
            workflows.lock_workflow_execution("7").await,
            Err(ProviderError::AlreadyRunning { .. })
        ),
    );
    execution.unlock().await?;
    let template = workflows.lock_workflow_template("8").await?;
    check("template", template.lock_key() == "workflow_template:8");
    template.unlock().await?;
    workflows.close().await?;
    Ok(())
}

async fn lock_objects(client: &Client) -> Result {
    let store: Arc<dyn LockStore> = Arc::new(ServerStore::new(client.clone(), "app:"));
    let locks = LockClient::new(Arc::clone(&store), "group");
    let lock = locks.create_lock("object")?;
    check(
        "lock object",
        lock.state() == LockState::NotLocked && lock.try_lock(30 * SECOND, SECOND).await?,
    );
    check(
        "lock object: held",
        lock.is_held_by_current_client() && lock.lease_rest() <= 30 * SECOND && lock.fencing_token().is_some(),
    );
    check(
        "lock object: the key in the store",
        client.get("app:group/object").await?.holders.len() == 1,
    );
    lock.update_lease(60 * SECOND).await?;
    lock.unlock().await?;
    let (sender, mut events) = mpsc::unbounded_channel();
    let renewed = locks.create_auto_renewal_lock("renewed", 10 * SECOND, Arc::new(Listener(sender)))?;
    check(
        "renewed lock",
        events.recv().await == Some("acquired") && renewed.is_held_by_current_client(),
    );
    locks.stop(3 * SECOND).await?;
    check("renewed lock: closed", events.recv().await == Some("lost"));

    let election = Election::new(store, "leader").ttl(10 * SECOND);
    let mut observer = election.observe().await;
    check("election: nobody", observer.next().await?.is_none());
    let leadership = election.campaign("ann").await?;
    let leader = observer.next().await?.ok_or("no leader")?;
    check(
        "election",
        leadership.is_leader() && leader.name == "ann" && leader.fencing_token == leadership.fencing_token(),
    );
    leadership.resign().await?;
    check("election: resigned", election.leader().await?.is_none());
    Ok(())
}
