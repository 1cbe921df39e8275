//! `ticketlock-client`: the documented core API, with its arguments and results.

use std::time::Duration;

use ticketlock_client::{
    Client, Error, FailureKind, ForceUnlockResult, Guard, GuardEvent, LockEventKind, LockState, Mode, OnDisconnect,
    Outcome, OutcomeStatus, RefusedReason, RenewResult, SameOwner, UnlockResult, Unlocked, WaitReason, WatchChange,
    blocking,
};

use crate::setup::{Result, check};

const SECOND: Duration = Duration::from_secs(1);

pub async fn run(endpoint: &str) -> Result {
    // The README.
    let client = Client::connect(endpoint).await?;
    let guard = client.lock("jobs/nightly").wait(Duration::from_secs(60)).await?;
    check("README", guard.fencing_token() > 0);
    guard.unlock(Outcome::success()).await?;

    let client = Client::builder()
        .endpoints([endpoint])
        .owner("app")
        .keepalive(10 * SECOND, 5 * SECOND)
        .connect_timeout(5 * SECOND)
        .call_timeout(5 * SECOND)
        .retry_for(SECOND)
        .plain_streams(false)
        .connect()
        .await?;
    check("owner", client.owner() == "app" && client.endpoints() == [endpoint]);
    locks(&client).await?;
    modes(&client).await?;
    calls(&client).await?;
    let other = client.on_behalf_of("other");
    check("on_behalf_of", other.owner() == "other");
    let many = client.lock_many(["b", "a"], |lock| lock.wait(SECOND)).await?;
    check("lock_many", many.len() == 2);
    drop(many);
    let result = client
        .with_lock(client.lock("with"), async |guard| guard.fencing_token())
        .await?;
    check("with_lock", result > 0);
    client.flush().await;
    client.close(3 * SECOND).await?;

    let endpoint = endpoint.to_owned();
    tokio::task::spawn_blocking(move || {
        let client = blocking::Client::connect(endpoint)?;
        let guard = client.lock("blocking", |lock| lock.wait(SECOND))?;
        check(
            "blocking",
            guard.is_held() && client.try_lock("blocking", |lock| lock).is_err(),
        );
        guard.unlock(Outcome::success()).map(drop)
    })
    .await??;
    Ok(())
}

async fn locks(client: &Client) -> Result {
    let guard = client
        .lock("k")
        .ttl(30 * SECOND)
        .wait(10 * SECOND)
        .on_disconnect(OnDisconnect::Grace(10 * SECOND))
        .same_owner(SameOwner::Wait)
        .lock_delay(Duration::ZERO)
        .max_hold(3600 * SECOND)
        .min_hold(Duration::ZERO)
        .metadata("a", "b")
        .request_id([7; 16])
        .report_contention()
        .on_queued(|queued| assert!(queued.reason != WaitReason::Unknown && queued.position < 9))
        .on_suspended(|| {})
        .await?;
    check(
        "guard",
        guard.key() == "k" && guard.owner() == "app" && guard.is_held() && guard.state() == LockState::Locked,
    );
    check(
        "guard: numbers",
        guard.ticket() > 0 && guard.lowest_valid() == guard.fencing_token() && guard.hold_count() == 1,
    );
    check(
        "guard: times",
        guard.ttl() == 30 * SECOND
            && guard.valid_for() <= guard.ttl()
            && guard.waited() < 10 * SECOND
            && guard.slot().is_none(),
    );
    check(
        "guard: outcome",
        guard.previous_outcome().status == OutcomeStatus::Unspecified,
    );
    check(
        "guard: confirmed",
        guard.confirmed().await.is_ok() && guard.promised_for() > SECOND,
    );
    contention(client, guard).await
}

async fn contention(client: &Client, guard: Guard) -> Result {
    let error = client.try_lock("k").await.err().ok_or("a held lock was acquired")?;
    check(
        "try_lock",
        matches!(
            &error,
            Error::NotAcquired {
                reason: RefusedReason::WouldWait,
                obstacle: Some(_)
            }
        ),
    );
    check(
        "error",
        error.reason() == "WOULD_WAIT"
            && error.is_retryable()
            && error.has_no_side_effects()
            && !error.is_unavailable(),
    );
    let error = client
        .lock("k")
        .no_wait()
        .await
        .err()
        .ok_or("a held lock was acquired")?;
    check(
        "no_wait",
        matches!(
            error,
            Error::NotAcquired {
                reason: RefusedReason::WouldWait,
                ..
            }
        ),
    );
    hand_over(client, guard).await
}

