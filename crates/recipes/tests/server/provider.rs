//! Tests of the lock provider and the workflow locks on a Ticketlock server.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::server::wait_for_lock;
use test_support::wait::wait_until_async;
use ticketlock_recipes::provider::{
    LockConfig, LockManager, LockProvider, LockProviderFactory, ProviderError, ProviderLockOptions, StoreLockProvider,
    WorkflowLockProvider,
};
use ticketlock_recipes::{BackendType, StoresConfig};

use crate::test_server::{TestServer, start_server_with_telemetry};

async fn provider(server: &TestServer) -> Arc<dyn LockProvider> {
    Arc::new(StoreLockProvider::new(
        server.store("me").await,
        Duration::from_secs(300),
    ))
}

fn options(key: &str, owner: &str) -> ProviderLockOptions {
    ProviderLockOptions {
        lock_key: key.to_owned(),
        owner: owner.to_owned(),
        ttl: Duration::ZERO,
        retry_count: 0,
        retry_delay: Duration::ZERO,
    }
}

/// A call with retries waits in the queue. It gets the lock as soon as that is released, not when the next retry is due.
#[tokio::test(flavor = "multi_thread")]
async fn retries_wait_in_the_queue() {
    let server = TestServer::new().await;
    let (provider, observer) = (provider(&server).await, server.client("observer").await);
    provider.lock(options("k", "a")).await.expect("free");
    let patient = ProviderLockOptions {
        retry_count: 2,
        retry_delay: Duration::from_secs(30),
        ..options("k", "b")
    };
    let waiting = {
        let provider = Arc::clone(&provider);
        tokio::spawn(async move { provider.lock(patient).await })
    };
    wait_for_lock(&observer, "k", |lock| lock.waiters.len() == 1).await;
    let began = Instant::now();
    provider.unlock("k", "a").await.expect("held by this owner");
    waiting.await.expect("no panic").expect("granted");
    assert!(
        began.elapsed() < Duration::from_secs(15),
        "the lock must be granted before the next retry is due"
    );
    let impatient = ProviderLockOptions {
        retry_count: 3,
        retry_delay: Duration::from_millis(20),
        ..options("k", "c")
    };
    let (began, refused) = (Instant::now(), provider.lock(impatient).await);
    assert_matches!(&refused, Err(ProviderError::LockByOther { owner, .. }) if owner == "b");
    assert!(
        began.elapsed() >= Duration::from_millis(60),
        "it must wait for the time of all retries"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_lock_is_not_held() {
    let server = TestServer::new().await;
    let (provider, observer) = (provider(&server).await, server.client("observer").await);
    let short = ProviderLockOptions {
        // The call fails if the lease ends before the response has arrived.
        ttl: Duration::from_secs(3),
        ..options("k", "a")
    };
    provider.lock(short).await.expect("free");
    wait_for_lock(&observer, "k", |lock| lock.holders.is_empty()).await;
    assert!(!provider.is_locked("k").await.expect("a response").0);
    let refused = provider.refresh_lock("k", "a", Duration::from_secs(5)).await;
    assert_matches!(refused, Err(ProviderError::NotFound { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_provider_refuses_all_calls() {
    let (telemetry, service, address) = start_server_with_telemetry().await;
    let factory = LockProviderFactory::default();
    let stores = StoresConfig {
        endpoints: vec![format!("http://{address}")],
        ..StoresConfig::default()
    };
    let config = LockConfig {
        provider: BackendType::Remote,
        stores,
        ..LockConfig::default()
    };
    let provider = factory.create_lock_provider(&config).await.expect("a provider");
    provider.lock(options("k", "a")).await.expect("free");
    let has_no_connections = || {
        let page = telemetry.render(&service);
        page.lines().any(|line| line == "ticketlock_connections 0")
    };
    assert!(!has_no_connections(), "the provider must have a connection");
    provider.close().await.expect("closed");
    wait_until_async("the connection is closed", async || has_no_connections()).await;
    let refused = [
        provider.lock(options("k", "a")).await,
        provider.unlock("k", "a").await,
        provider.refresh_lock("k", "a", Duration::from_secs(1)).await,
        provider.is_locked("k").await.map(drop),
    ];
    for refused in refused {
        let error = refused.expect_err("closed");
        assert!(error.to_string().starts_with("CLOSED"), "{error}");
    }
}

/// A second caller for the same execution gets an error immediately. Templates have separate keys, and a second caller waits.
#[tokio::test(flavor = "multi_thread")]
async fn an_execution_runs_once_and_a_template_has_one_writer() {
    let server = TestServer::new().await;
    let workflows = WorkflowLockProvider::new(provider(&server).await);
    let observer = server.client("observer").await;
    let execution = workflows.lock_workflow_execution("7").await.expect("free");
    assert_eq!(execution.lock_key(), "workflow_execution:7");
    assert_eq!((execution.execution_id(), execution.template_id()), ("7", ""));
    let (host, random) = execution.owner().rsplit_once('-').expect("host-random");
    assert!(!host.is_empty() && random.len() == 8 && random.chars().all(|it| it.is_ascii_hexdigit()));
    let left = observer.get(execution.lock_key()).await.expect("a response").holders[0].lease_left;
    assert!(
        left <= Duration::from_secs(300) && left > Duration::from_secs(290),
        "{left:?}"
    );
    let second = workflows
        .lock_workflow_execution("7")
        .await
        .expect_err("already running");
    assert!(second.to_string().contains("already running"), "{second}");

    let template = workflows
        .lock_workflow_template("7")
        .await
        .expect("free, because the key is different");
    assert_eq!(template.lock_key(), "workflow_template:7");
    assert_eq!((template.execution_id(), template.template_id()), ("", "7"));
    let left = observer.get(template.lock_key()).await.expect("a response").holders[0].lease_left;
    assert!(
        left <= Duration::from_secs(600) && left > Duration::from_secs(590),
        "{left:?}"
    );
    template.refresh(Duration::from_secs(3000)).await.expect("held");
    let left = observer.get(template.lock_key()).await.expect("a response").holders[0].lease_left;
    assert!(left > Duration::from_secs(2900), "{left:?}");
    let next = workflows.lock_workflow_template("7");
    let free = async {
        wait_for_lock(&observer, "workflow_template:7", |lock| lock.waiters.len() == 1).await;
        template.unlock().await.expect("held");
    };
    let (next, ()) = tokio::join!(next, free);
    next.expect("granted after the unlock").unlock().await.expect("held");
    execution.unlock().await.expect("held");
    drop(workflows.lock_workflow_execution("7").await.expect("free again"));
    workflows.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_creates_and_closes_the_provider() {
    let config = LockConfig {
        provider: BackendType::Memory,
        ..LockConfig::default()
    };
    let manager = LockManager::new(&LockProviderFactory::default(), config)
        .await
        .expect("created");
    let locked = manager.workflow_lock_provider().lock_workflow_execution("1").await;
    locked.expect("free").unlock().await.expect("held");
    manager.close().await.expect("closed");
    let refused = manager.workflow_lock_provider().lock_workflow_execution("1").await;
    assert_matches!(refused, Err(ProviderError::Closed));
}
