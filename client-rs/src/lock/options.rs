//! The key and options of a lock request. The builders fill them in, and the session sends them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::lock::notes::LockNotes;
use crate::types::job_record::JobSummary;
use crate::types::key_state::Queued;
use crate::types::{Mode, OnDisconnect, SameOwner};

/// Bound: the combined size of a request's key, owner, metadata and job ID, so that the request always fits in a
/// message. The server accepts up to 1,920 bytes.
const TEXT_BYTES_MAX: usize = 2_800;
/// The server's default limit for the names and values of a request's metadata.
const METADATA_BYTES_MAX: usize = 1_024;
/// Bound: the number of enclosing keys that the server accepts and, below, their total size, which must fit in a
/// message together with `TEXT_BYTES_MAX`.
pub(crate) const ENCLOSING_KEYS_MAX: usize = 100;
const ENCLOSING_BYTES_MAX: usize = 6 * 1024;

/// Called with each update of the queue position.
pub(crate) type OnQueued = Arc<dyn Fn(Queued) + Send + Sync>;

/// Called when the connection to the server is lost during the wait.
pub(crate) type OnSuspended = Arc<dyn Fn() + Send + Sync>;

/// Called with the other request or run that caused the server to skip this job.
pub(crate) type OnSkipped = Arc<dyn Fn(JobSummary) + Send + Sync>;

/// The key and the options of a lock request.
#[derive(Clone, Default)]
pub(crate) struct LockOptions {
    pub key: String,
    pub request_id: [u8; 16],
    /// The application supplied `request_id`. Other processes may retry with that ID, so the client must not replace
    /// it.
    pub has_chosen_id: bool,
    /// The chosen `request_id` was generated for this request, so no earlier attempt has used it.
    pub is_id_fresh: bool,
    /// This request is a requeue: an earlier request of the same call lost its place in the queue.
    pub has_queued_again: bool,
    /// The lock belongs to the callback API, which releases it when the callback exits, so closing the client must not
    /// release it. Its lease has a margin.
    pub is_released_by_work: bool,
    pub mode: Mode,
    pub ttl: Option<Duration>,
    pub wait: Option<Duration>,
    /// The timeout for the whole call, including the callback.
    pub timeout: Option<Duration>,
    /// When `wait` expires on the client's clock, measured from the first attempt.
    pub deadline: Option<Duration>,
    /// With `None`, a disconnected client keeps its queue position for the server's default grace period, and a held
    /// lock until the lease expires.
    pub on_disconnect: Option<OnDisconnect>,
    pub same_owner: SameOwner,
    pub lock_delay: Duration,
    pub max_hold: Option<Duration>,
    pub min_hold: Duration,
    pub newest: bool,
    pub once: Option<String>,
    /// The caller has checked `once` itself, so it may look like a template.
    pub is_once_literal: bool,
    pub sequence: Option<u64>,
    pub record_run: bool,
    pub detect_deadlock: bool,
    /// The keys that the caller already holds, innermost last. `None` if they are unknown.
    pub enclosing: Option<Vec<String>>,
    pub metadata: BTreeMap<String, String>,
    pub on_queued: Option<OnQueued>,
    pub on_suspended: Option<OnSuspended>,
    pub on_skipped: Option<OnSkipped>,
    pub report_contention: bool,
    /// Set if the request is [observed](super::observed).
    pub notes: Option<Arc<LockNotes>>,
}

impl LockOptions {
    /// Removes the callbacks from this `Arc` only (copy-on-write). Its other clones keep them.
    pub(crate) fn remove_callbacks(self: &mut Arc<Self>) {
        if self.on_queued.is_some() || self.on_suspended.is_some() || self.on_skipped.is_some() {
            let options = Arc::make_mut(self);
            options.on_queued = None;
            options.on_suspended = None;
            options.on_skipped = None;
        }
    }

