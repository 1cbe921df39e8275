//! Goal: a server that sees its database lose entries pauses for as long as forgotten locks need, and no longer (J9).

use std::time::Duration;

use test_support::wait::wait_until_async;
use ticketlock::internals::service::{RenewedLease, Service};
use ticketlock_core::command::{LockRequest, Renew, TryReply, Unlock};
use ticketlock_core::types::{LockSpec, Token};
use tokio::time::{Instant, sleep};

use super::{AppendFault, ReadFault, TestJournal, acquire};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(100);
const HOUR: Duration = Duration::from_secs(3_600);
/// The time within which a server notices a rollback, and takes over.
const TAKE_OVER: Duration = Duration::from_secs(6);

/// An active server, and a replica of its journal that receives no further entries. It has the lock "known".
struct Site {
    journal: TestJournal,
    service: Service,
    known: Token,
    replicated_entries: usize,
}

impl Site {
    async fn start() -> Self {
        let journal = TestJournal::new(true);
        let service = start_active(&journal, 1).await;
        // A power loss would never put a lock with a delay in doubt.
        let mut spec = LockSpec::exclusive("known", "ann");
        spec.lock_delay = SECOND;
        let known = take_with(&service, spec, HOUR).await.expect("free");
        let replicated_entries = journal.state().entries.len();
        Self {
            journal,
            service,
            known,
            replicated_entries,
        }
    }

    fn fail_over(&self) {
        self.journal.state().entries.truncate(self.replicated_entries);
    }
}

async fn start_active(journal: &TestJournal, seed: u64) -> Service {
    let service = journal.start_service(seed).await;
    wait_until_async("the service is ready", async || service.ready().is_ok()).await;
    service
}

async fn take_with(service: &Service, spec: LockSpec, ttl: Duration) -> Option<Token> {
    match service.try_lock(LockRequest::new(spec, ttl)).await {
        Ok(TryReply::Granted(grant)) => Some(grant.token),
        _ => None,
    }
}

async fn take(service: &Service, key: &str, ttl: Duration) -> Option<Token> {
    take_with(service, LockSpec::exclusive(key, "ann"), ttl).await
}

async fn renew(service: &Service, key: &str, token: Token, ttl: Duration) {
    let renewal = Renew {
        key: key.into(),
        owner: "ann".into(),
        token,
        ttl: Some(ttl),
        ..Renew::default()
    };
    let lease = RenewedLease {
        left: ttl,
        revoke: None,
    };
    assert_eq!(
        service.renew_leases(vec![renewal]).await.expect("active"),
        [Some(lease)]
    );
}

async fn unlock(service: &Service, key: &str, token: Token) {
    let unlock = Unlock {
        key: key.into(),
        owner: "ann".into(),
        token: Some(token),
        ..Unlock::default()
    };
    service.unlock(unlock).await.expect("active");
}

/// Checks that the key "k" is granted soon after `end`, and not before. The first attempt can be in the entry that
/// reveals the rollback, and must not prolong the pause.
async fn check_pause(service: &Service, end: Instant) {
    let token = loop {
        if let Some(token) = take(service, "k", HOUR).await {
            break token;
        }
        assert!(Instant::now() < end + TAKE_OVER, "the pause is too long");
        sleep(SECOND / 4).await;
    };
    assert!(Instant::now() >= end, "granted {:?} too early", end - Instant::now());
    unlock(service, "k", token).await;
}

