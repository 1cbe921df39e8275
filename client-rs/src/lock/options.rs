//! The content of a lock request. The builders write it, and the session sends it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::types::control::WaitDetails;
use crate::types::job_record::JobSummary;
use crate::types::{Mode, OnDisconnect, Queued, SameOwner};

/// Bound: the text bytes of a request, so that it always fits into a message. The server accepts up to 1,920
/// bytes.
const TEXT_BYTES_MAX: usize = 2_800;
/// Bound: the number of enclosing locks that the server accepts, and the bytes of their keys that fit into a message
/// beside that text.
pub(crate) const ENCLOSING_KEYS_MAX: usize = 100;
const ENCLOSING_BYTES_MAX: usize = 6 * 1024;

/// Called with each update of the queue position.
pub(crate) type OnQueued = Arc<dyn Fn(Queued, WaitDetails) + Send + Sync>;

/// Called when the connection to the server is lost during the wait.
pub(crate) type OnSuspended = Arc<dyn Fn() + Send + Sync>;

/// Called with the request or the run because of which a request is skipped.
pub(crate) type OnSkipped = Arc<dyn Fn(JobSummary) + Send + Sync>;

/// The key and the options of a lock request.
#[derive(Clone, Default)]
pub(crate) struct LockOptions {
    pub key: String,
    pub request_id: [u8; 16],
    /// Other processes may repeat the request with this id, so the client must not replace it.
    pub has_chosen_id: bool,
    /// An earlier request of this call has lost its place in the queue.
    pub has_queued_again: bool,
    /// A run releases the lock when its work has ended, so closing the client must not. Its lease has a margin.
    pub is_released_by_work: bool,
    pub mode: Mode,
    pub ttl: Option<Duration>,
    pub wait: Option<Duration>,
    /// The limit for the whole call, including the work of a run.
    pub timeout: Option<Duration>,
    /// The end of `wait` on the client's clock, counted from the first attempt.
    pub deadline: Option<Duration>,
    /// `None` keeps a waiting ticket for the default grace period of the server, and a lock until its lease ends.
    pub on_disconnect: Option<OnDisconnect>,
    pub same_owner: SameOwner,
    pub lock_delay: Duration,
    pub max_hold: Option<Duration>,
    pub min_hold: Duration,
    pub newest: bool,
    pub once: Option<String>,
    pub sequence: Option<u64>,
    pub record_run: bool,
    pub detect_deadlock: bool,
    /// The keys of the locks around this request, the innermost last. `None` if they are unknown.
    pub enclosing: Option<Vec<String>>,
    pub metadata: BTreeMap<String, String>,
    pub on_queued: Option<OnQueued>,
    pub on_suspended: Option<OnSuspended>,
    pub on_skipped: Option<OnSkipped>,
    pub report_contention: bool,
}

impl LockOptions {
    /// Other owners of these options keep the callbacks.
    pub(crate) fn remove_callbacks(self: &mut Arc<Self>) {
        if self.on_queued.is_some() || self.on_suspended.is_some() || self.on_skipped.is_some() {
            let options = Arc::make_mut(self);
            options.on_queued = None;
            options.on_suspended = None;
            options.on_skipped = None;
        }
    }

    /// Returns true if the request has one of the options that few requests have.
    pub(crate) fn has_further_options(&self) -> bool {
        // Without `..`, so that a new field cannot be forgotten.
        let Self {
            key: _,
            request_id: _,
            has_chosen_id: _,
            has_queued_again: _,
            is_released_by_work: _,
            mode: _,
            ttl: _,
            wait: _,
            timeout: _,
            deadline: _,
            on_disconnect: _,
            same_owner: _,
            on_suspended: _,
            on_skipped: _,
            lock_delay,
            max_hold,
            min_hold,
            newest,
            once: _,
            sequence: _,
            record_run: _,
            detect_deadlock,
            enclosing,
            metadata,
            on_queued,
            report_contention,
        } = self;

        let has_times = !lock_delay.is_zero() || max_hold.is_some() || !min_hold.is_zero();
        let has_events = on_queued.is_some() || *report_contention;
        let is_about_deadlocks = *detect_deadlock || enclosing.is_some();
        has_times || has_events || self.is_job() || *newest || is_about_deadlocks || !metadata.is_empty()
    }

    /// Sets `enclosing` to the last of `keys`, as many as the server accepts and a message has room for.
    pub(crate) fn set_enclosing(&mut self, keys: Vec<String>) {
        let mut innermost = Vec::new();
        let mut bytes = 0;
        for key in keys.into_iter().rev().take(ENCLOSING_KEYS_MAX) {
            bytes += key.len();
            if bytes > ENCLOSING_BYTES_MAX {
                break;
            }
            innermost.push(key);
        }
        innermost.reverse();
        self.enclosing = Some(innermost);
    }

    /// Returns true if the server records the outcome of the lock.
    pub(crate) fn is_job(&self) -> bool {
        self.record_run || self.depends_on_runs()
    }

    /// Returns true if the server's record of earlier runs of the job decides whether the request is granted.
    pub(crate) fn depends_on_runs(&self) -> bool {
        self.once.is_some() || self.sequence.is_some()
    }

    /// Returns true if only its time of arrival says how new the request is. It must never get a second ticket, which
    /// would replace requests that are really newer.
    pub(crate) fn depends_on_arrival(&self) -> bool {
        self.newest && self.sequence.is_none()
    }

    /// Returns true if the server may pass this request over while the client is silent and holds other permits. A call
    /// only accepts that once, so that a slow client does not starve.
    pub(crate) fn accepts_brief_grant(&self) -> bool {
        let can_queue_again = !self.has_chosen_id && !self.newest && !self.is_job();
        matches!(self.mode, Mode::Permits { .. }) && can_queue_again && !self.has_queued_again
    }

    /// Rejects a request that does not fit into a message, because it would end the stream that all locks share.
    pub(crate) fn check_size(&self, owner: &str) -> Result<(), Error> {
        let metadata: usize = self.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let once = self.once.as_ref().map_or(0, String::len);
        let bytes = self.key.len() + owner.len() + metadata + once;
        if bytes > TEXT_BYTES_MAX {
            let problem =
                format!("key, owner and metadata: expected at most {TEXT_BYTES_MAX} bytes in total, got {bytes}");
            return Err(Error::Argument(problem));
        }
        Ok(())
    }

    /// Returns the time for which the request may wait, if it has a limit.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        [self.wait, self.timeout].into_iter().flatten().min()
    }

    /// Shortens a limited wait by the time since `began`, which earlier requests of the same call have used.
    pub(crate) fn count_wait_from(&mut self, began: Duration, now: Duration) {
        if let Some(wait) = self.wait_limit() {
            self.wait = Some(wait);
            self.deadline = Some(began.saturating_add(wait));
            self.set_wait_from(now);
        }
    }

    /// Shortens `wait` to what is left of it for an attempt at the time `at`. Zero means not to wait at all, so it
    /// stays as it is, and no other time becomes zero.
    pub(crate) fn set_wait_from(&mut self, at: Duration) {
        if self.wait == Some(Duration::ZERO) {
            return;
        }
        let left = |deadline: Duration| deadline.saturating_sub(at).max(Duration::from_millis(1));
        self.wait = self.deadline.map(left);
    }
}
