//! The rules of the journal, with a journal in memory. The time is simulated, so that the tests do not wait.

#![expect(clippy::expect_used, reason = "tests")]

mod commit_delay;
mod conflicts;
mod failover;
mod loading;
mod rollbacks;
mod warm_standby;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::grpc::server_info::server_info;
use ticketlock::internals::service::{Clock, IdSource, NoObserver, RenewedLease, Service};
use ticketlock::internals::status::ApiError;
use ticketlock::internals::store::journal::{
    DriverError, EntryHeader, EntryId, JournalDriver, JournalOptions, JournalStore, StoreIdentity, first_entry,
};
use ticketlock::internals::store::{Commit, CommitCallback, Role, Store, StoreError};
use ticketlock_core::command::{LockRequest, Renew, TryReply};
use ticketlock_core::record::Change;
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::LockSpec;
use tokio::time::{Instant, sleep, timeout};

const START_SECONDS: u64 = 1_000;
/// The first number of a counter at this time.
const START_MARK: u64 = START_SECONDS << 20;

/// The result of the next append.
enum AppendFault {
    /// The entry is written, but the result is lost.
    ResultLost,
    /// The database does not respond.
    Hanging,
}

/// The result of a read of entries.
#[derive(Clone, Copy)]
enum ReadFault {
    None,
    Failed,
    Hanging,
    /// The read reaches a primary that has been replaced, but is still running.
    FormerPrimary,
}

#[derive(Default)]
struct JournalState {
    entries: Vec<(EntryId, Vec<u8>)>,
    /// The entries that [`ReadFault::FormerPrimary`] reads.
    former_entries: Vec<(EntryId, Vec<u8>)>,
    /// All attempts to append an entry.
    attempts: Vec<Vec<u8>>,
    faults: VecDeque<AppendFault>,
    active_time: Duration,
    /// The time for loading the journal.
    read_time: Duration,
    /// The time for writing one byte.
    byte_time: Duration,
    /// The time that every append takes, regardless of its size.
    sync_time: Duration,
    /// Reads of the newest entry return the one with this index instead.
    outdated: Option<usize>,
    /// The first entry number of each read so far.
    reads: Vec<u64>,
    /// The maximum number of entries that a read returns.
    page_entries: Option<usize>,
    /// The results of the next reads.
    read_faults: VecDeque<ReadFault>,
}

/// A journal in memory, which several servers can use.
#[derive(Clone, Default)]
struct TestJournal {
    state: Arc<Mutex<JournalState>>,
    is_shared: bool,
}

impl TestJournal {
    fn new(is_shared: bool) -> Self {
        Self::with_shards(is_shared, ShardCount::new(1).expect("a power of two"))
    }

    fn with_shards(is_shared: bool, shards: ShardCount) -> Self {
        let store = StoreIdentity {
            store_id: [1; 16],
            shards,
            base: START_MARK,
        };
        let journal = Self {
            is_shared,
            ..Self::default()
        };
        journal
            .state()
            .entries
            .push((EntryId::default(), first_entry(store, &[])));
        journal
    }

    fn state(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock().expect("no test panics with the lock")
    }

    fn fail_next(&self, fault: AppendFault) {
        self.state().faults.push_back(fault);
    }

    /// Returns the entries from number `from` on, as one read sees them.
    async fn snapshot_from(&self, from: u64) -> Result<Vec<(EntryId, Vec<u8>)>, DriverError> {
        self.state().reads.push(from);
        let fault = self.state().read_faults.pop_front();
        match fault {
            Some(ReadFault::Failed) => return Err(DriverError::Unknown("the connection was lost".to_owned())),
            Some(ReadFault::Hanging) => std::future::pending().await,
            Some(ReadFault::None | ReadFault::FormerPrimary) | None => {}
        }
        let read_time = self.state().read_time;
        sleep(read_time).await;

        let state = self.state();
        let entries = match fault {
            Some(ReadFault::FormerPrimary) => &state.former_entries,
            _ => &state.entries,
        };
        Ok(entries.iter().filter(|(id, _)| id.number >= from).cloned().collect())
    }

    fn page_of(&self, entries: &[(EntryId, Vec<u8>)]) -> Vec<Vec<u8>> {
        let page = entries.iter().take(self.state().page_entries.unwrap_or(usize::MAX));
        page.map(|(_, entry)| entry.clone()).collect()
    }