#[tokio::test(start_paused = true)]
async fn the_pause_lasts_for_the_forgotten_lease_and_its_delay() {
    let site = Site::start().await;
    let mut spec = LockSpec::exclusive("k", "bob");
    spec.lock_delay = 20 * SECOND;
    take_with(&site.service, spec, LEASE).await.expect("free");
    site.fail_over();

    check_pause(&site.service, Instant::now() + LEASE + 20 * SECOND).await;
    assert_eq!(site.service.store().status().rollbacks, 1);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_extension_of_a_lease_counts() {
    let mut site = Site::start().await;
    let token = take(&site.service, "k", SECOND).await.expect("free");
    site.replicated_entries = site.journal.state().entries.len();
    renew(&site.service, "k", token, LEASE).await;
    site.fail_over();

    check_pause(&site.service, Instant::now() + LEASE).await;
}

fn with_min_hold(key: &str) -> LockSpec {
    let mut spec = LockSpec::exclusive(key, "ann");
    spec.min_hold = 12 * HOUR;
    spec.lock_delay = LEASE;
    spec
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_min_hold_causes_no_pause() {
    for (is_grant_kept, is_taken_over) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut site = Site::start().await;
        let token = take_with(&site.service, with_min_hold("job"), LEASE)
            .await
            .expect("free");
        if is_grant_kept {
            site.replicated_entries = site.journal.state().entries.len();
        }
        unlock(&site.service, "job", token).await;
        if is_taken_over {
            site.service.store().close().await;
            site.service = start_active(&site.journal, 2).await;
        }
        site.fail_over();

        check_pause(&site.service, Instant::now()).await;
        assert_eq!(site.service.store().status().rollbacks, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_lock_delay_counts_without_its_min_hold() {
    let site = Site::start().await;
    take_with(&site.service, with_min_hold("job"), SECOND)
        .await
        .expect("free");
    sleep(2 * SECOND).await;
    site.fail_over();

    check_pause(&site.service, Instant::now() + LEASE).await;
}

/// Returns a site whose server pauses for an hour.
async fn paused_site() -> Site {
    let site = Site::start().await;
    take(&site.service, "k", HOUR).await.expect("free");
    site.fail_over();
    sleep(TAKE_OVER).await;
    assert_eq!(take(&site.service, "other", SECOND).await, None);
    site
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_pause_is_stored_and_leaves_the_doubt() {
    let site = paused_site().await;
    site.service.store().end_pause().await.expect("active");
    let after_crash = TestJournal::new(true);
    after_crash.state().entries = site.journal.state().entries.clone();

    for service in [site.service, start_active(&after_crash, 2).await] {
        check_pause(&service, Instant::now()).await;
        assert!(service.read_token("known", site.known).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn an_end_that_is_not_stored_has_no_effect() {
    let site = paused_site().await;
    site.journal.fail_next(AppendFault::Hanging);
    assert!(site.service.store().end_pause().await.is_err());

    sleep(TAKE_OVER).await;
    assert!(site.service.ready().is_ok());
    assert_eq!(take(&site.service, "k", SECOND).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_returning_server_only_continues_a_pause_that_nobody_has_ended() {
    for is_ended in [true, false] {
        let site = paused_site().await;
        site.journal.fail_next(AppendFault::Hanging);
        site.journal.fail_next(AppendFault::Hanging);
        sleep(SECOND).await;
        let other = start_active(&site.journal, 2).await;
        sleep(LEASE).await;
        if is_ended {
            other.store().end_pause().await.expect("active");
        }
        other.store().close().await;

        sleep(TAKE_OVER).await;
        assert!(site.service.ready().is_ok());
        assert_eq!(take(&site.service, "k", SECOND).await.is_some(), is_ended);
    }
}

#[tokio::test(start_paused = true)]
async fn a_further_rollback_pauses_again_after_an_end() {
    let mut site = paused_site().await;
    site.service.store().end_pause().await.expect("active");
    check_pause(&site.service, Instant::now()).await;
    site.replicated_entries = site.journal.state().entries.len();
    take(&site.service, "k", LEASE).await.expect("free");
    site.fail_over();

    check_pause(&site.service, Instant::now() + LEASE).await;
}

#[tokio::test(start_paused = true)]
async fn a_rollback_that_changes_no_hold_is_only_reported() {
    let site = Site::start().await;
    let token = take(&site.service, "k", HOUR).await.expect("free");
    unlock(&site.service, "k", token).await;
    site.fail_over();

    check_pause(&site.service, Instant::now()).await;
    assert_eq!(site.service.store().status().rollbacks, 1);
    assert!(site.service.read_token("known", site.known).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_hold_whose_release_is_forgotten_is_not_confirmed() {
    let site = Site::start().await;
    unlock(&site.service, "known", site.known).await;
    site.fail_over();

    check_pause(&site.service, Instant::now()).await;
    assert!(site.service.read_token("known", site.known).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn the_next_server_continues_the_pause_and_ends_the_doubt() {
    let site = Site::start().await;
    take(&site.service, "k", LEASE).await.expect("free");
    let end = Instant::now() + LEASE;
    site.fail_over();
    sleep(LEASE / 2).await;
    site.service.store().close().await;

    let second = start_active(&site.journal, 2).await;
    assert!(second.read_token("known", site.known).await.is_err());
    renew(&second, "known", site.known, HOUR).await;
    check_pause(&second, end).await;
    sleep(SECOND).await;
    second.store().close().await;

    let third = start_active(&site.journal, 3).await;
    assert!(third.read_token("known", site.known).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_second_rollback_does_not_end_the_pause() {
    let mut site = Site::start().await;
    unlock(&site.service, "known", site.known).await;
    site.replicated_entries = site.journal.state().entries.len();
    take(&site.service, "k", LEASE).await.expect("free");
    let end = Instant::now() + LEASE;
    site.fail_over();
    sleep(LEASE / 2).await;
    site.fail_over();

    check_pause(&site.service, end).await;
    assert_eq!(site.service.store().status().rollbacks, 2);
}

#[tokio::test(start_paused = true)]
async fn a_rollback_behind_a_take_over_does_not_block_the_shards() {
    let site = Site::start().await;
    sleep(LEASE).await;
    site.service.store().close().await;
    let second = start_active(&site.journal, 2).await;
    site.fail_over();

    check_pause(&second, Instant::now()).await;
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_has_seen_the_lost_entries_pauses() {
    let site = Site::start().await;
    let standby = site.journal.start_service(2).await;
    sleep(SECOND).await;
    site.service.store().close().await;
    site.fail_over();

    check_pause(&standby, Instant::now() + 30 * SECOND).await;
    assert_eq!(standby.store().status().rollbacks, 1);
}

/// Returns a standby that has read a grant of `lease`, which the database has then lost together with the active server.
async fn standby_after_lost_grant(lease: Duration) -> Service {
    let site = Site::start().await;
    let standby = site.journal.start_service(2).await;
    take(&site.service, "k", lease).await.expect("free");
    sleep(SECOND / 2).await;
    site.service.store().close().await;
    site.fail_over();
    standby
}

#[tokio::test(start_paused = true)]
async fn a_standby_pauses_for_the_lost_leases_that_it_has_read() {
    for (lease, pause) in [(600 * SECOND, 600 * SECOND), (SECOND, 30 * SECOND)] {
        let standby = standby_after_lost_grant(lease).await;
        check_pause(&standby, Instant::now() + pause).await;
        assert_eq!(standby.store().status().rollbacks, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_forgets_lost_leases_once_another_server_has_taken_over() {
    let site = Site::start().await;
    let standby = site.journal.start_service(2).await;
    take(&site.service, "k", HOUR).await.expect("free");
    // The new history stays shorter than the lost one.
    sleep(LEASE).await;
    site.fail_over();

    sleep(TAKE_OVER).await;
    site.service.store().end_pause().await.expect("it has taken over again");
    site.service.store().close().await;
    check_pause(&standby, Instant::now()).await;
    assert_eq!(standby.store().status().rollbacks, 0);
}

#[tokio::test(start_paused = true)]
async fn a_reload_after_a_stale_read_is_no_rollback() {
    let site = Site::start().await;
    let standby = site.journal.start_service(2).await;
    let token = take(&site.service, "k", HOUR).await.expect("free");
    sleep(SECOND).await;
    site.journal.state().outdated = Some(site.replicated_entries - 1);
    sleep(SECOND).await;
    site.journal.state().outdated = None;

    unlock(&site.service, "k", token).await;
    site.service.store().close().await;
    check_pause(&standby, Instant::now()).await;
    assert_eq!(standby.store().status().rollbacks, 0);
}

#[tokio::test(start_paused = true)]
async fn a_server_replaces_one_that_does_not_know_of_the_rollback() {
    let site = Site::start().await;
    take(&site.service, "k", LEASE).await.expect("free");
    let end = Instant::now() + LEASE;

    // Before the first server reaches the replica, another one has written more entries to it than were lost.
    let replica = TestJournal::new(true);
    replica.state().entries = site.journal.state().entries.clone();
    replica.state().entries.truncate(site.replicated_entries);
    let other = start_active(&replica, 2).await;
    for number in 0..50 {
        take(&other, &format!("other/{number}"), SECOND).await.expect("free");
    }
    let new_entries = replica.state().entries.clone();
    let former_entries = std::mem::replace(&mut site.journal.state().entries, new_entries);
    // Its first reads still find its own entries, on the former primary.
    site.journal.state().former_entries = former_entries;
    site.journal.state().read_faults = [ReadFault::FormerPrimary; 2].into();

    sleep(SECOND).await;
    assert!(site.service.ready().is_ok(), "it does not wait for silence");
    check_pause(&site.service, end).await;
    assert_eq!(site.service.store().status().rollbacks, 1);
}

#[tokio::test(start_paused = true)]
async fn outdated_reads_and_take_overs_are_no_rollbacks() {
    let site = Site::start().await;
    take(&site.service, "later", HOUR).await.expect("free");
    site.journal.state().outdated = Some(site.replicated_entries - 1);
    site.journal.fail_next(AppendFault::Hanging);
    sleep(TAKE_OVER).await;
    site.journal.state().outdated = None;
    check_pause(&site.service, Instant::now()).await;

    // The other server takes over while the first one hangs. It sends no heartbeats, so the first one returns.
    let other = site.journal.start_server(2).await;
    site.journal.fail_next(AppendFault::Hanging);
    site.journal.fail_next(AppendFault::Hanging);
    acquire(&other).await;
    sleep(TAKE_OVER).await;
    check_pause(&site.service, Instant::now()).await;
    assert_eq!(site.service.store().status().rollbacks, 0);
}
