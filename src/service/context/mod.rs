//! State shared by all shards and streams of a server: the store, configuration, clock, random number source, observer
//! and task spawner.

pub(in crate::service) mod latest_requests;
pub(in crate::service) mod monitored_jobs;
pub mod observer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use latest_requests::LatestRequests;
use monitored_jobs::MonitoredJobs;
use observer::Observer;

use ticketlock_core::Shard;
use ticketlock_core::job::{MonitoredJob, Run};
use ticketlock_core::output::{Availability, KeyView};
use ticketlock_core::types::Time;

use crate::config::ServerConfig;
use crate::config::limits::Limits;
use crate::status::ApiError;
use crate::store::maintenance::Maintenance;
use crate::store::{Failover, Store};
use crate::sync::{AsyncMutex, AtomicBool, AtomicU64, Handle, Mutex, Notify, Ordering, watch};
use crate::system::clock::Clock;
use crate::system::random::IdSource;

/// The time that the read throttle charges for each key, holder or waiter. It exceeds the actual cost of the read,
/// which leaves time for other work.
const READ_TIME: Duration = Duration::from_micros(6);
/// The read throttle's burst allowance: after an idle period, reads worth this much time are not delayed.
const READ_BURST_NANOS: u64 = 20_000_000;

/// The grant pause after a crash in which the store may have lost locks (S2).
#[derive(Clone, Copy)]
pub(in crate::service) struct Pause {
    /// The longest lease that a lost lock can have, and therefore the length of the pause.
    pub(in crate::service) bound: Duration,
    pub(in crate::service) end: Time,
}

pub(in crate::service) struct Context {
    pub(in crate::service) store: Arc<dyn Store>,
    pub(in crate::service) config: Arc<ServerConfig>,

    /// The current limits, which can change while the server runs.
    pub(in crate::service) limits: ArcSwap<Limits>,
    pub(in crate::service) clock: Clock,
    pub(in crate::service) ids: IdSource,
    /// True if other servers can use the same store.
    pub(in crate::service) is_shared: bool,
    /// Set if the store is shared.
    pub(in crate::service) failover: Option<Arc<Failover>>,
    /// True while new sessions and lock calls should wait for this server's takeover.
    pub(in crate::service) holds_calls: watch::Sender<bool>,
    /// Notified when `holds_calls` may have to end: after an attempt to reopen a shard, and when a shutdown begins.
    pub(in crate::service) hold_may_end: Notify,
    /// The longest lease that may be confirmed before its fsync, or `None` if the store does not use background fsync.
    pub(in crate::service) unsynced_lease_max: Option<Duration>,
    /// The pause after a crash. Stays set until the pause is over and no ticket is in doubt.
    pub(in crate::service) pause: Mutex<Option<Pause>>,
    /// When this server became active, or `None` on a standby.
    pub(in crate::service) active_since: Mutex<Option<Time>>,
    /// Receives events for metrics and logs.
    pub(in crate::service) observer: Arc<dyn Observer>,
    /// True if the server is shutting down and rejects new lock requests.
    pub(in crate::service) draining: AtomicBool,
    /// True once a signal has asked the server to stop, so that a drain must not wait for another server.
    pub(in crate::service) is_signalled: watch::Sender<bool>,
    /// Notified when a lock stream closes during shutdown.
    pub(in crate::service) stream_ended: Notify,
    /// Notified when a shard may have a new revoke deadline (T9).
    pub(in crate::service) revoke_added: Notify,
    /// Serializes changes to freezes and pools, because they involve several shards.
    pub(in crate::service) definitions: AsyncMutex<()>,
    /// Notified when the shards' copies of the freezes may be out of sync.
    pub(in crate::service) freezes_changed: Notify,
    /// Becomes true once all shards are closed, which stops the service's background tasks.
    pub(in crate::service) closed: watch::Sender<bool>,
    pub(in crate::service) latest_requests: Arc<LatestRequests>,
    /// The Unix time at which the latest failed run ended. Includes persisted runs, so a restart does not reset it.
    pub(in crate::service) last_failure: Mutex<u64>,
    /// Like `last_failure`, but for stopped runs.
    pub(in crate::service) last_stop: Mutex<u64>,
    pub(in crate::service) monitored_jobs: MonitoredJobs,
    /// The Unix time at which the server's TLS certificate expires.
    pub(in crate::service) certificate_expiry: Mutex<Option<u64>>,
    /// The Unix time at which the first of the expiring access tokens expires.
    pub(in crate::service) token_expiry: Mutex<Option<u64>>,
    /// The error of each file that failed to reload, keyed by the file's name in the health warning.
    pub(in crate::service) reload_problems: Mutex<BTreeMap<&'static str, String>>,
    pub(in crate::service) maintenance: Maintenance,
    last_id: AtomicU64,
    /// The read throttle's virtual clock: when the page and snapshot reads so far would finish if each key and ticket
    /// took [`READ_TIME`].
    reading_until: Mutex<Time>,
    /// The runtime to spawn tasks on. Stored here because a stream can be dropped outside a runtime.
    tasks: Handle,
}

