//! Requests to acquire a lock, and the checks of their values.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::sync::watch;

use crate::clock::random_bytes;
use crate::store::{LockStore, StoreError};

/// The TTLs that every store accepts.
pub(crate) const TTL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3600);
/// Bound: the number of characters of a key with its prefix, and of an owner, in a database.
pub(crate) const TEXT_MAX: usize = 255;
/// Separates the name of an owner from the id that makes it unique.
const ID_SEPARATOR: &str = "#~";

/// Determines the number of clients that can hold a lock at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Only one client can hold the lock.
    #[default]
    Exclusive,
    /// Any number of clients that use this mode can hold the lock. Needs a Ticketlock server.
    Shared,
    /// Each client holds some of the permits of the key. Needs a Ticketlock server.
    Permits {
        /// The number of permits to acquire.
        count: u32,
        /// The total number of permits of the key.
        total: u32,
    },
}

/// A callback that receives the number of requests that are ahead in the queue, whenever that number changes.
pub type OnPosition = Arc<dyn Fn(u64) + Send + Sync>;

/// A request to acquire a lock.
#[derive(Clone)]
pub struct AcquireRequest {
    pub(crate) key: String,
    pub(crate) owner: String,
    /// True if no other request has the same owner.
    pub(crate) is_unique: bool,
    pub(crate) ttl: Duration,
    pub(crate) wait: Option<Duration>,
    pub(crate) mode: Mode,
    /// True if another owner held the lock in an earlier attempt.
    pub(crate) is_retry: bool,
    /// True if the caller renews the lock until it releases it.
    pub(crate) is_renewed: bool,
    pub(crate) on_position: Option<OnPosition>,
    /// This channel is closed when the caller stops waiting for the lock.
    pub(crate) caller: Option<watch::Receiver<()>>,
}

impl fmt::Debug for AcquireRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcquireRequest")
            .field("key", &self.key)
            .field("owner", &self.owner)
            .field("ttl", &self.ttl)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl AcquireRequest {
    /// Creates a request that does not wait.
    #[must_use]
    pub fn new(key: impl Into<String>, owner: impl Into<String>, ttl: Duration) -> Self {
        Self {
            key: key.into(),
            owner: owner.into(),
            is_unique: false,
            ttl,
            wait: Some(Duration::ZERO),
            mode: Mode::Exclusive,
            is_retry: false,
            is_renewed: false,
            on_position: None,
            caller: None,
        }
    }

    /// Creates a request with a unique owner. Unlike two requests with the same owner, two unique requests never get the same
    /// lock, even if they have the same `name`.
    pub(crate) fn unique(key: String, name: Option<&str>, ttl: Duration) -> Self {
        let name = name.unwrap_or(&DEFAULT_NAME);
        let owner = format!("{name}{ID_SEPARATOR}{:08x}", u32::from_be_bytes(random_bytes()));
        Self {
            is_unique: true,
            ..Self::new(key, owner, ttl)
        }
    }

    /// The key of the lock.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The owner that acquires the lock. A repeated request has the same owner.
    #[must_use]
    pub fn owner(&self) -> &str {
        &self.owner
    }

    /// The duration of the lease.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The maximum time to wait in a queue; `None` means no limit.
    #[must_use]
    pub fn wait(&self) -> Option<Duration> {
        self.wait
    }

    /// Completes when the caller stops waiting for the lock. A store that waits in a queue must leave the queue then.
    pub async fn cancelled(&self) {
        match self.caller.clone() {
            // Nothing is sent on this channel: an error means that the caller has dropped the sender.
            Some(mut caller) => while caller.changed().await.is_ok() {},
            None => std::future::pending().await,
        }
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.caller.as_ref().is_some_and(|caller| caller.has_changed().is_err())
    }

    /// Checks the request before it is sent, and refuses features that the store does not support. A Ticketlock server checks
    /// key, owner and mode itself.
    pub(crate) fn check(&self, store: &dyn LockStore) -> Result<(), StoreError> {
        Self::check_ttl(self.ttl)?;
        if store.is_server() && !self.key.is_empty() {
            return Ok(());
        }
        let feature = match self.mode {
            Mode::Shared => Some("shared locks"),
            Mode::Permits { .. } => Some("permits"),
            Mode::Exclusive if self.on_position.is_some() => Some("queue positions"),
            Mode::Exclusive => None,
        };
        if let Some(feature) = feature {
            let store = store.name().to_owned();
            return Err(StoreError::Unsupported { store, feature });
        }
        check_text("key", &self.key)?;
        check_text("owner", &self.owner)
    }

    pub(crate) fn check_ttl(ttl: Duration) -> Result<(), StoreError> {
        if TTL_RANGE.contains(&ttl) {
            return Ok(());
        }
        Err(StoreError::Invalid {
            field: "ttl",
            problem: format!("{ttl:?} is out of range; expected 100 ms to 24 h"),
        })
    }
}

/// Returns the key with its prefix, as it is stored in a database.
#[cfg(feature = "database")]
pub(crate) fn database_key(prefix: &str, key: &str) -> Result<String, StoreError> {
    let key = format!("{prefix}{key}");
    check_text("key", &key)?;
    Ok(key)
}

/// Accepts only text that every database stores and compares exactly. MariaDB ignores a space at the end, and may truncate long
/// values.
pub(crate) fn check_text(field: &'static str, text: &str) -> Result<(), StoreError> {
    let length = text.chars().count();
    let problem = if text.is_empty() {
        "must not be empty".to_owned()
    } else if length > TEXT_MAX {
        format!("expected at most {TEXT_MAX} characters, got {length}")
    } else if text.chars().any(char::is_control) {
        format!("{text:?} contains a control character")
    } else if text.ends_with(' ') {
        format!("{text:?} ends with a space")
    } else {
        return Ok(());
    };
    Err(StoreError::Invalid { field, problem })
}

/// Returns the name of an owner, without the id that makes it unique.
pub(crate) fn owner_name(owner: &str) -> &str {
    match owner.rsplit_once(ID_SEPARATOR) {
        Some((name, id)) if id.len() == 8 && id.bytes().all(|digit| digit.is_ascii_hexdigit()) => name,
        _ => owner,
    }
}

/// The default name of this process: host name, process id and a random part.
pub(crate) static DEFAULT_NAME: LazyLock<String> = LazyLock::new(|| {
    let [a, b] = random_bytes();
    format!("{}-{}-{a:02x}{b:02x}", host_name(), std::process::id())
});

/// Returns the name of this machine, without spaces and control characters, and limited to 100 characters.
pub(crate) fn host_name() -> String {
    let name = gethostname::gethostname().to_string_lossy().into_owned();
    let name: String = name
        .chars()
        .filter(|letter| !letter.is_control() && *letter != ' ')
        .take(100)
        .collect();
    if name.is_empty() { "unknown".to_owned() } else { name }
}
