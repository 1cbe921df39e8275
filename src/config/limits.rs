//! The limits of a server: one table for their defaults, the options of `ticketlock serve`, and the response to
//! `GetServerInfo`.

use std::fmt;
use std::time::Duration;

/// Bound: enclosing locks that a request can name.
pub(crate) const ENCLOSING_KEYS_MAX: usize = 100;

/// The value of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitValue {
    Count(u64),
    Time(Duration),
}

/// The reason why a limit cannot have a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidLimit(String);

/// Declares [`Limits`] with names, types and defaults.
macro_rules! limits {
    ($($(#[doc = $text:literal])+ $name:ident: $kind:ty = $default:expr;)+) => {
        /// The limits that a server enforces.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Limits {
            $($(#[doc = $text])+ pub $name: $kind,)+
        }

        impl Default for Limits {
            fn default() -> Self {
                Self { $($name: $default,)+ }
            }
        }

        impl Limits {
            /// The names and descriptions of all limits.
            pub const DESCRIPTIONS: &[(&str, &str)] = &[$((stringify!($name), concat!($($text),+))),+];

            /// Returns the value of a limit by its name.
            #[must_use]
            pub fn get(&self, name: &str) -> Option<LimitValue> {
                match name {
                    $(stringify!($name) => Some(self.$name.into()),)+
                    _ => None,
                }
            }

            /// Changes a limit by its name.
            pub fn set(&mut self, name: &str, value: LimitValue) -> Result<(), InvalidLimit> {
                match name {
                    $(stringify!($name) => self.$name = value.try_into()?,)+
                    _ => return Err(InvalidLimit(format!("unknown limit {name:?}"))),
                }
                Ok(())
            }
        }
    };
}

limits! {
    /// Maximum length of a key in bytes.
    key_bytes_max: usize = 512;
    /// Maximum length of an owner name in bytes.
    owner_bytes_max: usize = 256;
    /// Maximum total size of a lock's metadata names and values, in bytes.
    metadata_bytes_max: usize = 1024;
    /// Maximum length in bytes of the outcome note that a holder sends when it unlocks.
    note_bytes_max: usize = 256;
    /// Maximum length of an operator's name or reason in bytes.
    reason_bytes_max: usize = 256;
    /// Minimum lease duration (TTL).
    ttl_min: Duration = Duration::from_millis(100);
    /// Maximum lease duration (TTL). Also limits `max_hold` and `min_hold`.
    ttl_max: Duration = Duration::from_secs(24 * 3600);
    /// Lease duration (TTL) for requests that do not set one.
    ttl_default: Duration = Duration::from_secs(30);
    /// Maximum grace period for reconnecting, with `on_disconnect: GRACE`.
    grace_max: Duration = Duration::from_secs(3600);
    /// Grace period for `on_disconnect: GRACE` requests that do not set one.
    grace_default: Duration = Duration::from_secs(10);
    /// Maximum time that a key can stay blocked after its lock is lost (`lock_delay`).
    lock_delay_max: Duration = Duration::from_secs(60);
    /// Maximum capacity of a semaphore, in permits.
    permits_max: u32 = 1_000_000;
    /// Maximum queue length per key.
    waiters_per_key_max: u32 = 100_000;
    /// Maximum number of reentrant requests (`same_owner: REENTER`) that share one lock.
    claims_per_hold_max: u32 = 1_000;
    /// Maximum number of held locks per connection or session.
    locks_per_connection_max: u32 = 10_000;
    /// Maximum number of waiting requests per connection or session.
    waiters_per_connection_max: u32 = 10_000;
    /// Maximum number of held locks and waiting requests per identity and client address.
    tickets_per_address_max: usize = 100_000;
    /// Maximum bytes buffered per client address, for unread responses, partially received requests and concurrent
    /// calls.
    unread_bytes_per_address_max: usize = 64 * 1024 * 1024;
    /// Maximum size of a request message in bytes.
    request_bytes_max: usize = 64 * 1024;
    /// Maximum size of a response message in bytes. Larger responses are paginated.
    reply_bytes_max: usize = 1024 * 1024;
    /// Maximum number of keys per page, waiters listed per key, renewals per request, and calls per session message.
    page_max: usize = 1_000;
    /// Number of keys per page for requests that do not set a page size.
    page_default: usize = 100;
    /// Maximum number of open connections. One client address can use up to half of them.
    connections_max: u32 = 20_000;
    /// Maximum size of a request's headers in bytes.
    header_list_bytes_max: u32 = 16 * 1024;
    /// Maximum bytes of unread events buffered for a client. A client that exceeds it is disconnected, and the
    /// disconnect policy of each of its locks applies.
    outbox_bytes_max: usize = 4 * 1024 * 1024;
    /// Maximum number of HTTP/2 streams per connection, including those reserved for short calls. Sessions and watches
    /// can use a sixteenth of them, but at least 256.
    streams_per_connection_max: u32 = 4_096;
    /// Number of HTTP/2 streams per connection reserved for short calls, so that a client can always unlock.
    streams_reserved: u32 = 16;
    /// Maximum number of sessions per connection. By default, only the stream limit restricts them.
    sessions_per_connection_max: u32 = 100_000;
    /// Maximum number of unread events per watch. A watch that exceeds it restarts from a new snapshot.
    watch_events_max: usize = 4_096;
    /// Maximum number of requests per shard that are waiting for the store. Renewals and unlocks can exceed it by
    /// 100,000.
    held_per_shard_max: usize = 100_000;
}

impl Limits {
    /// The limits that a running server does not change.
    pub const FIXED: &[&str] = &[
        "waiters_per_key_max",
        "claims_per_hold_max",
        "request_bytes_max",
        "connections_max",
        "header_list_bytes_max",
        "streams_per_connection_max",
    ];

    /// Returns the limits that contradict each other, as messages for people.
    #[must_use]
    pub fn contradictions(&self) -> Vec<String> {
        // The first limit of each pair must not be greater than the second.
        let pairs = [
            ("ttl_min", "ttl_default"),
            ("ttl_default", "ttl_max"),
            ("grace_default", "grace_max"),
            ("page_default", "page_max"),
            ("streams_reserved", "streams_per_connection_max"),
            ("key_bytes_max", "request_bytes_max"),
            ("request_bytes_max", "reply_bytes_max"),
        ];

        let mut problems = Vec::new();
        for (less, more) in pairs {
            if let (Some(low), Some(high)) = (self.get(less), self.get(more))
                && low.number() > high.number()
            {
                problems.push(format!("{less} ({low}) must not be greater than {more} ({high})"));
            }
        }
        problems
    }
}

impl LimitValue {
    /// Returns a count, or the milliseconds of a duration.
    #[must_use]
    pub fn number(self) -> u64 {
        match self {
            Self::Count(count) => count,
            Self::Time(span) => u64::try_from(span.as_millis()).unwrap_or(u64::MAX),
        }
    }

    fn count(self) -> Result<u64, InvalidLimit> {
        match self {
            Self::Count(0) => Err(InvalidLimit("must be at least 1".to_owned())),
            Self::Count(count) => Ok(count),
            Self::Time(_) => Err(InvalidLimit("must be a number".to_owned())),
        }
    }
}

impl fmt::Display for LimitValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Time(span) => humantime::format_duration(*span).fmt(f),
        }
    }
}

