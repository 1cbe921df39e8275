//! Goal: after a failed commit, the server has exactly the freezes, pools and runs that its store has.

use test_support::calls::{LockClient, expect_error, granted, lock, request, unlock};
use test_support::faulty_store::Fault;
use test_support::wait::wait_until_async;
use ticketlock::internals::config::AdminAccess;
use ticketlock::internals::status::ErrorReason;
use ticketlock_core::sharding::ShardCount;
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;

use super::{freeze, pool};
use crate::errors::start_server_with_faults;

async fn state_after_recovery(locks: &mut LockClient, key: &str) -> v1::LockInfo {
    let get = v1::GetLockRequest {
        key: key.into(),
        ..Default::default()
    };
    let read = async || locks.get_lock(get.clone()).await.ok()?.into_inner().lock;
    wait_until_async("the shard has recovered", read).await
}

#[tokio::test]
async fn a_recovery_has_what_was_written() {
    for fault in [Fault::UnknownApplied, Fault::UnknownNotApplied, Fault::Unavailable] {
        let is_written = fault == Fault::UnknownApplied;
        let (server, faults) = start_server_with_faults(|config| {
            config.admin = AdminAccess::AllClients;
            config.shards = ShardCount::new(1).expect("a power of two");
        })
        .await;
        let mut locks = server.locks().await;
        let mut control = ControlServiceClient::new(server.channel().await);
        let job = v1::LockRequest {
            once: Some("monday".into()),
            ..request("job", "ann")
        };
        let mut running = lock(&mut locks, job).await.expect("accepted");
        let token = granted(&mut running).await.fencing_token;

        faults.fail_commits(1, fault);
        expect_error(control.freeze(freeze("frozen")).await, ErrorReason::StoreUnavailable);
        let state = state_after_recovery(&mut locks, "frozen").await;
        assert_eq!(state.freeze.is_some(), is_written, "{fault:?}");

        faults.fail_commits(1, fault);
        expect_error(control.set_pool(pool("pool", 2)).await, ErrorReason::StoreUnavailable);
        let state = state_after_recovery(&mut locks, "pool").await;
        assert_eq!(state.has_pool, is_written, "{fault:?}");

        let mut success = unlock("job", "ann", token);
        success
            .outcome
            .get_or_insert_default()
            .set_status(v1::OutcomeStatus::Success);
        faults.fail_commits(1, fault);
        expect_error(locks.unlock(success).await, ErrorReason::StoreUnavailable);
        let state = state_after_recovery(&mut locks, "job").await;
        assert_eq!(state.jobs.is_some(), is_written, "{fault:?}");
        assert_eq!(state.holders.is_empty(), is_written, "{fault:?}");
    }
}