    /// Starts a server. `seed` determines its ids.
    async fn start_server(&self, seed: u64) -> JournalStore {
        let options = JournalOptions {
            name: "test",
            durability: "kept in memory",
            address: format!("http://server-{seed}"),
            unix_seconds: || START_SECONDS,
            has_thread: false,
        };
        let store = JournalStore::start(None, self.clone(), options, Clock::new(), IdSource::seeded(seed));
        store.await.expect("the journal is readable")
    }

    async fn start_service(&self, seed: u64) -> Service {
        let config = Arc::new(ServerConfig {
            shards: ShardCount::new(1).expect("a power of two"),
            ..ServerConfig::default()
        });
        let (store, ids) = (Arc::new(self.start_server(seed).await), IdSource::seeded(seed));
        let service = Service::start(store, config, Clock::new(), ids, Arc::new(NoObserver));
        service.await.expect("the journal is readable")
    }
}

impl JournalDriver for TestJournal {
    fn is_shared(&self) -> bool {
        self.is_shared
    }

    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        let state = self.state();
        let index = state.outdated.unwrap_or(state.entries.len() - 1);
        let (_, newest) = state.entries.get(index).expect("at least the first entry");
        let mut header = EntryHeader::decode(newest)?.0;
        header.active_time = header.active_time.max(state.active_time);
        Ok(header)
    }

    async fn append(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        let fault = {
            let mut state = self.state();
            state.attempts.push(entry.to_vec());
            state.faults.pop_front()
        };
        if matches!(fault, Some(AppendFault::Hanging)) {
            std::future::pending::<()>().await;
        }
        let transfer_time = self.state().byte_time * u32::try_from(entry.len()).expect("a small entry");
        let write_time = transfer_time + self.state().sync_time;
        if !write_time.is_zero() {
            sleep(write_time).await;
        }
        let mut state = self.state();
        let newest = state.entries.last().expect("at least the first entry").0;
        if newest == after {
            state.entries.push((id, entry.to_vec()));
        } else if newest != id {
            return Err(DriverError::Taken);
        }
        match fault {
            Some(_) => Err(DriverError::Unknown("the connection was lost".to_owned())),
            None => Ok(()),
        }
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        let entries = self.snapshot_from(from).await?;
        Ok(self.page_of(&entries))
    }

    async fn read_after(&self, last: EntryId) -> Result<Vec<Vec<u8>>, DriverError> {
        Ok(match self.snapshot_from(last.number).await?.split_first() {
            Some(((id, _), later)) if *id == last => self.page_of(later),
            _ => Vec::new(),
        })
    }

    async fn trim(&self, low: u64, _because: EntryId) {
        self.state().entries.retain(|(id, _)| id.number >= low);
    }

    fn set_active_time(&self, active_time: Duration) {
        self.state().active_time = active_time;
    }
}

/// Starts a commit. An empty commit is a reply to an operation without changes.
fn commit(store: &JournalStore, epoch: u64, changes: Vec<Change>) -> impl Future<Output = Result<(), StoreError>> {
    let (callback, result) = CommitCallback::channel();
    store.commit(Commit::new(0, epoch, changes), callback);
    result
}

/// Waits until this server is active, and returns the epoch of its shard and the last mark.
async fn acquire(store: &JournalStore) -> (u64, u64) {
    let acquired = store.acquire(0).await.expect("the server is active");
    (acquired.epoch, acquired.records.mark)
}

fn is_active(store: &JournalStore) -> bool {
    *store.info().role().expect("a shared journal").borrow() == Role::Active
}

/// With a sync for each shard, a restart on a slow disk would outlast short leases.
#[tokio::test(start_paused = true)]
async fn the_shards_of_a_starting_server_share_one_entry() {
    let config = Arc::new(ServerConfig::default());
    let journal = TestJournal::with_shards(false, config.shards);
    let store = Arc::new(journal.start_server(1).await);
    acquire(&store).await;
    let entries = journal.state().entries.len();

    let service = Service::start(store, config, Clock::new(), IdSource::seeded(1), Arc::new(NoObserver));
    service.await.expect("the journal is readable");
    assert_eq!(journal.state().entries.len(), entries + 1);
}

/// Rule 1: replies without changes also need a confirmed entry, because another server may have taken over in the meantime.
#[tokio::test(start_paused = true)]
async fn a_reply_without_changes_waits_for_an_entry() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, _) = acquire(&store).await;
    let entries = journal.state().entries.len();
    assert_eq!(commit(&store, epoch, Vec::new()).await, Ok(()));
    assert!(journal.state().entries.len() > entries);
    journal.fail_next(AppendFault::Hanging);
    let reply = timeout(Duration::from_secs(1), commit(&store, epoch, Vec::new())).await;
    assert!(reply.is_err(), "the database has not confirmed anything");
}