impl From<u32> for LimitValue {
    fn from(count: u32) -> Self {
        Self::Count(count.into())
    }
}

impl From<usize> for LimitValue {
    fn from(count: usize) -> Self {
        Self::Count(u64::try_from(count).unwrap_or(u64::MAX))
    }
}

impl From<Duration> for LimitValue {
    fn from(span: Duration) -> Self {
        Self::Time(span)
    }
}

impl TryFrom<LimitValue> for u32 {
    type Error = InvalidLimit;

    fn try_from(value: LimitValue) -> Result<Self, InvalidLimit> {
        let count = value.count()?;
        Self::try_from(count).map_err(|_| InvalidLimit(format!("must be at most {}", Self::MAX)))
    }
}

impl TryFrom<LimitValue> for usize {
    type Error = InvalidLimit;

    fn try_from(value: LimitValue) -> Result<Self, InvalidLimit> {
        let count = value.count()?;
        Self::try_from(count).map_err(|_| InvalidLimit(format!("must be at most {}", Self::MAX)))
    }
}

impl TryFrom<LimitValue> for Duration {
    type Error = InvalidLimit;

    fn try_from(value: LimitValue) -> Result<Self, InvalidLimit> {
        match value {
            LimitValue::Time(span) => Ok(span),
            LimitValue::Count(_) => Err(InvalidLimit("must be a duration".to_owned())),
        }
    }
}
