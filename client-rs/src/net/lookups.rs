//! Finds the addresses of host names for the probes, which never wait long for a lookup. The search for a server
//! repeats them instead, so that a slow name does not delay the other endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_input::lookup::{HostName, Lookup, LookupError};
use tokio::sync::watch;

use crate::platform::Resolve;

/// Says who finds the addresses of a host name.
#[derive(Clone, Copy)]
pub(crate) enum Resolver {
    System,
    Function(Resolve),
    /// The function that opens connections receives the name.
    Dial,
}

impl Resolver {
    /// Returns `None` if the client does not look this host up.
    pub(crate) fn name_of(self, host: &str) -> Option<Arc<HostName>> {
        match self {
            Self::System | Self::Function(_) => HostName::of(host),
            Self::Dial => None,
        }
    }
}

/// The id of the store that a remembered address has to show. It is empty while it is unknown.
#[derive(Default)]
pub(crate) struct ExpectedStore(Mutex<Vec<u8>>);

impl ExpectedStore {
    pub(crate) fn get(&self) -> Vec<u8> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set(&self, id: Vec<u8>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = id;
    }
}

/// The hostnames of all endpoints, with `None` for an endpoint that needs no lookup.
#[derive(Default)]
pub(crate) struct EndpointNames(Mutex<Vec<Option<Arc<HostName>>>>);

impl EndpointNames {
    pub(crate) fn set(&self, names: Vec<Option<Arc<HostName>>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = names;
    }

    /// Returns true if at least one endpoint does not depend on remembered addresses.
    pub(crate) fn any_resolves(&self) -> bool {
        let names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        names
            .iter()
            .any(|name| name.as_ref().is_none_or(|name| !name.is_unresolved()))
    }
}

/// The addresses of a host name.
pub(crate) enum Addresses {
    Fresh(Vec<IpAddr>),
    /// Those of an earlier answer, if there was one.
    Remembered(Vec<IpAddr>, LookupError),
}

/// The lookups of one round of probes.
pub(crate) struct Lookups {
    resolver: Resolver,
    joined: Mutex<BTreeMap<String, Lookup>>,
    /// The lookups without whose result a probe has continued.
    slow: watch::Sender<Vec<Lookup>>,
}

impl Lookups {
    pub(crate) fn new(resolver: Resolver) -> Self {
        Self {
            resolver,
            joined: Mutex::default(),
            slow: watch::Sender::default(),
        }
    }

    /// Starts the lookup of a name before a probe needs it. DNS may be slow by the time that a standby takes over.
    pub(crate) fn prepare(&self, name: &Arc<HostName>) {
        if matches!(self.resolver, Resolver::System) {
            self.join(name);
        }
    }

    pub(crate) async fn addresses(&self, name: &Arc<HostName>) -> Addresses {
        if let Resolver::Function(resolve) = self.resolver {
            return Addresses::Fresh(resolve(name.as_str().to_owned()).await);
        }

        let lookup = self.join(name);
        let error = match lookup.prompt_result().await {
            Ok(addresses) => return Addresses::Fresh(addresses),
            Err(error) => error,
        };
        if is_unfinished(&error) {
            self.slow.send_modify(|slow| slow.push(lookup.clone()));
        }
        Addresses::Remembered(lookup.remembered(), error)
    }

    /// Returns true if a probe had to continue without the result of its lookup.
    pub(crate) fn has_slow(&self) -> bool {
        !self.slow.borrow().is_empty()
    }

    /// Waits until such a lookup has finished.
    pub(crate) async fn late_result(&self) {
        let mut changes = self.slow.subscribe();
        loop {
            let slow = changes.borrow_and_update().clone();
            let mut finished: FuturesUnordered<_> = slow.iter().map(Lookup::finished).collect();
            tokio::select! {
                biased;
                Some(()) = finished.next() => return,
                _ = changes.changed() => {}
            }
        }
    }

    /// Describes the lookup of this name, if it still runs.
    pub(crate) fn unfinished(&self, name: &HostName) -> Option<LookupError> {
        let joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        joined.get(name.as_str())?.result().err().filter(is_unfinished)
    }

    fn join(&self, name: &Arc<HostName>) -> Lookup {
        let mut joined = self.joined.lock().unwrap_or_else(PoisonError::into_inner);
        joined
            .entry(name.as_str().to_owned())
            .or_insert_with(|| name.look_up())
            .clone()
    }
}

fn is_unfinished(error: &LookupError) -> bool {
    matches!(error, LookupError::Unfinished { .. })
}
