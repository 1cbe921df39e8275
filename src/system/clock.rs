//! The only file of the server that reads the time.
//!
//! All timers and leases use the monotonic clock of tokio, so tests and simulations can pause and advance the time of
//! the whole server. The wall clock is read for the start of the counters, and for times that people see. It also
//! governs the expiry of credentials. The only decisions about locks that depend on it are an earlier end of a manual
//! hold or a revoke, and only after a restart.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ticketlock_core::types::Time;
use tokio::time::Instant;

use crate::sync::sleep_until;

/// A new clock's initial reading. It is far above zero, because a recovered lease can predate the server's start (T4).
const START: Time = Time(1 << 60);

/// The monotonic clock of the server, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The instant of [`START`].
    origin: Instant,
}

impl Clock {
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "the times of two clocks cannot be compared, so a clock must be created explicitly"
    )]
    pub fn new() -> Self {
        Self { origin: Instant::now() }
    }

    /// Returns the current time, which never goes backwards.
    #[must_use]
    pub fn now(&self) -> Time {
        START.after(self.origin.elapsed())
    }

    /// Returns the time since the clock was created.
    #[must_use]
    pub fn uptime(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Waits until `deadline`. Never returns for [`Time::NEVER`], or for a time that is too far ahead for the clock.
    pub async fn sleep_until(&self, deadline: Time) {
        if deadline <= self.now() {
            return;
        }
        match self.origin.checked_add(deadline.since(START)) {
            Some(instant) if deadline != Time::NEVER => sleep_until(instant).await,
            _ => std::future::pending().await,
        }
    }

    /// Waits for `work`, but at most until `deadline`. Returns true if `work` was completed.
    pub async fn run_until(&self, deadline: Time, work: impl Future<Output = ()>) -> bool {
        tokio::select! {
            biased;
            () = work => true,
            () = self.sleep_until(deadline) => false,
        }
    }

    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now().after(duration)).await;
    }
}

/// The metadata key under which a manual hold stores its [`ManualEnd`].
pub(crate) const UNTIL_METADATA: &str = "until";

/// When a manual hold or a freeze ends. It is displayed as an RFC 3339 timestamp.
#[derive(Clone, Copy)]
pub(crate) struct ManualEnd {
    pub left: Duration,
    pub unix_seconds: u64,
}

impl ManualEnd {
    pub(crate) fn after(left: Duration) -> Self {
        let unix_seconds = unix_seconds() + left.as_secs();
        Self { left, unix_seconds }
    }

    /// Reads a manual hold's end time from its metadata, and returns the time left according to the wall clock.
    pub(crate) fn time_left(metadata: &[(String, String)]) -> Option<Duration> {
        let (_, text) = metadata.iter().find(|(name, _)| name == UNTIL_METADATA)?;
        let end = humantime::parse_rfc3339(text).ok()?;
        Some(end.duration_since(SystemTime::now()).unwrap_or_default())
    }
}

impl std::fmt::Display for ManualEnd {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(self.unix_seconds)).fmt(formatter)
    }
}

/// The wall clock time for people, as in RFC 3339.
#[must_use]
pub fn timestamp() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

/// The wall clock time in seconds since 1970, or 0 if the clock is set to an earlier time.
#[must_use]
pub fn unix_seconds() -> u64 {
    unix_time().as_secs()
}

/// Formats a time of the wall clock in UTC. Times after the year 9999, which the format cannot represent, become its
/// last second.
#[must_use]
pub fn rfc3339(unix_seconds: u64) -> String {
    const LAST_SECOND: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(unix_seconds.min(LAST_SECOND));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// As [`unix_seconds`], with the fraction of a second.
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