    /// Returns true if the request sets any of the rarely used options, which the outbox encodes separately.
    pub(crate) fn has_rare_options(&self) -> bool {
        // Destructure without `..`, so that a new field causes a compile error here.
        let Self {
            key: _,
            request_id: _,
            has_chosen_id: _,
            is_id_fresh: _,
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
            notes: _,
            lock_delay,
            max_hold,
            min_hold,
            newest,
            once: _,
            is_once_literal: _,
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

    /// Sets `enclosing` to the last (innermost) of `keys`, truncated to the limits on their number and total size.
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

    /// Returns true if another process or call may already have sent this request, so that even the first response can
    /// be a grant that followed a wait.
    pub(crate) fn may_be_retry(&self) -> bool {
        self.has_chosen_id && !self.is_id_fresh
    }

    /// Returns true if the server records the outcome of the lock.
    pub(crate) fn is_job(&self) -> bool {
        self.record_run || self.depends_on_runs()
    }

    /// Returns true if the server's record of earlier runs of the job decides whether the request is granted.
    pub(crate) fn depends_on_runs(&self) -> bool {
        self.once.is_some() || self.sequence.is_some()
    }

    /// Returns true if the request's arrival time alone determines whether it is the newest. It must then never get a
    /// second ticket, which would replace requests that are actually newer.
    pub(crate) fn depends_on_arrival(&self) -> bool {
        self.newest && self.sequence.is_none()
    }

    /// Returns true if the client may replace a request that has lost its place in the queue with a new one.
    pub(crate) fn can_requeue(&self) -> bool {
        !self.has_chosen_id && !self.depends_on_arrival()
    }

    /// Returns true if the server may drop this semaphore request when the client is unresponsive and already holds
    /// permits of the key (G10). Each call allows this only once, so that a slow client does not starve.
    pub(crate) fn accepts_brief_grant(&self) -> bool {
        let can_queue_again = !self.has_chosen_id && !self.newest && !self.is_job();
        matches!(self.mode, Mode::Permits { .. }) && can_queue_again && !self.has_queued_again
    }

    /// Rejects a request that would not fit in a message, because sending it would terminate the stream that all locks
    /// share.
    pub(crate) fn check_size(&self, owner: &str) -> Result<(), Error> {
        let metadata = self.metadata_bytes();
        let once = self.once.as_ref().map_or(0, String::len);
        let bytes = self.key.len() + owner.len() + metadata + once;
        if bytes > TEXT_BYTES_MAX {
            let problem =
                format!("key, owner and metadata: expected at most {TEXT_BYTES_MAX} bytes in total, got {bytes}");
            return Err(Error::Argument(problem));
        }
        Ok(())
    }

    /// Rejects a job ID that would never change, because a shell, a template engine or `strftime` has not expanded it.
    pub(crate) fn check_job_id(&self) -> Result<(), Error> {
        match &self.once {
            Some(id) if !self.is_once_literal && is_template(id) => Err(Error::Argument(format!(
                "once: the ID {id:?} is an unexpanded template, so the job would be skipped forever after its first \
                 success; pass the actual value, such as \"2026-12-24\""
            ))),
            _ => Ok(()),
        }
    }

    fn metadata_bytes(&self) -> usize {
        self.metadata.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Adds the observer's `entries`, except those that the application has set. Adds none if that would make the
    /// request too large. Returns the names of the added entries.
    pub(crate) fn add_metadata_if_it_fits(&mut self, mut entries: HashMap<String, String>, owner: &str) -> Vec<String> {
        entries.retain(|name, _| !self.metadata.contains_key(name));
        let names = Vec::from_iter(entries.keys().cloned());
        self.metadata.extend(entries);
        if self.metadata_bytes() <= METADATA_BYTES_MAX && self.check_size(owner).is_ok() {
            return names;
        }
        self.metadata.retain(|name, _| !names.contains(name));
        Vec::new()
    }

    /// Removes the observer's metadata from this `Arc` only (copy-on-write). Returns false if there was none.
    pub(crate) fn remove_added_metadata(self: &mut Arc<Self>) -> bool {
        let Some(notes) = self.notes.clone() else { return false };
        let metadata = &mut Arc::make_mut(self).metadata;
        let count = metadata.len();
        metadata.retain(|name, _| !notes.added_names.contains(name));
        metadata.len() < count
    }

    /// Returns the shorter of `wait` and `timeout`, or `None` if neither is set.
    pub(crate) fn wait_limit(&self) -> Option<Duration> {
        [self.wait, self.timeout].into_iter().flatten().min()
    }

    /// Sets `deadline` for a wait that started at `began`, and deducts from `wait` the time that earlier requests of
    /// the same call have used. Does nothing if the wait is unlimited.
    pub(crate) fn count_wait_from(&mut self, began: Duration, now: Duration) {
        if let Some(wait) = self.wait_limit() {
            self.wait = Some(wait);
            self.deadline = Some(began.saturating_add(wait));
            self.set_wait_from(now);
        }
    }

    /// Sets `wait` to the time left between `at` and `deadline`. Zero means no-wait, so a zero `wait` is left
    /// unchanged, and any other is at least 1 ms.
    pub(crate) fn set_wait_from(&mut self, at: Duration) {
        if self.wait == Some(Duration::ZERO) {
            return;
        }
        let left = |deadline: Duration| deadline.saturating_sub(at).max(Duration::from_millis(1));
        self.wait = self.deadline.map(left);
    }
}

fn is_template(id: &str) -> bool {
    let encloses = |open, close| id.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    let has_substitution = id.contains("$(date") || encloses("${", "}") || encloses("{{", "}}");

    // Before a hexadecimal digit, `%F` is percent-encoding.
    let is_encoded_byte = |rest: &str| rest.starts_with(|letter: char| letter.is_ascii_hexdigit());
    let has_date_format = id.contains("%Y") || !id.split("%F").skip(1).all(is_encoded_byte);

    let in_braces = id.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    has_substitution || has_date_format || in_braces.is_some_and(is_identifier)
}

fn is_identifier(text: &str) -> bool {
    text.starts_with(|letter: char| !letter.is_ascii_digit())
        && text
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}
