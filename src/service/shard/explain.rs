//! Explains why a request has to wait by building its wait chain: the key's holders, the keys that they are waiting
//! for, and so on. Also finds deadlocks across all shards.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard;
use ticketlock_core::output::KeyView;
use ticketlock_core::types::{TicketId, Time};

use super::Shards;
use super::reads::Reads;
use super::wait_graph::{Cycle, DEADLOCK_WAIT_MIN, KeyTickets, WaitGraph};
use crate::status::ApiError;

/// Bound: keys in a wait chain.
const CHAIN_KEYS_MAX: usize = 100;
/// The maximum number of waiters shown for each key in a wait chain.
const WAITERS_SHOWN: usize = 10;
/// Bound: contended keys read per acquisition of a shard's mutex.
const KEYS_AT_ONCE: usize = 64;
/// Bound: holders, and separately waiters, read per key to build a wait chain.
const TICKETS_MAX: usize = 1_000;
/// Bound: contended keys that the deadlock search reads across all shards, and holders and waiters that it reads per
/// key.
const DEADLOCK_KEYS_MAX: usize = 8_192;
const DEADLOCK_TICKETS_MAX: usize = 10;

/// The keys that a request has to wait for.
#[derive(Default)]
pub(crate) struct WaitChain {
    /// In depth-first order: each key comes after the key whose holder is waiting for it.
    pub links: Vec<WaitLink>,
    /// Keys whose holders wait for each other.
    pub cycle: Option<Cycle>,
}

pub(crate) struct WaitLink {
    pub key: KeyView,
    /// The owner that holds an earlier key in the chain and is waiting for this one. `None` for the first key.
    pub owner: Option<Arc<str>>,
    /// The ticket of that owner's waiting request.
    pub ticket: Option<TicketId>,
    /// True if the link to the earlier key was inferred only from a matching owner name.
    pub is_guess: bool,
    /// The distance from the first key, which has depth 0.
    pub depth: usize,
}

/// Builds the wait chain of `key`: the keys that its holders are waiting for, transitively. Omits keys that the client
/// may not see.
pub(in crate::service) async fn explain(
    shards: &Shards,
    key: &str,
    is_visible: impl Fn(&str) -> bool,
) -> Result<WaitChain, ApiError> {
    if !is_visible(key) {
        return Ok(WaitChain::default());
    }

    let mut reads = Reads::default();
    let contended = contended_keys(shards, &mut reads, is_visible).await?;
    let first = reads.read(shards.for_key(key), |rules, _| match rules.scan_key(key) {
        Some(found) => KeyTickets::read(&shards.context.config, found, TICKETS_MAX, |_| true),
        None => KeyTickets::unused(key),
    });
    let first = first.await?;
    let graph = WaitGraph::new(&contended);
    let now = shards.context.clock.now();
    let cycle = graph.cycles_from(std::slice::from_ref(&first), now).into_iter().next();

    let mut links = Vec::new();
    for visit in graph.chain_from(&first).into_iter().take(CHAIN_KEYS_MAX) {
        let read = reads.read(shards.for_key(&visit.key), |rules, now| {
            shards.context.read_key(rules, &visit.key, WAITERS_SHOWN, None, now)
        });
        let key = read.await?;
        let (owner, ticket) = visit.waiter.unzip();
        links.push(WaitLink {
            key,
            owner,
            ticket,
            is_guess: visit.is_guess,
            depth: visit.depth,
        });
    }

    reads.wait_for_commits().await?;
    Ok(WaitChain { links, cycle })
}

/// Returns the visible keys that have waiters.
async fn contended_keys(
    shards: &Shards,
    reads: &mut Reads,
    is_visible: impl Fn(&str) -> bool,
) -> Result<Vec<KeyTickets>, ApiError> {
    let mut all = Vec::new();
    for shard in shards.iter() {
        let mut next = Some(0);
        while let Some(cursor) = next {
            let read = reads.read(shard, |rules, _| {
                let (keys, next_cursor) = rules.scan_contended_from(cursor, KEYS_AT_ONCE);
                let visible = keys.into_iter().filter(|key| is_visible(key.name()));
                let read_key = |key| KeyTickets::read(&shards.context.config, key, TICKETS_MAX, |_| true);
                (Vec::from_iter(visible.map(read_key)), next_cursor)
            });
            let (found, next_cursor) = read.await?;
            next = next_cursor;
            shards
                .context
                .pace_reads(found.iter().map(KeyTickets::tickets).sum())
                .await;
            all.extend(found);
        }
    }
    Ok(all)
}

/// Returns the cycles of keys whose holders are waiting for each other, considering only requests older than
/// `DEADLOCK_WAIT_MIN`. This includes requests that did not set `detect_deadlock`.
pub(in crate::service) async fn deadlocks(shards: &Shards) -> Result<Vec<Cycle>, ApiError> {
    let mut reads = Reads::default();
    let mut keys = Vec::new();
    for shard in shards.iter() {
        keys.extend(reads.read(shard, |rules, now| blocked_keys(shards, rules, now)).await?);
        // Yield between shards, so that other clients do not have to wait for the whole scan.
        tokio::task::yield_now().await;
    }
    reads.wait_for_commits().await?;
    shards.context.pace_reads(keys.len() / 4).await;
    Ok(WaitGraph::new(&keys).cycles(shards.context.clock.now()))
}

/// Returns the age of the oldest cycle that is not a guess, or zero if there is none. Unlike [`deadlocks`], this never
/// waits for the store.
pub(in crate::service) fn oldest_deadlock(shards: &Shards, now: Time) -> Duration {
    let mut keys = Vec::new();
    for shard in shards.iter() {
        keys.extend(shard.peek(|rules| blocked_keys(shards, rules, now)).unwrap_or_default());
    }
    let cycles = WaitGraph::new(&keys).cycles(now);
    let stated = cycles.iter().filter(|cycle| !cycle.is_guess);
    stated.map(|cycle| now.since(cycle.since)).max().unwrap_or_default()
}

/// Returns the keys of one shard that can be part of a deadlock.
fn blocked_keys(shards: &Shards, rules: &Shard, now: Time) -> Vec<KeyTickets> {
    let mut keys = Vec::new();
    for key in rules.scan_contended().take(DEADLOCK_KEYS_MAX / shards.iter().len()) {
        let tickets = KeyTickets::read(&shards.context.config, key, DEADLOCK_TICKETS_MAX, |waiter| {
            now.since(waiter.requested_at()) >= DEADLOCK_WAIT_MIN
        });
        // Skip keys whose waiters may not depend on one particular holder. Cycles through such keys are normal in a
        // busy pool.
        if !tickets.has_other_way_to_unblock {
            keys.push(tickets);
        }
    }
    keys
}
