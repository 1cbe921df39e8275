//! Goal: a standby that has followed the journal takes over with the same records as a cold start, whatever has happened
//! to the journal, and following it delays nothing (J12).

use std::time::Duration;

use ticketlock::internals::store::Store;
use ticketlock::internals::store::journal::{EntryHeader, JournalDriver as _, JournalStore};
use ticketlock_core::record::{ActivePeriod, Change, DelayRecord};
use ticketlock_core::types::{Mode, Token};
use tokio::time::{Instant, sleep, timeout};

use super::{ReadFault, TestJournal, acquire, commit};

const SECOND: Duration = Duration::from_secs(1);
/// The silence that a standby waits for, and its poll interval.
const TAKE_OVER: Duration = Duration::from_secs(3);
/// The token of the record that [`Server::add_garbage`] rewrites.
const GARBAGE: u64 = 0;

/// An active server without a service. It only writes when the test tells it to.
struct Server {
    store: JournalStore,
    epoch: u64,
}

impl Server {
    async fn start(journal: &TestJournal, seed: u64) -> Self {
        Self::take_over(journal.start_server(seed).await).await
    }

    async fn take_over(store: JournalStore) -> Self {
        let (epoch, _) = timeout(TAKE_OVER, acquire(&store))
            .await
            .expect("it takes over in time");
        Self { store, epoch }
    }

    async fn put(&self, token: u64, key: &str) {
        let record = DelayRecord {
            token: Token(token),
            key: key.into(),
            owner: "ann".into(),
            mode: Mode::Exclusive,
            permit_slot: None,
            duration: 3_600 * SECOND,
            started_in: ActivePeriod::default(),
        };
        commit(&self.store, self.epoch, vec![Change::PutDelay(record)])
            .await
            .expect("active");
    }

    async fn add(&self, token: u64) {
        self.put(token, "key").await;
    }

    /// Writes entries of 100 kB. About twelve of them start the compaction.
    async fn add_garbage(&self, entries: usize) {
        for _ in 0..entries {
            self.put(GARBAGE, &"k".repeat(100_000)).await;
        }
    }

    /// Stays active for this long, so that the standbys poll and read.
    async fn idle(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            self.store.heartbeat();
            sleep(SECOND / 4).await;
        }
    }
}

/// Returns a journal whose active server has added the record 1, and a standby that has caught up.
async fn start_pair() -> (TestJournal, Server, JournalStore) {
    let journal = TestJournal::new(true);
    let active = Server::start(&journal, 1).await;
    active.add(1).await;
    let standby = journal.start_server(2).await;
    active.idle(SECOND).await;
    (journal, active, standby)
}

/// Waits until `store` takes over, and checks the tokens of its records.
async fn check_records(store: &JournalStore, expected: &[u64]) {
    let acquired = timeout(TAKE_OVER, store.acquire(0))
        .await
        .expect("it takes over in time");
    let delays = acquired.expect("active").records.delays;
    let tokens = delays.iter().map(|delay| delay.record.token.0);
    assert_eq!(Vec::from_iter(tokens.filter(|token| *token != GARBAGE)), expected);
}

fn copy_of(journal: &TestJournal) -> TestJournal {
    let copy = TestJournal::new(true);
    copy.state().entries = journal.state().entries.clone();
    copy
}

fn replace(journal: &TestJournal, replica: &TestJournal) {
    journal.state().entries = replica.state().entries.clone();
}