async fn hand_over(client: &Client, guard: Guard) -> Result {
    let error = client.lock("").await.err().ok_or("an empty key was accepted")?;
    check(
        "invalid key",
        error.reason() == "INVALID_KEY"
            && matches!(&error, Error::Failed(failure) if failure.kind == FailureKind::InvalidArgument),
    );

    let mut events = guard.events();
    let next = client
        .on_behalf_of("next")
        .lock("k")
        .newest()
        .detect_deadlock()
        .on_disconnect(OnDisconnect::Lease);
    let waiting = tokio::spawn(IntoFuture::into_future(next));
    let contended = loop {
        match events.next().await {
            Some(GuardEvent::Contended { waiters }) => break waiters,
            Some(_) => {}
            None => break 0,
        }
    };
    check("contended", contended == 1);
    let lost = guard.lost();
    check(
        "unlock",
        guard.unlock(Outcome::failure("half")).await? == Unlocked::Unlocked,
    );
    drop(lost);
    let next = waiting.await??;
    check(
        "the next holder",
        next.previous_outcome().status == OutcomeStatus::Failure && next.previous_outcome().note == "half",
    );
    let token = next.detach().await?;
    check(
        "detached",
        client.unlock_token("k", token, Outcome::success()).await? == UnlockResult::Released { claims_left: 0 },
    );
    Ok(())
}

async fn modes(client: &Client) -> Result {
    let [first, second] = [client.lock("s").shared().await?, client.lock("s").shared().await?];
    check("shared", first.fencing_token() < second.fencing_token());
    check("permits", client.lock("p").permits(1, 2).await?.slot() == Some(0));
    Ok(())
}

async fn calls(client: &Client) -> Result {
    let mut watch = client.watch("c").await?;
    let token = client.try_lock("c").ttl(30 * SECOND).await?.detach().await?;
    loop {
        let event = watch.next().await.ok_or("the watch has ended")??;
        if let WatchChange::Changed(change) = event.change {
            check(
                "watch",
                change.kind == LockEventKind::Granted && change.key == "c" && change.fencing_token == Some(token),
            );
            break;
        }
    }
    check(
        "renew",
        matches!(client.renew("c", token, Some(60 * SECOND)).await?, RenewResult::Renewed { ttl } if ttl == 60 * SECOND),
    );
    check(
        "renew: another token",
        client.renew("c", 1, None).await? == RenewResult::NotHeld,
    );
    let info = client.get("c").await?;
    let holder = info.holders.first().ok_or("no holder")?;
    check(
        "get",
        info.key == "c"
            && info.holders_total == 1
            && info.waiters_total == 0
            && info.capacity == 0
            && info.waiters.is_empty(),
    );
    check(
        "holder",
        holder.owner == "app"
            && holder.fencing_token == token
            && holder.mode == Mode::Exclusive
            && holder.hold_count == 1,
    );
    check("list", client.list("c").await?.len() == 1);
    let checked = client.check_token("c", token).await?;
    check("check_token", checked.is_valid && checked.lowest_valid == Some(token));
    check("explain_wait", client.explain_wait("c").await?.steps.len() == 1);
    let server = client.server_info().await?;
    check(
        "server_info",
        server.store == "memory" && server.store_id.len() == 16 && server.limits.contains_key("ttl_max_ms"),
    );
    check("health", client.health().await?);
    let revoked = client.force_unlock("c", token, "test", "me").await?;
    check(
        "force_unlock",
        revoked
            == ForceUnlockResult::Revoked {
                owner: "app".to_owned(),
            },
    );
    check(
        "unlock again",
        matches!(
            client.unlock_token("c", token, Outcome::success()).await?,
            UnlockResult::AlreadyReleased { .. }
        ),
    );
    check("history", client.history("c").await?.len() == 1);
    Ok(())
}