/// Rule 1 also applies to a renewal that changes nothing.
#[tokio::test(start_paused = true)]
async fn a_renewal_only_waits_for_a_shared_journal() {
    for is_shared in [false, true] {
        let journal = TestJournal::new(is_shared);
        let service = journal.start_service(1).await;
        wait_until_async("the service is ready", async || service.ready().is_ok()).await;
        let request = |key: &str| LockRequest::new(LockSpec::exclusive(key, "owner"), Duration::from_secs(30));
        let Ok(TryReply::Granted(grant)) = service.try_lock(request("held")).await else {
            panic!("the lock is free");
        };

        journal.fail_next(AppendFault::Hanging);
        let moment = Duration::from_millis(300);
        assert!(timeout(moment, service.try_lock(request("other"))).await.is_err());
        let renew = Renew {
            key: "held".into(),
            owner: "owner".into(),
            token: grant.token,
            ..Renew::default()
        };
        let answer = timeout(moment, service.renew_leases(vec![renew])).await.ok();
        let renewed = Ok(vec![Some(RenewedLease {
            left: grant.ttl,
            revoke: None,
        })]);
        assert_eq!(answer, (!is_shared).then_some(renewed));
    }
}

/// Rule 2: if the result of an append is unknown, the same entry is repeated, and another one must confirm it.
#[tokio::test(start_paused = true)]
async fn an_unknown_result_is_repeated_and_confirmed() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, mark) = acquire(&store).await;
    let before = journal.state().attempts.len();
    journal.fail_next(AppendFault::ResultLost);
    assert_eq!(commit(&store, epoch, vec![Change::Mark(mark + 1)]).await, Ok(()));
    let state = journal.state();
    let [first, second, third, ..] = state.attempts.get(before..).expect("attempts") else {
        panic!("only {} attempts", state.attempts.len() - before);
    };
    assert_eq!(first, second);
    let number = |entry: &[u8]| EntryHeader::decode(entry).expect("an entry").0.id.number;
    assert_eq!(number(third), number(first) + 1);
}

#[tokio::test(start_paused = true)]
async fn a_follow_up_to_a_slow_commit_joins_the_next_entry() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, _) = acquire(&store).await;
    let entry_bytes = journal.state().attempts.last().expect("an entry").len();
    journal.state().byte_time = Duration::from_millis(1_300) / u32::try_from(entry_bytes).expect("a small entry");
    let entries = journal.state().entries.len();

    let first = commit(&store, epoch, Vec::new());
    let round_trip = Duration::from_millis(10);
    sleep(round_trip).await;
    store.heartbeat();
    assert_eq!(first.await, Ok(()));

    sleep(round_trip).await;
    assert_eq!(commit(&store, epoch, Vec::new()).await, Ok(()));
    assert_eq!(journal.state().entries.len(), entries + 2);
}

/// Rule 3: the abandoned entry can be committed while its server tries to resume. That costs no further period of silence.
#[tokio::test(start_paused = true)]
async fn a_server_resumes_at_once_after_its_late_entry() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, _) = acquire(&store).await;
    let abandoned = journal.state().attempts.len();
    journal.state().byte_time = Duration::from_millis(1);
    journal.fail_next(AppendFault::Hanging);
    assert!(commit(&store, epoch, Vec::new()).await.is_err());
    let role = store.info().role().expect("a shared journal").borrow().clone();
    let active_address = "".into();
    assert_eq!(role, Role::Standby { active_address }, "it must not name itself");

    {
        let mut state = journal.state();
        assert_eq!(state.attempts.len(), abandoned + 2, "the server is taking over");
        let entry = state.attempts.get(abandoned).expect("an attempt").clone();
        let (header, _) = EntryHeader::decode(&entry).expect("an entry");
        state.entries.push((header.id, entry));
    }
    let resumed = timeout(Duration::from_secs(1), acquire(&store)).await;
    resumed.expect("the server does not wait for silence");
}