async fn newest(journal: &TestJournal) -> EntryHeader {
    journal.newest().await.expect("a readable journal")
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_has_caught_up_takes_over_without_reading() {
    let (journal, active, standby) = start_pair().await;
    active.add(2).await;
    sleep(SECOND).await;

    journal.state().reads.clear();
    check_records(&standby, &[1, 2]).await;
    assert!(journal.state().reads.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_copy_survives_the_takeover_of_a_third_server() {
    let (journal, _active, standby) = start_pair().await;
    sleep(SECOND / 2).await;
    let mut header = newest(&journal).await;
    let followed = header.id.number;
    header.id.number += 1;
    header.id.writer = [3; 16];
    let mut entry = Vec::new();
    header.encode(&[], &mut entry);
    journal.state().entries.push((header.id, entry));

    journal.state().reads.clear();
    check_records(&standby, &[1]).await;
    assert_eq!(journal.state().reads, [followed + 1, followed]);
}

/// Goal: the standby has read entries that the database then loses. The entries that replace them are fewer, as many, or
/// more, and the standby sees none of the steps in between.
#[tokio::test(start_paused = true)]
async fn two_histories_are_never_spliced() {
    for replacing_entries in 1..12 {
        // The replica's server takes over first, because that takes two seconds.
        let journal = TestJournal::new(true);
        let active = Server::start(&journal, 1).await;
        active.add(1).await;
        let replica = copy_of(&journal);
        let other = Server::start(&replica, 3).await;
        other.add(3).await;
        for _ in 0..replacing_entries {
            other.add(4).await;
        }

        let standby = journal.start_server(2).await;
        for _ in 0..8 {
            active.add(2).await;
        }
        sleep(SECOND).await;
        replace(&journal, &replica);
        check_records(&standby, &[1, 3, 4]).await;
    }
}

/// Goal: the standby's connections lead to two primaries with different histories, in every order.
#[tokio::test(start_paused = true)]
async fn reads_from_two_primaries_are_never_spliced() {
    for pattern in 0..16 {
        let journal = TestJournal::new(true);
        let active = Server::start(&journal, 1).await;
        active.add(1).await;
        let replica = copy_of(&journal);
        let other = Server::start(&replica, 3).await;
        for _ in 0..10 {
            other.add(3).await;
        }

        let standby = journal.start_server(2).await;
        active.add(2).await;
        sleep(SECOND).await;
        let former_entries = journal.state().entries.clone();
        journal.state().former_entries = former_entries;
        replace(&journal, &replica);
        let fault = |read: u8| match pattern >> read & 1 {
            0 => ReadFault::None,
            _ => ReadFault::FormerPrimary,
        };
        journal.state().read_faults = (0..4).map(fault).collect();
        check_records(&standby, &[1, 3]).await;
    }
}

/// Goal: the check of a new writer makes progress if an entry fills a whole page, and never reads entry 0 again.
#[tokio::test(start_paused = true)]
async fn a_cold_load_follows_a_writer_change_after_an_oversized_entry() {
    let journal = TestJournal::new(true);
    let first = Server::start(&journal, 1).await;
    first.put(1, &"k".repeat(2_000_000)).await;
    let second = Server::start(&journal, 2).await;
    second.add(2).await;
    second.store.close().await;

    journal.state().page_entries = Some(1);
    journal.state().reads.clear();
    check_records(&journal.start_server(3).await, &[1, 2]).await;
    assert_eq!(journal.state().reads.iter().filter(|from| **from == 0).count(), 1);
}

/// Goal: a standby has begun to load at `low`, and a rollback then undoes the compaction that had raised it.
#[tokio::test(start_paused = true)]
async fn a_rollback_that_lowers_low_causes_a_reload() {
    let journal = TestJournal::new(true);
    let active = Server::start(&journal, 1).await;
    active.add(1).await;
    active.add_garbage(10).await;
    let replica = copy_of(&journal);
    let before = newest(&replica).await;
    active.add_garbage(6).await;
    let low = newest(&journal).await.low;
    assert!(
        before.low == 0 && (4..before.id.number).contains(&low),
        "{low}, {before:?}"
    );

    journal.state().page_entries = Some(1);
    journal.state().read_faults = [ReadFault::None, ReadFault::Hanging].into();
    let standby = journal.start_server(2).await;
    sleep(SECOND).await;
    replace(&journal, &replica);
    check_records(&standby, &[1]).await;
}

/// Goal: the headers of a server that has followed a compaction do not name deleted entries.
#[tokio::test(start_paused = true)]
async fn a_cold_start_can_follow_a_warm_takeover() {
    let (journal, active, standby) = start_pair().await;
    // The new server's first entry would repair a stale `low` by compaction, unless the live records have grown.
    for _ in 0..8 {
        active.add_garbage(2).await;
        active.idle(SECOND).await;
    }
    active.put(GARBAGE, &"k".repeat(2_000_000)).await;
    active.idle(SECOND).await;
    let low = newest(&journal).await.low;
    assert!(low > 0 && journal.state().entries.first().is_some_and(|(id, _)| id.number > 0));

    let second = Server::take_over(standby).await;
    assert!(newest(&journal).await.low >= low);
    second.add(2).await;
    second.store.close().await;
    check_records(&journal.start_server(3).await, &[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn trimming_can_overtake_a_standby() {
    // The entries are deleted between two polls, or between a poll and its read.
    for read_time in [Duration::ZERO, SECOND] {
        let (journal, active, standby) = start_pair().await;
        journal.state().read_time = read_time;
        active.add(2).await;
        active.idle(SECOND / 2).await;
        active.add_garbage(40).await;
        active.add(3).await;
        journal.state().read_time = Duration::ZERO;
        active.idle(2 * SECOND).await;

        journal.state().reads.clear();
        check_records(&standby, &[1, 2, 3]).await;
        assert!(journal.state().reads.len() <= 1, "the standby had not caught up again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_read_delays_neither_a_takeover_nor_a_shutdown() {
    for is_closed in [false, true] {
        let (journal, active, standby) = start_pair().await;
        journal.state().read_faults.push_back(ReadFault::Hanging);
        active.add(2).await;
        active.idle(SECOND).await;
        assert!(journal.state().read_faults.is_empty());

        if is_closed {
            timeout(SECOND / 100, standby.close()).await.expect("it closes at once");
        } else {
            check_records(&standby, &[1, 2]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_read_during_a_takeover_causes_a_reload() {
    let (journal, active, standby) = start_pair().await;
    journal.state().read_faults = [ReadFault::Hanging, ReadFault::Failed].into();
    active.add(2).await;

    check_records(&standby, &[1, 2]).await;
    assert_eq!(journal.state().reads.last(), Some(&0));
}

/// Goal: an entry that cannot be read causes few reloads, and no longer matters once it has been trimmed.
#[tokio::test(start_paused = true)]
async fn a_damaged_entry_is_not_read_in_a_loop() {
    let (journal, active, standby) = start_pair().await;
    active.add(2).await;
    journal.state().entries.last_mut().expect("an entry").1.push(0);
    active.idle(120 * SECOND).await;
    journal.state().reads.clear();
    active.idle(300 * SECOND).await;
    let reads = journal.state().reads.len();
    assert!((1..=6).contains(&reads), "{reads} reads");

    active.add_garbage(40).await;
    check_records(&standby, &[1, 2]).await;
}
