//! A store for tests, which wraps another store and simulates failures on demand.
//!
//! A test uses [`Faults`] to delay commits until it releases them (those of different shards in any order), or to let
//! the next commits or shard acquisitions fail. A failed commit can be refused, or its result can be unknown, whether
//! it was written or not. Without faults, the store behaves like the wrapped one.

use std::collections::VecDeque;
use std::sync::Arc;

use ticketlock::internals::store::{
    AcquiredShard, BoxFuture, Commit, CommitCallback, HistoryQuery, MemoryStore, Role, Store, StoreError, StoreInfo,
    StoreLoad, StoreStatus, StoredAccess, StoredHistory, StoredPause,
};
use ticketlock::internals::sync::{Handle, Mutex, Notify, watch};
use ticketlock_core::record::{Change, NumberedRecord, Records};

/// Wraps a store, and simulates the failures that are set by [`Faults`].
pub struct FaultyStore<S> {
    inner: Arc<S>,
    info: StoreInfo,
    faults: Faults,
}

/// The way in which a commit fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The commit is not written, and the store reports that.
    Unavailable,
    /// The commit is written, but its result is unknown.
    UnknownApplied,
    /// The commit is not written, but its result is unknown.
    UnknownNotApplied,
    /// The commit is refused because another server has acquired the shard.
    Fenced,
}

/// Controls the failures of a [`FaultyStore`]. Clones control the same store.
#[derive(Clone, Default)]
pub struct Faults {
    plan: Arc<Mutex<FaultPlan>>,
    /// Notified whenever a commit or a shard acquisition has arrived.
    arrived: Arc<Notify>,
}

#[derive(Default)]
struct FaultPlan {
    /// The shards whose commits are delayed.
    delayed_shards: Vec<u32>,
    /// The commits of all shards are delayed.
    delays_all: bool,
    /// The delayed commits with their shards, in the order of their arrival.
    held: VecDeque<(u32, HeldCommit)>,
    /// The faults of the next commits.
    commit_faults: VecDeque<Fault>,
    /// The errors of the next shard acquisitions.
    acquire_errors: VecDeque<StoreError>,
    /// Commits report their results asynchronously, from a separate task.
    defers_results: bool,
    is_full: bool,
    keeps_commit_order: bool,
    /// Shard acquisitions return no records, and the mark of a new store.
    forgets_records: bool,

    /// Selects the records that commits leave out.
    drops_record: Option<fn(&NumberedRecord) -> bool>,
    /// Replaces the role that the wrapped store reports.
    role: Option<watch::Sender<Role>>,
    commits_seen: u64,
    acquires_seen: u64,
}

impl<S: Store> FaultyStore<S> {
    #[must_use]
    pub fn new(inner: S, faults: Faults) -> Self {
        let mut info = inner.info().clone();
        info.name = "faulty";
        {
            let plan = faults.plan.lock();
            info.keeps_commit_order = plan.keeps_commit_order;
            info.role = plan.role.as_ref().map(watch::Sender::subscribe).or(info.role);
        }
        Self {
            inner: Arc::new(inner),
            info,
            faults,
        }
    }
}

impl Faults {
    /// Delays all further commits of `shard` until they are released.
    pub fn hold_commits(&self, shard: u32) {
        self.plan.lock().delayed_shards.push(shard);
    }

    /// Delays all further commits until they are released.
    pub fn hold_all_commits(&self) {
        self.plan.lock().delays_all = true;
    }

    /// Releases all delayed commits in their order, and delays no further ones.
    pub fn release_all_commits(&self) {
        let mut plan = self.plan.lock();
        plan.delayed_shards.clear();
        plan.delays_all = false;
        let held = std::mem::take(&mut plan.held);
        drop(plan);
        held.into_iter().for_each(|(_, commit)| commit(None));
    }

    /// Releases the oldest delayed commit of `shard`, which fails if `fault` is set. Returns false if there is none.
    pub fn release_commit(&self, shard: u32, fault: Option<Fault>) -> bool {
        let mut plan = self.plan.lock();
        let found = plan.held.iter().position(|(held, _)| *held == shard);
        let held = found.and_then(|index| plan.held.remove(index));
        drop(plan);
        let Some((_, commit)) = held else { return false };
        commit(fault);
        true
    }

    /// Returns the shard of each delayed commit, in the order of their arrival.
    #[must_use]
    pub fn held_commits(&self) -> Vec<u32> {
        self.plan.lock().held.iter().map(|(shard, _)| *shard).collect()
    }

    /// Waits until a commit of `shard` is delayed.
    pub async fn until_commit_held(&self, shard: u32) {
        self.until(|plan| plan.held.iter().any(|(held, _)| *held == shard))
            .await;
    }

    /// Lets the next `count` commits fail.
    pub fn fail_commits(&self, count: usize, fault: Fault) {
        self.plan.lock().commit_faults.extend(std::iter::repeat_n(fault, count));
    }

    /// Discards the failures that have not happened yet.
    pub fn heal(&self) {
        let mut plan = self.plan.lock();
        plan.commit_faults.clear();
        plan.acquire_errors.clear();
    }

    /// Lets the next `count` shard acquisitions fail.
    pub fn fail_acquires(&self, count: usize, error: &StoreError) {
        self.plan
            .lock()
            .acquire_errors
            .extend(std::iter::repeat_n(error.clone(), count));
    }

    /// From now on, commits report a success without storing the records that `is_dropped` selects.
    pub fn drop_records(&self, is_dropped: fn(&NumberedRecord) -> bool) {
        self.plan.lock().drops_record = Some(is_dropped);
    }

