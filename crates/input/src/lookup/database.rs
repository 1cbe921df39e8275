//! Lets a server use a remembered address of its database.

use std::net::IpAddr;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use super::{Lookup, LookupError};

/// The pause between two lookups that fail while a remembered address is in use.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type StoreId = [u8; 16];

/// The store that a remembered address has to show. All connections of a server share it.
pub struct KnownStore {
    /// The query or the key that yields the newest entry of the store.
    pub request: String,
    id_in: fn(&[u8]) -> Option<StoreId>,
    id: Mutex<Option<StoreId>>,
}

impl KnownStore {
    /// `id_in` finds the id of the store in an entry.
    #[must_use]
    pub fn new(request: String, id_in: fn(&[u8]) -> Option<StoreId>) -> Self {
        Self {
            request,
            id_in,
            id: Mutex::default(),
        }
    }

    /// Takes the id from an entry that the server has read.
    pub fn learn(&self, entry: &[u8]) {
        *self.id.lock().unwrap_or_else(PoisonError::into_inner) = (self.id_in)(entry);
    }

    pub fn id(&self) -> Option<StoreId> {
        *self.id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn owns(&self, entry: &[u8]) -> bool {
        self.id().is_some_and(|id| (self.id_in)(entry) == Some(id))
    }

    /// Returns the problem of a lookup if its remembered addresses should be tried, and `None` to use its result.
    pub async fn reason_to_fall_back(&self, lookup: &Lookup) -> Option<LookupError> {
        self.id()?;
        let error = lookup.prompt_result().await.err()?;
        (!lookup.remembered().is_empty()).then_some(error)
    }
}

/// The address of a connection that was opened without an answer. It can belong to a former primary, which has the same
/// store id as the new one.
pub struct RememberedAddress {
    /// The lookup that was slow or has failed.
    lookup: Lookup,
    address: IpAddr,
    /// Only one answer decides, because some DNS servers return another part of the addresses each time.
    is_outdated: OnceLock<bool>,
}

impl RememberedAddress {
    #[must_use]
    pub fn new(lookup: Lookup, address: IpAddr) -> Self {
        Self {
            lookup,
            address,
            is_outdated: OnceLock::new(),
        }
    }

    /// Returns true if a late answer lacks the address. Call this before each use of the connection: it also repeats
    /// the lookup until there is an answer.
    pub fn is_outdated(&self) -> bool {
        let Lookup { host, started } = &self.lookup;
        let state = host.state.borrow();
        if state
            .answered
            .as_ref()
            .is_some_and(|answered| answered.ended >= *started)
        {
            return *self
                .is_outdated
                .get_or_init(|| !state.addresses.contains(&self.address));
        }

        let is_due = state
            .finished
            .as_ref()
            .is_none_or(|finished| finished.ended + RETRY_PAUSE <= Instant::now());
        drop(state);
        if is_due {
            host.look_up();
        }
        false
    }
}
