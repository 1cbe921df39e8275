//! Lists keys across all shards in byte order.
//!
//! This is a k-way merge: each shard returns a small sorted chunk of keys at a time, and the smallest remaining key is
//! appended to the page. As a result, few keys are read beyond those on the page, and no shard's mutex is held for a
//! whole page.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

use ticketlock_core::Shard;
use ticketlock_core::output::KeyView;

use super::reads::Reads;
use super::{ShardRunner, Shards};
use crate::status::ApiError;

/// The minimum number of keys to read from a shard at a time.
const CHUNK_MIN: usize = 8;
/// Bound: contended keys compared per acquisition of a shard's mutex.
const CONTENDED_AT_ONCE: usize = 1_024;
/// For read rate limiting, comparing this many keys counts as reading one, because it takes about as long.
const KEYS_PER_READ: usize = 64;

pub(in crate::service) struct ListQuery<'a> {
    pub(in crate::service) prefix: &'a str,
    /// Only return keys after this one.
    pub(in crate::service) after: Option<&'a str>,
    /// The maximum number of keys.
    pub(in crate::service) limit: usize,
    /// The maximum number of waiters per key.
    pub(in crate::service) waiters_limit: usize,
}

/// The keys that have been read from one shard but not added to the page yet.
#[derive(Default)]
struct ShardKeys {
    views: VecDeque<KeyView>,
    /// True if the shard may have more keys after the last one read.
    has_more: bool,
}

pub(in crate::service) struct ScanStep {
    /// The number of keys and tickets that the step compared, for read rate limiting.
    pub(in crate::service) compared: usize,
    /// True if the scan of this shard needs another step.
    pub(in crate::service) has_more: bool,
}

impl ScanStep {
    pub(in crate::service) fn more(compared: usize) -> Self {
        Self {
            compared,
            has_more: true,
        }
    }

    pub(in crate::service) fn last(compared: usize) -> Self {
        Self {
            compared,
            has_more: false,
        }
    }
}

/// Returns one page of keys.
pub(in crate::service) async fn list(shards: &Shards, query: &ListQuery<'_>) -> Result<Vec<KeyView>, ApiError> {
    // Read twice a shard's average share of the page, so that one read per shard is usually enough.
    let chunk = 2 * query.limit / shards.iter().len().max(1);
    let chunk = chunk.max(CHUNK_MIN).min(query.limit.max(1));

    let mut sources = Vec::new();
    let mut reads = Reads::default();
    // The next key of each source, with its index in `sources`. The smallest key is on top.
    let mut heads = BinaryHeap::new();
    for (index, shard) in shards.iter().enumerate() {
        let source = fetch(&mut reads, shard, query, query.after, chunk).await?;
        if let Some(next) = source.views.front() {
            heads.push(Reverse((Arc::clone(&next.key), index)));
        }
        sources.push((shard, source));
    }

    let mut page = Vec::new();
    while page.len() < query.limit {
        let Some(Reverse((key, index))) = heads.pop() else {
            break;
        };
        let Some((shard, source)) = sources.get_mut(index) else {
            break;
        };
        if let Some(view) = source.views.pop_front() {
            page.push(view);
        }

        if source.views.is_empty() && source.has_more {
            *source = fetch(&mut reads, shard, query, Some(&key), chunk).await?;
        }
        if let Some(next) = source.views.front() {
            heads.push(Reverse((Arc::clone(&next.key), index)));
        }
    }

    shards.context.pace_reads(count_of(&page)).await;
    reads.wait_for_commits().await?;
    Ok(page)
}

/// Returns up to `limit` keys with the most waiters, longest queue first.
pub(in crate::service) async fn most_contended(
    shards: &Shards,
    prefix: &str,
    limit: usize,
) -> Result<Vec<Arc<str>>, ApiError> {
    // The longest queues so far. The top of the heap is evicted first: the key with the fewest waiters or, in a tie,
    // the one that sorts last.
    let mut longest = BinaryHeap::new();
    let mut reads = Reads::default();
    for shard in shards.iter() {
        let mut next = Some(0);
        while let Some(cursor) = next {
            let read = reads.read(shard, |rules, _| rules.contended_keys(cursor, CONTENDED_AT_ONCE));
            let (keys, next_cursor) = read.await?;
            next = next_cursor;
            shards.context.pace_reads(keys.len() / KEYS_PER_READ).await;

            for (waiters, key) in keys.into_iter().filter(|(_, key)| key.starts_with(prefix)) {
                longest.push(Reverse((waiters, Reverse(key))));
                if longest.len() > limit {
                    longest.pop();
                }
            }
        }
    }

    reads.wait_for_commits().await?;
    let sorted = longest.into_sorted_vec().into_iter();
    Ok(sorted.map(|Reverse((_, Reverse(key)))| key).collect())
}

/// Scans every shard incrementally, calling `read` with step numbers 0, 1 and so on until it reports that the shard is
/// done. Other clients can use the shard between steps.
pub(in crate::service) async fn scan(
    shards: &Shards,
    mut read: impl FnMut(&Shard, usize) -> ScanStep,
) -> Result<(), ApiError> {
    let mut reads = Reads::default();
    for shard in shards.iter() {
        for step in 0.. {
            let ScanStep { compared, has_more } = reads.read(shard, |rules, _| read(rules, step)).await?;
            shards.context.pace_reads(compared / KEYS_PER_READ).await;
            tokio::task::yield_now().await;
            if !has_more {
                break;
            }
        }
    }
    reads.wait_for_commits().await
}

/// Returns the total number of keys, holders and waiters in `views`.
pub(in crate::service) fn count_of(views: &[KeyView]) -> usize {
    let tickets = views.iter().map(|view| view.holders.len() + view.waiters.len());
    views.len() + tickets.sum::<usize>()
}

/// Reads the next few keys of a shard.
async fn fetch(
    reads: &mut Reads,
    shard: &Arc<ShardRunner>,
    query: &ListQuery<'_>,
    after: Option<&str>,
    chunk: usize,
) -> Result<ShardKeys, ApiError> {
    let views = reads
        .read(shard, |rules, now| {
            rules.list(query.prefix, after, chunk, query.waiters_limit, now)
        })
        .await?;
    Ok(ShardKeys {
        has_more: views.len() >= chunk,
        views: views.into(),
    })
}