    /// Makes the store report that it is full.
    pub fn set_full(&self, is_full: bool) {
        self.plan.lock().is_full = is_full;
    }

    /// From now on, [`Store::acquire`] returns no records and a counter that starts from the beginning.
    pub fn forget_records(&self) {
        self.plan.lock().forgets_records = true;
    }

    /// From now on, commits report their results asynchronously, from a separate task.
    pub fn defer_results(&self) {
        self.plan.lock().defers_results = true;
    }

    /// Lets shards start a commit before the previous one has ended. The test has to release them in their order.
    /// Call this before the store is created.
    pub fn keep_commit_order(&self) {
        self.plan.lock().keeps_commit_order = true;
    }

    /// Makes the store a shared one, on which the server has this role. Call it first before the store is created.
    pub fn set_role(&self, role: Role) {
        let mut plan = self.plan.lock();
        let sender = plan.role.get_or_insert_with(|| watch::Sender::new(Role::Active));
        sender.send_replace(role);
    }

    /// The number of commits so far.
    #[must_use]
    pub fn commits_seen(&self) -> u64 {
        self.plan.lock().commits_seen
    }

    /// The number of shard acquisitions so far, including those that have failed.
    #[must_use]
    pub fn acquires_seen(&self) -> u64 {
        self.plan.lock().acquires_seen
    }

    /// Waits until there were `count` shard acquisitions since the start.
    pub async fn until_acquires(&self, count: u64) {
        self.until(|plan| plan.acquires_seen >= count).await;
    }

    async fn until(&self, condition: impl Fn(&FaultPlan) -> bool) {
        loop {
            // Order: register for notifications before the check, so that none is missed.
            let arrived = self.arrived.notified();
            if condition(&self.plan.lock()) {
                return;
            }
            arrived.await;
        }
    }

    /// Executes a commit as planned: now, in a task, or when it is released.
    fn run_commit(&self, shard: u32, commit: HeldCommit) {
        let mut plan = self.plan.lock();
        plan.commits_seen += 1;
        let fault = plan.commit_faults.pop_front();
        let is_delayed = plan.delays_all || plan.delayed_shards.contains(&shard);
        if fault.is_none() && is_delayed {
            plan.held.push_back((shard, commit));
            drop(plan);
        } else if plan.defers_results {
            drop(plan);
            Handle::current().spawn(async move { commit(fault) });
        } else {
            drop(plan);
            commit(fault);
        }
        self.arrived.notify_waiters();
    }
}

/// A function that executes a commit. It fails if a fault is passed.
type HeldCommit = Box<dyn FnOnce(Option<Fault>) + Send>;

impl<S: Store> Store for FaultyStore<S> {
    fn info(&self) -> &StoreInfo {
        &self.info
    }

    fn status(&self) -> StoreStatus {
        let mut status = self.inner.status();
        status.is_full |= self.faults.plan.lock().is_full;
        status
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.free_bytes()
    }

    fn load(&self, unsent: usize) -> StoreLoad {
        if self.faults.plan.lock().is_full {
            return StoreLoad::Full;
        }
        self.inner.load(unsent)
    }

    fn acquire(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        let (fault, forgets_records) = {
            let mut plan = self.faults.plan.lock();
            plan.acquires_seen += 1;
            (plan.acquire_errors.pop_front(), plan.forgets_records)
        };
        self.faults.arrived.notify_waiters();
        match fault {
            Some(error) => Box::pin(std::future::ready(Err(error))),
            None if forgets_records => Box::pin(async move {
                let mut acquired = self.inner.acquire(shard).await?;
                acquired.records = Records {
                    mark: acquired.records.base,
                    base: acquired.records.base,
                    ..Records::default()
                };
                Ok(acquired)
            }),
            None => self.inner.acquire(shard),
        }
    }

    fn commit(&self, mut commit: Commit, callback: CommitCallback) {
        if let Some(is_dropped) = self.faults.plan.lock().drops_record {
            commit
                .changes
                .retain(|change| !matches!(change, Change::PutNumbered(record) if is_dropped(record)));
        }

        let shard = commit.shard;
        let inner = Arc::clone(&self.inner);
        let write = move |fault| match fault {
            None => inner.commit(commit, callback),
            Some(fault @ Fault::UnknownApplied) => {
                let hidden = CommitCallback::new(move |_| callback.report(Err(error_of(fault))));
                inner.commit(commit, hidden);
            }
            Some(fault) => callback.report(Err(error_of(fault))),
        };
        self.faults.run_commit(shard, Box::new(write));
    }

    /// A shard would commit to the memory store directly, without the faults.
    fn as_memory(&self) -> Option<&MemoryStore> {
        None
    }

    fn heartbeat(&self) {
        self.inner.heartbeat();
    }

    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<StoredHistory, StoreError>> {
        self.inner.history(query)
    }

    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        self.inner.backup()
    }

    fn set_access(&self, access: StoredAccess) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.set_access(access)
    }

    fn pause(&self) -> Option<StoredPause> {
        self.inner.pause()
    }

    fn end_pause(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        self.inner.end_pause()
    }

    fn end_doubt(&self) {
        self.inner.end_doubt();
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }
}

fn error_of(fault: Fault) -> StoreError {
    match fault {
        Fault::Unavailable => StoreError::Unavailable("simulated failure".into()),
        Fault::UnknownApplied | Fault::UnknownNotApplied => StoreError::Unknown("simulated failure".into()),
        Fault::Fenced => StoreError::Fenced,
    }
}
