//! Goal: a server that is still loading leaves the role to a warm standby, loses no time if it is alone, and keeps the
//! role while its shards open (J13).

use std::sync::Arc;
use std::time::Duration;

use test_support::wait::{wait_until, wait_until_async};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{Clock, IdSource, Observer, Service};
use ticketlock::internals::store::journal::{EntryHeader, JournalOptions, JournalStore};
use ticketlock::internals::store::{Commit, CommitCallback, Store as _};
use ticketlock_core::record::{Change, OutcomeRecord};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::Outcome;
use tokio::time::{Instant, sleep};

use super::{AppendFault, START_SECONDS, TestJournal, acquire, commit, is_active};

const SECOND: Duration = Duration::from_secs(1);
/// The time for reading one entry.
const READ_TIME: Duration = Duration::from_millis(100);

/// Starts a server that writes `entries` entries. Returns it with its epoch.
async fn start_active(journal: &TestJournal, entries: usize) -> (JournalStore, u64) {
    let store = journal.start_server(1).await;
    let (epoch, _) = acquire(&store).await;
    while journal.state().entries.len() < entries {
        commit(&store, epoch, Vec::new()).await.expect("active");
    }
    (store, epoch)
}

fn slow_down_reads(journal: &TestJournal) {
    journal.state().page_entries = Some(1);
    journal.state().read_time = READ_TIME;
}

#[tokio::test(start_paused = true)]
async fn a_warm_standby_gets_the_role_after_a_database_stall() {
    let journal = TestJournal::new(true);
    let (first, epoch) = start_active(&journal, 300).await;
    let warm = journal.start_server(2).await;
    sleep(SECOND).await;
    commit(&first, epoch, Vec::new()).await.expect("active");
    slow_down_reads(&journal);

    // The entry of the stalled append appears when the database is back, so the standby's silence starts again.
    journal.fail_next(AppendFault::Hanging);
    let stalled = commit(&first, epoch, Vec::new());
    sleep(SECOND * 19 / 10).await;
    let entry = journal.state().attempts.last().expect("an attempt").clone();
    let (header, _) = EntryHeader::decode(&entry).expect("an entry");
    journal.state().entries.push((header.id, entry));
    assert!(stalled.await.is_err());

    sleep(3 * SECOND).await;
    assert!(is_active(&warm) && !is_active(&first));
}

#[tokio::test(start_paused = true)]
async fn a_warm_standby_gets_the_role_before_a_restarted_server() {
    let journal = TestJournal::new(true);
    let (first, _) = start_active(&journal, 300).await;
    let warm = journal.start_server(2).await;
    sleep(SECOND * 9 / 10).await;
    slow_down_reads(&journal);
    first.close().await;

    let restarted = journal.start_server(3).await;
    sleep(SECOND / 2).await;
    assert!(is_active(&warm) && !is_active(&restarted));
}

#[tokio::test(start_paused = true)]
async fn a_lone_server_is_active_as_soon_as_it_has_loaded() {
    // The load ends before the wait does, after it, or in the middle of a long read.
    for (entries, read_time) in [(10, READ_TIME), (100, READ_TIME), (4, 7 * SECOND)] {
        let journal = TestJournal::new(true);
        start_active(&journal, entries).await.0.close().await;
        slow_down_reads(&journal);
        journal.state().read_time = read_time;
        let load_time = read_time * u32::try_from(journal.state().entries.len()).expect("few entries");

        let started = Instant::now();
        acquire(&journal.start_server(2).await).await;
        assert!(started.elapsed() <= load_time + READ_TIME, "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_has_seen_a_rollback_takes_the_role_before_it_reloads() {
    let journal = TestJournal::new(true);
    let (_first, _) = start_active(&journal, 300).await;
    let _standby = journal.start_server(2).await;
    sleep(SECOND).await;
    slow_down_reads(&journal);
    journal.state().entries.truncate(290);

    sleep(SECOND * 5 / 2).await;
    assert!(journal.state().entries.len() > 290, "the standby has not appended");
}

#[tokio::test(start_paused = true)]
async fn a_loading_server_closes_at_once() {
    let journal = TestJournal::new(true);
    start_active(&journal, 300).await.0.close().await;
    slow_down_reads(&journal);
    let loading = journal.start_server(2).await;
    sleep(SECOND).await;

    let started = Instant::now();
    loading.close().await;
    assert!(started.elapsed() < READ_TIME);
}

/// Copying all shards of a large store for one entry can take longer than the failover timeout.
#[tokio::test(start_paused = true)]
async fn large_shards_are_acquired_with_an_entry_each() {
    let journal = TestJournal::with_shards(true, ShardCount::new(2).expect("a power of two"));
    let store = journal.start_server(1).await;
    let epoch = acquire(&store).await.0;
    let outcome = |number: u32| {
        Change::PutOutcome(OutcomeRecord {
            key: number.to_string().into(),
            outcome: Outcome::default(),
            last_ticket: 1,
        })
    };
    let (callback, committed) = CommitCallback::channel();
    store.commit(Commit::new(0, epoch, (0..50_000).map(outcome).collect()), callback);
    committed.await.expect("active");

    for (shards, expected) in [([1, 0], 1), ([0, 1], 2)] {
        let entries = journal.state().entries.len();
        let [first, second] = shards.map(|shard| store.acquire(shard));
        first.await.and(second.await).expect("active");
        assert_eq!(journal.state().entries.len(), entries + expected);
    }
}

/// Blocks the service's only thread while a shard opens, until the writer has appended several entries.
struct SlowOpening(TestJournal);

impl Observer for SlowOpening {
    fn opened(&self, _shard: u32, _epoch: u64, _took: Duration) {
        let entries = self.0.state().entries.len();
        wait_until("the writer sends heartbeats", || {
            self.0.state().entries.len() > entries + 2
        });
    }
}

#[tokio::test]
async fn the_heartbeats_continue_while_a_shard_opens() {
    let journal = TestJournal::new(true);
    let options = JournalOptions {
        name: "test",
        durability: "kept in memory",
        address: "http://server".to_owned(),
        unix_seconds: || START_SECONDS,
        has_thread: true,
    };
    let ids = IdSource::seeded(1);
    let store = JournalStore::start(None, journal.clone(), options, Clock::new(), ids.clone()).await;
    let config = Arc::new(ServerConfig {
        shards: ShardCount::new(1).expect("a power of two"),
        ..ServerConfig::default()
    });
    let store = Arc::new(store.expect("the journal is readable"));
    let observer = Arc::new(SlowOpening(journal.clone()));
    let service = Service::start(store, config, Clock::new(), ids, observer).await;
    let service = service.expect("it starts as a standby");
    wait_until_async("the service is ready", async || service.ready().is_ok()).await;
    service.shutdown(SECOND).await;

    // A standby must not take that time for a lack of clients (J11). The first entries precede the opening.
    let state = journal.state();
    let headers = state
        .entries
        .iter()
        .map(|(_, entry)| EntryHeader::decode(entry).expect("an entry").0);
    let while_opening = headers.skip(3).filter(|header| header.unserved_for.is_zero());
    assert!(while_opening.count() >= 2);
}
