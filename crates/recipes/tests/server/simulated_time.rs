//! Tests of long leases and waits. They run in simulated time: the clock of the runtime advances as soon as all tasks wait.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ticketlock::Embedded;
use ticketlock_client::Client;
use ticketlock_recipes::leased::{AutoRenewalListener, LockClient};
use ticketlock_recipes::provider::{ProviderError, StoreLockProvider, WorkflowLockProvider};
use tokio::time::Instant;

use crate::test_server::server_store;

async fn client(server: &Embedded, owner: &str) -> Client {
    let builder = server.paused_time_client().owner(owner);
    builder.connect().await.expect("a client")
}

/// A listener that counts the events of a lock.
#[derive(Default)]
struct EventCounter {
    acquired: AtomicUsize,
    lost: AtomicUsize,
}

impl AutoRenewalListener for EventCounter {
    fn on_acquired(&self) {
        self.acquired.fetch_add(1, Ordering::SeqCst);
    }

    fn on_lost(&self) {
        self.lost.fetch_add(1, Ordering::SeqCst);
    }
}

/// A lock with a lease of 3 s is held for a minute, and one with a lease of 30 s for half an hour. Other clients do not get them.
#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_for_many_leases() {
    for (lease, job) in [(3, 60), (30, 30 * 60)] {
        let (lease, job) = (Duration::from_secs(lease), Duration::from_secs(job));
        let server = Embedded::memory().await.expect("an embedded server");
        let locks = LockClient::new(server_store(client(&server, "me").await), "");
        let events = Arc::new(EventCounter::default());
        let lock = locks
            .create_auto_renewal_lock("job", lease, Arc::clone(&events) as _)
            .expect("a new lock object");
        let guard_client = client(&server, "guard").await;
        let guard = guard_client.lock("guard").ttl(lease).await.expect("free");
        let rival = client(&server, "rival").await;
        // The other client waits for the duration of the job, without success.
        let waiting = [rival.lock("job").wait(job), rival.lock("guard").wait(job)];
        let began = Instant::now();
        for refused in waiting.map(|asking| tokio::spawn(asking.into_future())) {
            let refused = refused.await.expect("no panic").expect_err("held all the time");
            assert_eq!(refused.reason(), "WAIT_TIMEOUT");
        }
        assert!(began.elapsed() >= job);
        assert!(lock.is_held_by_current_client() && guard.is_held());
        assert_eq!(
            (
                events.acquired.load(Ordering::SeqCst),
                events.lost.load(Ordering::SeqCst)
            ),
            (1, 0)
        );
        locks.stop(Duration::from_secs(5)).await.expect("stopped");
        assert_eq!(events.lost.load(Ordering::SeqCst), 1);
    }
}

/// A call waits for a template twice five seconds, and does not wait for an execution.
#[tokio::test(start_paused = true)]
async fn a_template_lock_waits_for_ten_seconds() {
    let server = Embedded::memory().await.expect("an embedded server");
    let provider = StoreLockProvider::new(server_store(client(&server, "me").await), Duration::from_secs(300));
    let workflows = WorkflowLockProvider::new(Arc::new(provider));
    let template = workflows.lock_workflow_template("7").await.expect("free");
    let execution = workflows.lock_workflow_execution("7").await.expect("free");
    let began = Instant::now();
    let refused = workflows.lock_workflow_execution("7").await;
    assert_matches!(refused, Err(ProviderError::AlreadyRunning { .. }));
    assert!(began.elapsed() < Duration::from_secs(1));
    let refused = workflows.lock_workflow_template("7").await;
    assert_matches!(&refused, Err(ProviderError::LockByOther { owner, .. }) if owner == template.owner());
    let waited = began.elapsed();
    assert!(
        waited >= Duration::from_secs(10) && waited < Duration::from_secs(11),
        "{waited:?}"
    );
    template.unlock().await.expect("held");
    execution.unlock().await.expect("held");
}
