//! Test cases for the guarantees of all stores.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use test_support::blocked_runtime::{runtime_with, while_blocked};
use test_support::built::example_path;
use test_support::store_fixture::StoreFixture;
use test_support::wait::wait_until_async;
use ticketlock_recipes::leased::Election;
use ticketlock_recipes::locker::{LockOptions, LockerError};
use ticketlock_recipes::provider::{LockProvider as _, ProviderError, ProviderLockOptions, StoreLockProvider};
use ticketlock_recipes::{Mode, StoreError};

/// A lease that does not expire during a test.
const LONG: Duration = Duration::from_secs(600);

fn options() -> LockOptions {
    LockOptions::default()
}

/// The lock is released when its lease has ended, not earlier.
pub async fn a_lock_expires_with_its_lease(fixture: Arc<StoreFixture>) {
    let (first, second) = (fixture.locker("first").await, fixture.locker("second").await);
    let ttl = fixture.shortest_ttl();
    let began = Instant::now();
    first
        .lock("expiring", options().with_ttl(ttl).without_renewal())
        .await
        .expect("free");
    second
        .lock("expiring", options().with_deadline(Duration::from_secs(20)))
        .await
        .expect("it expires");
    let waited = began.elapsed();
    // The upper bound is below the default lease of 10 s.
    assert!(
        waited >= ttl - ttl / 50 && waited < ttl + Duration::from_secs(7),
        "{waited:?} of {ttl:?}"
    );
    second.unlock("expiring").await.expect("held");
}

pub async fn a_late_unlock_releases_nobody_elses_lock(fixture: Arc<StoreFixture>) {
    let (first, second) = (fixture.locker("first").await, fixture.locker("second").await);
    first
        .lock("late", options().with_ttl(fixture.shortest_ttl()).without_renewal())
        .await
        .expect("free");
    second.lock("late", options()).await.expect("it expires");
    let token = second.fencing_token("late").expect("held");
    let late = first.unlock("late").await;
    assert_matches!(late, Err(LockerError::Lost { .. }));
    let other = first.unlock("late").await;
    assert_matches!(&other, Err(LockerError::LockByOther { owner, fencing_token, .. }) if owner == "second" && *fencing_token == token);
    second.unlock("late").await.expect("still held");
    let free = second.unlock("late").await;
    assert_matches!(free, Err(LockerError::NotHeld { .. }));
}

/// The application connects to the store in its runtime, and then blocks that for longer than a lease.
pub async fn blocked_workers_lose_no_lock(fixture: Arc<StoreFixture>) {
    // Order: connect this first, because an embedded server ends with the runtime that has started it.
    let rival = fixture.locker("rival").await;
    let application = tokio::task::spawn_blocking(move || {
        let ttl = Duration::from_secs(5);
        let runtime = runtime_with(2);
        let locker = runtime.block_on(fixture.locker("blocked"));
        runtime
            .block_on(locker.lock("blocked", options().with_ttl(ttl)))
            .expect("free");
        let waiting = rival.lock("blocked", options().with_deadline(ttl * 3 / 2));
        while_blocked(&runtime, || fixture.runtime.block_on(waiting)).expect_err("held all the time");
        runtime.block_on(locker.unlock("blocked")).expect("still held");
    });
    application.await.expect("no panic");
}

pub async fn a_lock_is_renewed_until_it_is_released(fixture: Arc<StoreFixture>) {
    let (first, second) = (fixture.locker("first").await, fixture.locker("second").await);
    // A renewal may be late by three seconds before this lease ends. The wait below needs at least two renewals.
    let ttl = Duration::from_secs(5);
    let guard = first.guard("renewed", options().with_ttl(ttl)).await.expect("free");
    // On a slow disk, the store may also respond too late.
    let refused = second.lock("renewed", options().with_deadline(ttl * 3 / 2)).await;
    assert!(refused.is_err(), "{refused:?}");
    assert!(guard.is_held());
    let lost = guard.lost();
    drop(guard);
    second
        .lock("renewed", options().with_deadline(ttl))
        .await
        .expect("released");
    second.unlock("renewed").await.expect("held");
    let reported = tokio::time::timeout(Duration::from_millis(100), lost).await;
    assert!(reported.is_err(), "a released lock is not lost: {reported:?}");
}

/// If a wait is cancelled, at whatever moment, the lock is free afterwards. The lease is long, so that the test detects a lock
/// that was not released.
pub async fn a_cancelled_wait_leaves_nothing_behind(fixture: Arc<StoreFixture>) {
    let (first, second) = (fixture.locker("first").await, fixture.locker("second").await);
    let store = fixture.store().await;
    for round in 0..40_u64 {
        let guard = first.guard("cancelled", options()).await.expect("free");
        let waiting = {
            let second = Arc::clone(&second);
            tokio::spawn(async move { second.guard("cancelled", options().with_ttl(LONG)).await })
        };
        for _ in 0..round * 10 {
            tokio::task::yield_now().await;
        }
        if round % 2 == 0 {
            waiting.abort();
            guard.unlock().await.expect("released");
        } else {
            let (released, ()) = tokio::join!(guard.unlock(), async { waiting.abort() });
            released.expect("released");
        }
        drop(waiting.await);
        wait_until_async("the lock is free", async || {
            store.inspect("cancelled").await.expect("available").is_none()
        })
        .await;
    }
}