impl Context {
    /// Must be called within a tokio runtime.
    pub(in crate::service) fn new(
        store: Arc<dyn Store>,
        config: Arc<ServerConfig>,

        clock: Clock,
        ids: IdSource,
        observer: Arc<dyn Observer>,
    ) -> Self {
        let is_shared = store.info().role().is_some();
        // A server with a shared store starts as a standby.
        let active_since = if is_shared { None } else { Some(clock.now()) };
        let pause = store.info().lost_lease_max.map(|bound| Pause {
            bound,
            end: clock.now().after(bound),
        });

        Self {
            is_shared,
            failover: store.info().failover.clone(),
            holds_calls: watch::Sender::new(false),
            hold_may_end: Notify::new(),
            unsynced_lease_max: store.info().unsynced_lease_max,
            pause: Mutex::new(pause),
            active_since: Mutex::new(active_since),
            monitored_jobs: MonitoredJobs::new(&config, &*store),
            store,
            limits: ArcSwap::from_pointee(config.limits.clone()),
            config,
            clock,
            ids,
            observer,
            draining: AtomicBool::new(false),
            is_signalled: watch::Sender::new(false),
            stream_ended: Notify::new(),
            revoke_added: Notify::new(),
            definitions: AsyncMutex::new(()),
            freezes_changed: Notify::new(),
            closed: watch::Sender::new(false),
            latest_requests: Arc::default(),
            last_failure: Mutex::default(),
            last_stop: Mutex::default(),
            certificate_expiry: Mutex::default(),
            token_expiry: Mutex::default(),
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
            full_reason: self.store.status().full_reason,
        }
    }

    /// Records that this server is serving a client, so that no standby replaces it for lack of clients.
    pub(in crate::service) fn note_client(&self) {
        if let Some(failover) = &self.failover {
            failover.note_served(Duration::ZERO);
        }
    }

    /// Updates `last_failure` or `last_stop` from a new or recovered run. Ignores keys under `permanent-prefixes`.
    pub(in crate::service) fn note_run(&self, run: &Run) {
        let last = if run.is_failure() {
            &self.last_failure
        } else if run.is_stopped {
            &self.last_stop
        } else {
            return;
        };
        if self.config.is_permanent(&run.spec.key) {
            return;
        }

        if run.is_failure() {
            self.observer.failure_recorded(run);
        }
        let mut last = last.lock();
        *last = run.unix_seconds.max(*last);
    }

    /// Reads a key from its shard's state machine, with at most `waiters_limit` waiters.
    pub(in crate::service) fn read_key(
        &self,
        rules: &Shard,
        key: &str,
        waiters_limit: usize,
        caller: Option<&str>,
        now: Time,
    ) -> KeyView {
        let mut view = rules.get(key, waiters_limit, caller, now);
        view.availability = self.availability(key, view.availability);
        view.jobs.monitoring = self.monitored_job(rules, key).map(Arc::new);
        view
    }

    /// Returns the state of a monitored job, or `None` if the key is not monitored or its runs are in another
    /// partition.
    pub(in crate::service) fn monitored_job(&self, rules: &Shard, key: &str) -> Option<MonitoredJob> {
        if let Some(partition) = self.store.info().partition() {
            let assignment = &partition.known().assignment;
            if !assignment.owns(partition.name(), key) || assignment.lacks_runs(partition.name(), key) {
                return None;
            }
        }
        self.monitored_jobs.read(key, rules, &*self.store)
    }

    /// Adjusts the availability that the state machine reports for a key. A free key becomes `Moving` if it belongs to
    /// another partition or is being moved, because new requests would be rejected.
    pub(in crate::service) fn availability(&self, key: &str, by_rules: Availability) -> Availability {
        let Some(partition) = self.store.info().partition() else {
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

    /// Returns a unique ID for a stream or session.
    pub(in crate::service) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Charges the read throttle for `count` keys, holders and waiters that were read for a client, and returns the
    /// earliest time for that client's next read. This limits pages and snapshots to a fraction of the server's time,
    /// no matter how many clients read them.
    pub(in crate::service) fn next_read(&self, count: usize) -> Time {
        let mut reading_until = self.reading_until.lock();
        let begin = self.clock.now().max(*reading_until);
        *reading_until = begin.after(READ_TIME * u32::try_from(count).unwrap_or(u32::MAX));
        Time(begin.0.saturating_sub(READ_BURST_NANOS))
    }

    /// Charges the read throttle for `count` keys, holders and waiters that were read for a client, then sleeps until
    /// that client's next read is allowed.
    pub(in crate::service) async fn pace_reads(&self, count: usize) {
        self.clock.sleep_until(self.next_read(count)).await;
    }

    /// Spawns a task that must run to completion even if its client disconnects.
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
