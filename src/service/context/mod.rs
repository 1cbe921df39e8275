//! The objects that all shards and streams of a server share: store, configuration, clock, random numbers, observer and
//! tasks.

pub(in crate::service) mod latest_requests;
pub(in crate::service) mod monitored_jobs;
pub mod observer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use latest_requests::LatestRequests;
use monitored_jobs::{MonitoredJob, MonitoredJobs};
use observer::Observer;

use ticketlock_core::Shard as Rules;
use ticketlock_core::job::Run;
use ticketlock_core::output::{Availability, KeyDetails, KeyView};
use ticketlock_core::types::Time;

use crate::config::limits::Limits;
use crate::config::{ServerConfig, ServerOptions};
use crate::status::ApiError;
use crate::store::Store;
use crate::store::maintenance::Maintenance;
use crate::sync::{AsyncMutex, AtomicBool, AtomicU64, Handle, Mutex, Notify, Ordering, watch};
use crate::system::clock::Clock;
use crate::system::random::IdSource;

/// The time that is reserved for each key, holder or waiter that is read. It is longer than the read itself, so that
/// there is time for other work.
const READ_TIME: Duration = Duration::from_micros(6);
/// After a pause, reads of this duration in total need not wait.
const READ_BURST_NANOS: u64 = 20_000_000;

/// The time after a crash in which nothing is granted, because the store may have forgotten locks.
#[derive(Clone, Copy)]
pub(in crate::service) struct Pause {
    /// The longest lease of those locks.
    pub(in crate::service) bound: Duration,
    pub(in crate::service) end: Time,
}

/// All that a read tells about one key. Only [`Context::read_key`] creates it.
pub(crate) struct KeyState {
    pub view: KeyView,
    pub monitoring: Option<Box<MonitoredJob>>,
    details: KeyDetails,
}

impl KeyState {
    pub(crate) fn details(&self) -> &KeyDetails {
        &self.details
    }
}

pub(in crate::service) struct Context {
    pub(in crate::service) store: Arc<dyn Store>,
    pub(in crate::service) config: Arc<ServerConfig>,
    pub(in crate::service) options: ServerOptions,
    /// The current limits, which can change while the server runs.
    pub(in crate::service) limits: ArcSwap<Limits>,
    pub(in crate::service) clock: Clock,
    pub(in crate::service) ids: IdSource,
    /// True if other servers can use the same store.
    pub(in crate::service) is_shared: bool,
    /// The longest lease that is confirmed before its sync, if the store does that.
    pub(in crate::service) unsynced_lease_max: Option<Duration>,
    /// Set until the pause is over, and no ticket is in doubt any more.
    pub(in crate::service) pause: Mutex<Option<Pause>>,
    /// The time at which this server became active.
    pub(in crate::service) active_since: Mutex<Option<Time>>,
    /// Receives events for metrics and logs.
    pub(in crate::service) observer: Arc<dyn Observer>,
    /// The server is shutting down and accepts no new requests for locks.
    pub(in crate::service) draining: AtomicBool,
    /// Notified when a lock stream ends while the server shuts down.
    pub(in crate::service) stream_ended: Notify,
    /// Notified when a shard may have a new deadline of an operator.
    pub(in crate::service) revoke_added: Notify,
    /// Held during each change of a freeze or a pool, because those concern several shards.
    pub(in crate::service) definitions: AsyncMutex<()>,
    /// Notified when the freezes of the shards may differ.
    pub(in crate::service) freezes_changed: Notify,
    /// True if all shards are closed. The tasks of the service end then.
    pub(in crate::service) closed: watch::Sender<bool>,
    pub(in crate::service) latest_requests: Arc<LatestRequests>,
    /// The end of the latest run that has failed, in seconds since 1970. Stored runs count, so a restart does not reset
    /// it.
    pub(in crate::service) last_failure: Mutex<u64>,
    /// The same for runs that were stopped.
    pub(in crate::service) last_stop: Mutex<u64>,
    pub(in crate::service) monitored_jobs: MonitoredJobs,
    /// The end of the validity of the server's certificate, in seconds since 1970.
    pub(in crate::service) certificate_expiry: Mutex<Option<u64>>,
    /// The files that could not be loaded again, as a message calls them, with their errors.
    pub(in crate::service) reload_problems: Mutex<BTreeMap<&'static str, String>>,
    pub(in crate::service) maintenance: Maintenance,
    last_id: AtomicU64,
    /// The time until which the server has read for pages and snapshots, if each key and ticket takes [`READ_TIME`].
    reading_until: Mutex<Time>,
    /// The runtime in which tasks are started. It is stored because streams can be dropped outside of a runtime.
    tasks: Handle,
}