/// Rule 3: a server stops being active if the database does not respond for two seconds. The result of its last commits is unknown.
#[tokio::test(start_paused = true)]
async fn a_silent_database_ends_the_active_role() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, mark) = acquire(&store).await;
    journal.fail_next(AppendFault::Hanging);
    let started = Instant::now();
    let result = commit(&store, epoch, vec![Change::Mark(mark + 1)]).await;
    assert!(matches!(result, Err(StoreError::Unknown(_))), "{result:?}");
    assert!(
        started.elapsed() <= Duration::from_millis(2_100),
        "{:?}",
        started.elapsed()
    );
    // Nobody else has taken over, so it becomes active again without waiting. The shard must be loaded again.
    acquire(&store).await;
    assert!(
        started.elapsed() <= Duration::from_millis(2_100),
        "{:?}",
        started.elapsed()
    );
    assert_eq!(commit(&store, epoch, Vec::new()).await, Err(StoreError::Fenced));
}

/// Rule 3: a server that was replaced notices it with its next entry.
#[tokio::test(start_paused = true)]
async fn a_replaced_server_changes_nothing() {
    let journal = TestJournal::new(true);
    let (first, second) = (journal.start_server(1).await, journal.start_server(2).await);
    let (epoch, mark) = acquire(&first).await;
    let started = Instant::now();
    // The first server sends no heartbeats, as if it was paused.
    acquire(&second).await;
    let took = started.elapsed();
    assert!((2..3).contains(&took.as_secs()), "{took:?}");
    let entries = journal.state().entries.len();
    let late = commit(&first, epoch, vec![Change::Mark(mark + 1)]).await;
    assert!(matches!(late, Err(StoreError::Unknown(_))), "{late:?}");
    assert_eq!(journal.state().entries.len(), entries);
    assert!(!is_active(&first) && is_active(&second));
}

/// A standby does not take over while the active server sends heartbeats, and takes over at once after a clean shutdown.
#[tokio::test(start_paused = true)]
async fn a_standby_waits_for_silence_or_a_shutdown() {
    let journal = TestJournal::new(true);
    let first = journal.start_server(1).await;
    acquire(&first).await;
    let second = journal.start_server(2).await;
    for _ in 0..25 {
        first.heartbeat();
        sleep(Duration::from_millis(400)).await;
    }
    assert!(is_active(&first) && !is_active(&second));
    let standby = Role::Standby {
        active_address: "http://server-1".into(),
    };
    assert_eq!(*second.info().role().expect("a shared journal").borrow(), standby);
    first.close().await;
    let started = Instant::now();
    acquire(&second).await;
    assert!(
        started.elapsed() < Duration::from_millis(500),
        "{:?}",
        started.elapsed()
    );
}