/// If the owner of a lock acquires it again, even from another process, it gets the same lock. One unlock releases it.
pub async fn an_owner_can_lock_again(fixture: Arc<StoreFixture>) {
    let provider = StoreLockProvider::new(fixture.store().await, Duration::from_secs(60));
    let request = |owner: &str, ttl| ProviderLockOptions {
        lock_key: "again".to_owned(),
        owner: owner.to_owned(),
        ttl,
        retry_count: 0,
        retry_delay: Duration::ZERO,
    };
    provider
        .lock(request("me", Duration::from_secs(30)))
        .await
        .expect("free");
    let store = fixture.store().await;
    let before = store.inspect("again").await.expect("available").expect("held");
    provider.lock(request("me", LONG)).await.expect("held by this owner");
    let after = store.inspect("again").await.expect("available").expect("held");
    assert_eq!((&before.owner, before.token), (&after.owner, after.token));
    assert!(after.left > Duration::from_secs(500), "{after:?}");
    let refused = provider.lock(request("other", LONG)).await;
    assert_matches!(&refused, Err(ProviderError::LockByOther { owner, .. }) if owner == "me");
    let refused = provider.unlock("again", "other").await;
    assert_matches!(refused, Err(ProviderError::LockByOther { .. }));
    provider.unlock("again", "me").await.expect("held by this owner");
    assert_eq!(
        provider.is_locked("again").await.expect("available"),
        (false, String::new())
    );
    provider.lock(request("me", LONG)).await.expect("free");
    let new = store.inspect("again").await.expect("available").expect("held");
    assert!(new.token > before.token);
    provider.unlock("again", "me").await.expect("held by this owner");
}

pub async fn a_leader_is_elected_and_observed(fixture: Arc<StoreFixture>) {
    let election = Election::new(fixture.store().await, "leader").ttl(Duration::from_secs(5));
    let mut observer = Election::new(fixture.store().await, "leader").observe().await;
    assert_eq!(observer.next().await.expect("available"), None);
    let ann = election.campaign("ann").await.expect("available");
    let leader = observer.next().await.expect("available").expect("elected");
    assert_eq!(
        (leader.name.as_str(), leader.fencing_token),
        ("ann", ann.fencing_token())
    );
    let bob = {
        let election = election.clone();
        tokio::spawn(async move { election.campaign("bob").await })
    };
    ann.resign().await.expect("available");
    let bob = bob.await.expect("no panic").expect("available");
    while observer
        .next()
        .await
        .expect("available")
        .is_none_or(|leader| leader.name != "bob")
    {}
    assert!(bob.is_leader() && bob.fencing_token() > leader.fencing_token);
    drop(bob);
    assert_eq!(observer.next().await.expect("available"), None);
}

pub async fn errors_name_the_invalid_value(fixture: Arc<StoreFixture>) {
    let locker = fixture.locker("me").await;
    for (key, ttl, field) in [
        ("", LONG, "key"),
        ("a\nb", LONG, "key"),
        (&"k".repeat(600), LONG, "key"),
        ("k", Duration::from_millis(99), "ttl"),
        ("k", Duration::from_secs(25 * 3600), "ttl"),
    ] {
        let refused = locker
            .try_lock(key, options().with_ttl(ttl))
            .await
            .expect_err(field)
            .to_string();
        assert!(refused.contains(field), "{refused}");
    }
    if !fixture.is_server() {
        let refused = locker
            .try_lock("ends with a space ", options())
            .await
            .expect_err("refused")
            .to_string();
        assert!(refused.contains("ends with a space"), "{refused}");
    }
}

pub async fn server_features_are_refused_by_databases(fixture: Arc<StoreFixture>) {
    let locker = fixture.locker("me").await;
    let permits = Mode::Permits { count: 1, total: 2 };
    for (options, feature) in [
        (options().with_mode(Mode::Shared), "shared locks"),
        (options().with_mode(permits), "permits"),
        (options().on_position(|_| {}), "queue positions"),
    ] {
        let result = locker.guard("features", options).await;
        if fixture.is_server() {
            drop(result.expect("supported"));
            continue;
        }
        let error = result.expect_err("not supported");
        assert_matches!(&error, LockerError::Failed { error: StoreError::Unsupported { feature: named, .. }, .. } if *named == feature);
    }
}

/// The example program works with the configuration of each store.
pub async fn the_same_program_runs_on_every_store(fixture: Arc<StoreFixture>) {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("config.json");
    std::fs::write(&file, &fixture.config_json).expect("written");
    let program = example_path("locker_service");
    let output = tokio::process::Command::new(program).arg(&file).output().await;
    let output = output.expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let token = |line: Option<&str>, start| -> u64 {
        let token = line.and_then(|line| line.strip_prefix(start));
        token.unwrap_or_else(|| panic!("{output:?}")).parse().expect("a token")
    };
    // The first line names the backend.
    let mut lines = text.lines().skip(1);
    let processed = token(lines.next(), "processed order:123 with token ");
    assert!(token(lines.next(), "shipped order:123 with token ") > processed);
}

/// The cleanup of a cancelled call runs in the background. It must not release the lock of the next call with the same owner.
pub async fn a_cancelled_call_does_not_release_the_next_one(fixture: Arc<StoreFixture>) {
    let provider = Arc::new(StoreLockProvider::new(fixture.store().await, LONG));
    let request = || ProviderLockOptions {
        lock_key: "same owner".to_owned(),
        owner: "me".to_owned(),
        ttl: LONG,
        retry_count: 0,
        retry_delay: Duration::ZERO,
    };
    for round in 0..60 {
        let cancelled = {
            let provider = Arc::clone(&provider);
            tokio::spawn(async move { provider.lock(request()).await })
        };
        for _ in 0..round * 4 {
            tokio::task::yield_now().await;
        }
        cancelled.abort();
        provider.lock(request()).await.expect("free, or held by this owner");
        drop(cancelled.await);
        for _ in 0..3 {
            provider
                .refresh_lock("same owner", "me", LONG)
                .await
                .expect("still held");
        }
        provider.unlock("same owner", "me").await.expect("still held");
    }
}
