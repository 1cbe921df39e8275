//! Explains why a request has to wait: the holders of its key, the keys for which these holders wait themselves, and so on.

use std::collections::HashMap;
use std::sync::Arc;

use ticketlock_core::output::{KeyDetails, KeyView};

use super::Shards;
use super::reads::Reads;
use crate::service::context::error::ServiceError;

/// Bound: keys in an explanation.
const STEPS_MAX: usize = 100;
/// The number of waiters of each key in an explanation.
const WAITERS_SHOWN: usize = 10;
/// Bound: contended keys that are read while a shard is locked.
const KEYS_AT_ONCE: usize = 64;

/// A key in an explanation.
pub struct WaitStep {
    pub view: KeyView,
    /// The owner that waits for this key, and holds an earlier one. `None` for the first key.
    pub owner: Option<Arc<str>>,
    /// The number of keys between this one and the first.
    pub depth: usize,
}

/// The keys that a request has to wait for.
#[derive(Default)]
pub struct Explanation {
    /// Each key comes after the one whose holder waits for it.
    pub steps: Vec<WaitStep>,
    /// Keys whose holders wait for each other.
    pub cycle: Vec<Arc<str>>,
}

/// A key that the search has yet to visit. `owner` and `depth` are those of its [`WaitStep`].
struct KeyToVisit {
    key: Arc<str>,
    owner: Option<Arc<str>>,
    depth: usize,
}

/// Follows the holders of `key` to all keys for which they wait. Leaves out keys that are not visible to the client. Also returns the
/// details of the key of each step.
pub(in crate::service) async fn explain(
    shards: &Shards,
    key: &str,
    is_visible: impl Fn(&str) -> bool,
) -> Result<(Explanation, Vec<KeyDetails>), ServiceError> {
    let mut reads = Reads::default();
    let awaited = awaited_keys(shards, &mut reads).await?;
    let mut result = Explanation::default();
    let mut details = Vec::new();
    let mut path: Vec<Arc<str>> = Vec::new();
    let mut to_visit = vec![KeyToVisit {
        key: key.into(),
        owner: None,
        depth: 0,
    }];
    while let Some(KeyToVisit { key, owner, depth }) = to_visit.pop() {
        path.truncate(depth);
        if let Some(start) = path.iter().position(|earlier| *earlier == key) {
            // Requests of the same owner may wait for each other.
            if result.cycle.is_empty() && path.len() > start + 1 {
                result.cycle = path.split_off(start);
            }
            continue;
        }
        let is_known = result.steps.iter().any(|step| step.view.key == key);
        if is_known || result.steps.len() >= STEPS_MAX || !is_visible(&key) {
            continue;
        }
        let view = reads.read(shards.for_key(&key), |rules, now| {
            let view = rules.get(&key, WAITERS_SHOWN, None, now);
            details.push(rules.details_of_view(&view));
            view
        });
        let view = view.await?;
        for holder in view.holders.iter().map(|holder| &holder.spec.owner) {
            for awaited in awaited.get(holder).into_iter().flatten() {
                to_visit.push(KeyToVisit {
                    key: Arc::clone(awaited),
                    owner: Some(Arc::clone(holder)),
                    depth: depth + 1,
                });
            }
        }
        path.push(key);
        result.steps.push(WaitStep { view, owner, depth });
    }
    reads.confirm().await?;
    Ok((result, details))
}

/// Returns the keys for which each owner waits.
async fn awaited_keys(shards: &Shards, reads: &mut Reads) -> Result<HashMap<Arc<str>, Vec<Arc<str>>>, ServiceError> {
    let mut awaited: HashMap<Arc<str>, Vec<Arc<str>>> = HashMap::new();
    for shard in shards.iter() {
        let mut next = Some(0);
        while let Some(cursor) = next {
            let read = reads.read(shard, |rules, _| rules.waiting_owners(cursor, KEYS_AT_ONCE));
            let (waiting, next_cursor) = read.await?;
            next = next_cursor;
            shards.context.pace_reads(waiting.len()).await;
            for (owner, key) in waiting {
                let keys = awaited.entry(owner).or_default();
                // The waiters of a key are consecutive.
                if keys.last() != Some(&key) {
                    keys.push(key);
                }
            }
        }
    }
    Ok(awaited)
}