impl Context {
    /// Must be called within a tokio runtime.
    pub(in crate::service) fn new(
        store: Arc<dyn Store>,
        config: Arc<ServerConfig>,
        options: ServerOptions,
        clock: Clock,
        ids: IdSource,
        observer: Arc<dyn Observer>,
    ) -> Self {
        let is_shared = store.role().is_some();
        // A server with a shared store starts as a standby.
        let active_since = if is_shared { None } else { Some(clock.now()) };
        let pause = store.lost_lease_max().map(|bound| Pause {
            bound,
            end: clock.now().after(bound),
        });

        Self {
            is_shared,
            unsynced_lease_max: store.unsynced_lease_max(),
            pause: Mutex::new(pause),
            active_since: Mutex::new(active_since),
            monitored_jobs: MonitoredJobs::new(&options, &*store),
            store,
            limits: ArcSwap::from_pointee(config.limits.clone()),
            config,
            options,
            clock,
            ids,
            observer,
            draining: AtomicBool::new(false),
            stream_ended: Notify::new(),
            revoke_added: Notify::new(),
            definitions: AsyncMutex::new(()),
            freezes_changed: Notify::new(),
            closed: watch::Sender::new(false),
            latest_requests: Arc::default(),
            last_failure: Mutex::default(),
            last_stop: Mutex::default(),
            certificate_expiry: Mutex::default(),
            reload_problems: Mutex::default(),
            maintenance: Maintenance::default(),
            last_id: AtomicU64::new(0),
            reading_until: Mutex::default(),
            tasks: Handle::current(),
        }
    }

    /// Returns the error with which this server rejects requests as a standby.
    pub(in crate::service) fn standby_error(&self, active_address: Arc<str>) -> ApiError {
        ApiError::NotActive {
            active_address,
            full_reason: self.store.condition().full_reason,
        }
    }

    /// Updates `last_failure` or `last_stop` with a new or a stored run. Keys below the permanent prefixes do not
    /// count.
    pub(in crate::service) fn note_run(&self, run: &Run) {
        let last = if run.is_failure() {
            &self.last_failure
        } else if run.is_stopped {
            &self.last_stop
        } else {
            return;
        };
        if !self.options.is_permanent(&run.spec.key) {
            let mut last = last.lock();
            *last = run.unix_seconds.max(*last);
        }
    }

    /// Reads a key from the rules of its shard, with at most `waiters_limit` waiters.
    pub(in crate::service) fn read_key(
        &self,
        rules: &Rules,
        key: &str,
        waiters_limit: usize,
        caller: Option<&str>,
        now: Time,
    ) -> KeyState {
        let view = rules.get(key, waiters_limit, caller, now);
        let mut details = rules.details_of_view_at(&view, now);
        details.availability = self.availability(key, details.availability);
        let monitoring = self.monitored_job(rules, key).map(Box::new);
        KeyState {
            view,
            monitoring,
            details,
        }
    }

    /// Returns the state of a monitored job, unless its runs are in another partition.
    pub(in crate::service) fn monitored_job(&self, rules: &Rules, key: &str) -> Option<MonitoredJob> {
        if let Some(partition) = self.store.partition() {
            let assignment = &partition.known().assignment;
            if !assignment.owns(partition.name(), key) || assignment.lacks_runs(partition.name(), key) {
                return None;
            }
        }
        self.monitored_jobs.read(key, rules, &*self.store)
    }

    /// Adds to what the rules say about a key that its move to another partition keeps new requests out.
    pub(in crate::service) fn availability(&self, key: &str, by_rules: Availability) -> Availability {
        let Some(partition) = self.store.partition() else {
            return by_rules;
        };
        let known = partition.known();
        let is_moving = known.assignment.find(key).is_some_and(|(_, owner)| {
            owner.partition != partition.name() || owner.moving_to.is_some() || owner.definitions_at.is_some()
        });
        if is_moving && by_rules == Availability::Free {
            return Availability::Moving;
        }
        by_rules
    }

    /// Returns a unique id for a stream or a session.
    pub(in crate::service) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Call this after some keys, holders and waiters were read for a client. Returns the earliest time of its next
    /// read. So pages and snapshots only use a part of the server's time, however many clients read them.
    pub(in crate::service) fn next_read(&self, count: usize) -> Time {
        let mut reading_until = self.reading_until.lock();
        let begin = self.clock.now().max(*reading_until);
        *reading_until = begin.after(READ_TIME * u32::try_from(count).unwrap_or(u32::MAX));
        Time(begin.0.saturating_sub(READ_BURST_NANOS))
    }

    /// Call this after `count` keys, holders and waiters were read for a client. Waits until its next read is allowed.
    pub(in crate::service) async fn pace_reads(&self, count: usize) {
        self.clock.sleep_until(self.next_read(count)).await;
    }

    /// Runs a task that must be completed even if its client has disconnected.
    pub(in crate::service) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    pub(in crate::service) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    pub(in crate::service) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }
}