/// Clients send their calls as soon as a server says that it is active, and do not repeat a refused query for long.
#[tokio::test(start_paused = true)]
async fn a_server_accepts_calls_when_it_says_that_it_is_active() {
    let config = Arc::new(ServerConfig::default());
    let journal = TestJournal::with_shards(true, config.shards);
    let first = journal.start_server(1).await;
    acquire(&first).await;
    let second = Arc::new(journal.start_server(2).await);
    let service = Service::start(second, config, Clock::new(), IdSource::seeded(1), Arc::new(NoObserver));
    let service = service.await.expect("it starts as a standby");
    assert!(!server_info(&service, None).active);

    // The shards open with an entry of their own, after the take-over.
    journal.state().byte_time = Duration::from_millis(1);
    first.close().await;
    while !server_info(&service, None).active {
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(service.ready(), Ok(()));
}

/// A standby never takes over a journal that it cannot read.
#[tokio::test(start_paused = true)]
async fn a_journal_of_a_newer_format_is_left_alone() {
    let journal = TestJournal::new(true);
    let active = journal.start_server(1).await;
    acquire(&active).await;
    let standby = journal.start_server(2).await;
    let entries = {
        let mut state = journal.state();
        let (_, entry) = state.entries.last_mut().expect("at least the first entry");
        // The header starts with its length, and the number and value of its first field, the format.
        *entry.get_mut(2).expect("the format") = 99;
        state.entries.len()
    };
    let acquired = timeout(Duration::from_secs(60), standby.acquire(0)).await;
    assert!(acquired.is_err() && journal.state().entries.len() == entries);
}

/// Rule 5: tokens grow, although the database has lost the last entries and the clock is behind.
#[tokio::test(start_paused = true)]
async fn tokens_grow_although_entries_are_lost() {
    let journal = TestJournal::new(true);
    let store = journal.start_server(1).await;
    let (epoch, mark) = acquire(&store).await;
    assert!(mark >= START_MARK);
    let recorded = mark + 1_000_000;
    assert_eq!(commit(&store, epoch, vec![Change::Mark(recorded)]).await, Ok(()));
    let entries = journal.state().entries.clone();
    let lost = recorded + 100_000;
    assert_eq!(commit(&store, epoch, vec![Change::Mark(lost)]).await, Ok(()));
    drop(store);
    journal.state().entries = entries;
    let (_, after) = acquire(&journal.start_server(2).await).await;
    assert!(after > lost, "{after} after {lost}");
}

/// Rule 7: although the server is restarted twice per lease, the lock of a client that does not return is released after two leases and
/// the time for reconnecting.
#[tokio::test(start_paused = true)]
async fn restarts_do_not_keep_the_locks_of_dead_clients() {
    let ttl = Duration::from_secs(30);
    let journal = TestJournal::new(false);
    let limit = ttl * 2 + ServerConfig::default().core.recovery_grace;
    let started = Instant::now();
    for seed in 1.. {
        let service = journal.start_service(seed).await;
        if seed == 1 {
            let request = LockRequest::new(LockSpec::exclusive("k", "dead"), ttl);
            service.try_lock(request).await.expect("the lock is free");
        }
        sleep(ttl / 2).await;
        let view = service.read_key("k", 1, None).await.expect("the shard responds");
        if view.holders.is_empty() {
            break;
        }
        assert!(started.elapsed() < limit, "still held after {:?}", started.elapsed());
        // Without a graceful shutdown, which would write another entry.
        service.store().close().await;
    }
    assert!(started.elapsed() >= ttl);
}

/// Rule 7: no client can reach a server that loads its journal, so this time is not deducted from leases at the next start.
#[tokio::test(start_paused = true)]
async fn a_slow_start_does_not_shorten_leases() {
    let journal = TestJournal::new(false);
    let request = LockRequest::new(LockSpec::exclusive("k", "silent"), Duration::from_secs(30));
    let service = journal.start_service(1).await;
    service.try_lock(request).await.expect("the lock is free");
    service.store().close().await;
    let mut ends = Vec::new();
    for (seed, read_time) in [(2, Duration::from_secs(10)), (3, Duration::ZERO)] {
        journal.state().read_time = read_time;
        let service = journal.start_service(seed).await;
        sleep(Duration::from_secs(1)).await;
        let view = service.read_key("k", 1, None).await.expect("the shard responds");
        ends.extend(view.holders.iter().map(|holder| Instant::now() + holder.lease_left));
        service.store().close().await;
    }
    assert!(ends.len() == 2 && ends.is_sorted(), "{ends:?}");
}

/// A slow store gets ten times the requests that it can write. Only new ones are refused, renewals stay quick, and the store is kept busy.
#[tokio::test(start_paused = true)]
async fn overload_only_refuses_new_locks() {
    let request = |key: String| LockRequest::new(LockSpec::exclusive(key, "owner"), Duration::from_secs(60));
    let journal = TestJournal::new(true);
    let service = journal.start_service(1).await;
    wait_until_async("the service is ready", async || service.ready().is_ok()).await;
    let Ok(TryReply::Granted(grant)) = service.try_lock(request("held".to_owned())).await else {
        panic!("the lock is free");
    };
    // A grant has about 100 bytes, so the store takes about 1,000 in a second.
    journal.state().byte_time = Duration::from_micros(10);
    let (started, mut requests) = (Instant::now(), Vec::new());
    for number in 0..50_000 {
        let (service, key, token) = (service.clone(), format!("load/{number}"), grant.token);
        requests.push(tokio::spawn(async move {
            sleep(Duration::from_micros(100) * number).await;
            if number % 1_000 != 0 {
                return service.try_lock(request(key)).await.map(drop);
            }
            let (key, owner, ttl, sent) = ("held".into(), "owner".into(), None, Instant::now());
            let renewed = service
                .renew_leases(vec![Renew {
                    key,
                    owner,
                    token,
                    ttl,
                    ..Renew::default()
                }])
                .await;
            assert!(matches!(renewed.as_deref(), Ok([Some(_)])), "{renewed:?}");
            assert!(sent.elapsed() < Duration::from_secs(3), "{:?}", sent.elapsed());
            Ok(())
        }));
    }
    let mut refused = 0;
    for request in requests {
        match request.await.expect("the renewals succeed") {
            Ok(()) => {}
            Err(ApiError::StoreOverloaded) => refused += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(refused > 30_000, "{refused}");
    let written: usize = journal.state().attempts.iter().map(Vec::len).sum();
    assert!(
        written as f64 * 1e-5 > started.elapsed().as_secs_f64() * 0.9,
        "{written}"
    );
    assert!(service.try_lock(request("later".to_owned())).await.is_ok());
}
