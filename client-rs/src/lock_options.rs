//! The content of a lock request. The builders write it, and the session sends it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::control_types::WaitDetails;
use crate::types::{Mode, OnDisconnect, Queued, SameOwner};

/// Bound: the text bytes of a request, so that it always fits into a message. The server accepts up to 1,920
/// bytes.
const TEXT_BYTES_MAX: usize = 2_800;

/// Called with each update of the queue position.
pub(crate) type OnQueued = Arc<dyn Fn(Queued, WaitDetails) + Send + Sync>;

/// Called when the connection to the server is lost during the wait.
pub(crate) type OnSuspended = Arc<dyn Fn() + Send + Sync>;

/// The key and the options of a lock request.
#[derive(Clone, Default)]
pub(crate) struct LockOptions {
    pub key: String,
    pub request_id: [u8; 16],
    /// Other processes may repeat the request with this id, so the client must not replace it.
    pub has_chosen_id: bool,
    pub mode: Mode,
    pub ttl: Option<Duration>,
    pub wait: Option<Duration>,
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
    pub metadata: BTreeMap<String, String>,
    pub on_queued: Option<OnQueued>,
    pub on_suspended: Option<OnSuspended>,
    pub report_contention: bool,
}

impl LockOptions {
    /// Returns true if the request has one of the options that few requests have.
    pub(crate) fn has_further_options(&self) -> bool {
        // Without `..`, so that a new field cannot be forgotten.
        let Self {
            key: _,
            request_id: _,
            has_chosen_id: _,
            mode: _,
            ttl: _,
            wait: _,
            deadline: _,
            on_disconnect: _,
            same_owner: _,
            on_suspended: _,
            lock_delay,
            max_hold,
            min_hold,
            newest,
            once: _,
            sequence: _,
            record_run,
            detect_deadlock,
            metadata,
            on_queued,
            report_contention,
        } = self;
        let has_times = !lock_delay.is_zero() || max_hold.is_some() || !min_hold.is_zero();
        let has_events = on_queued.is_some() || *report_contention;
        let is_job = *record_run || self.depends_on_runs();
        has_times || has_events || is_job || *newest || *detect_deadlock || !metadata.is_empty()
    }

    /// Returns true if the server's record of earlier runs of the job decides whether the request is granted.
    pub(crate) fn depends_on_runs(&self) -> bool {
        self.once.is_some() || self.sequence.is_some()
    }

    /// Returns true if only its time of arrival says how new the request is. It must never get a second ticket, which would replace
    /// requests that are really newer.
    pub(crate) fn depends_on_arrival(&self) -> bool {
        self.newest && self.sequence.is_none()
    }

    /// Rejects a request that does not fit into a message, because it would end the stream that all locks share.
    pub(crate) fn check_size(&self, owner: &str) -> Result<(), Error> {
        let metadata: usize = self.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let once = self.once.as_ref().map_or(0, String::len);
        let bytes = self.key.len() + owner.len() + metadata + once;
        if bytes > TEXT_BYTES_MAX {
            let problem = format!("key, owner and metadata: {bytes} bytes, the limit is {TEXT_BYTES_MAX} bytes");
            return Err(Error::Argument(problem));
        }
        Ok(())
    }

    /// Shortens `wait` to what is left of it for an attempt at the time `at`. It stays above zero, because zero would mean not to wait
    /// at all.
    pub(crate) fn set_wait_from(&mut self, at: Duration) {
        let left = |deadline: Duration| deadline.saturating_sub(at).max(Duration::from_millis(1));
        self.wait = self.deadline.map(left);
    }
}
