//! Deadlocks between owners that wait for each other's locks (rule C3).

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

/// Bound: owners in a graph. Longer cycles are not found.
const OWNERS_MAX: usize = 32;

/// A request that waits for the holders of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedRequest {
    pub key: Arc<str>,
    pub holders: Vec<BlockingHolder>,
    /// The request can be granted while holders keep this number of permits.
    pub permits_left: u32,
}

/// A holder of the key for which a request waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingHolder {
    pub owner: Arc<str>,
    /// The permits of the hold. All other modes count as the maximum.
    pub permits: u32,
}

/// An owner that waits for a key, which the next owner of the cycle holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadlockStep {
    pub owner: Arc<str>,
    pub key: Arc<str>,
}

/// Owners that wait, each with its request. It is assumed that an owner releases nothing while it waits.
#[derive(Clone, Debug, Default)]
pub struct WaitGraph {
    requests: BTreeMap<Arc<str>, BlockedRequest>,
}

impl WaitGraph {
    /// Collects the request of an owner, those of the holders for which it waits, and so on. `find` returns the request
    /// for which an owner waits.
    pub fn collect(owner: &Arc<str>, mut find: impl FnMut(&Arc<str>) -> Option<BlockedRequest>) -> Self {
        let mut requests = BTreeMap::new();
        let mut open = vec![owner.clone()];
        while let Some(owner) = open.pop() {
            if requests.contains_key(&owner) || requests.len() >= OWNERS_MAX {
                continue;
            }
            if let Some(request) = find(&owner) {
                open.extend(request.holders.iter().map(|holder| holder.owner.clone()));
                requests.insert(owner, request);
            }
        }
        Self { requests }
    }

    /// Returns the cycle that begins with an owner, or `None` if its request can still be granted.
    #[must_use]
    pub fn deadlock_of(&self, owner: &Arc<str>) -> Option<Vec<DeadlockStep>> {
        // Removes the owners whose requests can be granted when the owners outside of `stuck` have released, until none
        // is left to remove.
        let mut stuck: BTreeMap<&Arc<str>, &BlockedRequest> = self.requests.iter().collect();
        loop {
            let mut blocked = stuck.clone();
            blocked.retain(|_, request| request.is_blocked_by(&stuck));
            if blocked.len() == stuck.len() {
                break;
            }
            stuck = blocked;
        }

        // A breadth-first search finds the shortest way from the owner back to itself.
        let mut found = BTreeSet::new();
        let mut paths = VecDeque::from([vec![stuck.get_key_value(owner)?]]);
        while let Some(path) = paths.pop_front() {
            let (_, last_request) = path.last()?;
            for holder in &last_request.holders {
                if holder.owner == *owner {
                    let step = |(owner, request): &(&&Arc<str>, &&BlockedRequest)| DeadlockStep {
                        owner: Arc::clone(owner),
                        key: request.key.clone(),
                    };
                    return Some(path.iter().map(step).collect());
                }
                if let Some(next) = stuck.get_key_value(&holder.owner)
                    && found.insert(&holder.owner)
                {
                    paths.push_back(path.iter().copied().chain([next]).collect());
                }
            }
        }

        None
    }
}

impl BlockedRequest {
    /// Returns true if the request cannot be granted as long as these owners release nothing.
    fn is_blocked_by(&self, owners: &BTreeMap<&Arc<str>, &Self>) -> bool {
        let kept = self.holders.iter().filter(|holder| owners.contains_key(&holder.owner));
        let kept_permits: u64 = kept.map(|holder| u64::from(holder.permits)).sum();
        kept_permits > u64::from(self.permits_left)
    }
}
