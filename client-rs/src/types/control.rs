//! The public types for pools, and the results of the calls that freeze, thaw and promote.

use crate::types::PartitionScope;
use crate::types::freeze::{Freeze, Promotion};
use crate::types::key_state::{Availability, Holder, LockInfo, Waiter};

/// The result of [`Client::freeze`](crate::Client::freeze).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Frozen {
    /// Your freeze, as it is now.
    pub freeze: Freeze,
    /// True if [`freeze_at_least`](crate::Client::freeze_at_least) left your freeze unchanged because it expires later.
    pub is_kept: bool,
    /// Your freeze as it was before, if this call updated it.
    pub replaced: Option<Freeze>,
    /// Other freezes that also apply to some of the keys, at most 20.
    pub others: Vec<Freeze>,
    /// The keys on which new grants are now blocked. `None` if the server failed to read them, in which case the
    /// freeze still applies.
    pub covered: Option<FrozenKeys>,
    /// If the keyspace is split across servers, the partition in which grants are now blocked. The partitions in
    /// [`PartitionScope::other_partitions`] are unaffected. `None` if the keyspace is not partitioned.
    pub scope: Option<PartitionScope>,
}

/// The keys affected by a freeze (a temporary block on new grants), so that you can check that you froze what you
/// intended.
///
/// It counts only keys that the server knows: those with holders, waiters, recorded job runs or a [`Pool`].
///
/// Each list has at most 20 entries, and is empty unless the client may inspect the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FrozenKeys {
    /// The number of known keys that the freeze covers.
    pub keys_total: u64,
    /// False if there were too many keys to count, so `keys_total` is partial.
    pub is_total_exact: bool,
    /// Keys that the prefix matches mid-word, possibly by accident, such as `deploy/webhooks` for `deploy/web`.
    pub longer_keys: Vec<String>,
    /// Warns that the freeze can prevent leader failover: if a holder under one of these prefixes exits, nobody can
    /// take over while new grants are blocked.
    ///
    /// These are the affected entries of the server's `permanent-prefixes` setting, which lists keys that are meant to
    /// be held indefinitely.
    pub permanent_prefixes: Vec<String>,
    /// Frozen keys that are currently held. Their holders keep running, but block if they request another frozen key.
    pub held_keys: Vec<String>,
    /// Requests that are waiting for a frozen key while holding another lock, which therefore stays held.
    pub nested_waits: Vec<NestedWait>,
    /// Frozen keys that will still be granted to a waiter, because an operator has promoted it.
    pub promoted_keys: Vec<String>,
}

/// A request that is waiting for one key while its caller holds another.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NestedWait {
    /// The key that the request is waiting for.
    pub key: String,
    /// The request's ticket number.
    pub ticket: u64,
    /// The owner of the request.
    pub owner: String,
    /// The key that the waiting client already holds, or the innermost one if it holds several. Empty if you lack
    /// permission to inspect that key.
    pub held_key: String,
}

/// The result of [`Client::thaw`](crate::Client::thaw).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Thawed {
    /// True if a freeze was lifted. False if none matched, in which case nothing changed.
    pub was_frozen: bool,
    /// The freeze (block on new grants) that this call lifted.
    ///
    /// This is normally one entry. If moving keys between servers has split the freeze, up to 20 parts are listed.
    pub ended: Vec<Freeze>,
    /// Other freezes that still apply to some of the keys, at most 20.
    pub remaining: Vec<Freeze>,
    /// If the keyspace is split across servers, the partition that this call applied to. Other partitions must be
    /// unfrozen separately. `None` if the keyspace is not partitioned.
    pub scope: Option<PartitionScope>,
    /// The number of queued requests that are no longer blocked by any freeze as a result of this call.
    pub waiters_total: u64,
    /// The number of keys that the requests in `waiters_total` were waiting for.
    pub keys_total: u64,
    /// Shows who was waiting just before the freeze was lifted: up to 20 unblocked keys, each with its first 20
    /// waiters.
    ///
    /// If you passed a single key, its queue is listed even if another freeze still blocks it. Keys that you lack
    /// permission to inspect are omitted.
    pub queues: Vec<LockInfo>,
}

/// The result of [`Client::promote`](crate::Client::promote).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Promoted {
    /// Which request was moved to the front of the queue, by whom and why.
    pub promotion: Promotion,
    /// True if the promoted request now holds the lock. Otherwise it is waiting for the current holders.
    pub is_held: bool,
    /// The first 20 requests that were queued before the promoted one. Owner names are empty unless the client may
    /// inspect the key.
    pub overtaken: Vec<Waiter>,
    /// The total number of overtaken requests.
    pub overtaken_total: u64,
    /// The number of overtaken requests that `skip_overtaken` removed from the queue.
    pub skipped_total: u64,
    /// The key's state after the promotion, with its first 20 waiters. `None` if the client may not inspect the key.
    pub queue: Option<LockInfo>,
    /// Set if an operator has blocked new grants for this specific key, rather than for a prefix. The other waiters
    /// then stay blocked even if you [`thaw`](crate::Client::thaw) a prefix that covers the key.
    pub key_freeze: Option<Freeze>,
}

/// The members of a [`Pool`], given by name or by count.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolSize {
    /// A pool with these named members.
    Members(Vec<String>),
    /// A pool with this many members, named `0`, `1` and so on.
    Capacity(u32),
}

/// The state of a pool: a semaphore whose permits are named members, such as staging environments.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Pool {
    /// The name of the key.
    pub key: String,
    /// The number of members, including those that are out of service.
    pub capacity: u32,
    /// The number of members that are in service and not in use.
    pub free_total: u32,
    /// The number of members that are out of service.
    pub out_total: u32,
    /// The number of holders of the key.
    pub holders_total: u64,
    /// The number of requests queued for the key.
    pub waiters_total: u64,
    /// The members, ordered by slot. Removed members stay listed while they are in use.
    pub members: Vec<PoolMember>,
    /// Set if an operator has blocked new grants for the key.
    pub freeze: Option<Freeze>,
    /// Whether a request for one member would be granted immediately.
    pub availability: Availability,
    /// The number of members that could be granted immediately. It is 0 unless `availability` is
    /// [`Availability::Free`].
    pub available_total: u32,
    /// Set if a client has locked the key itself (exclusive or shared) instead of taking permits, which makes the whole
    /// pool unavailable. If there are several such clients, this is the first.
    pub whole_holder: Option<Holder>,
}

/// A named permit in a [`Pool`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct PoolMember {
    /// The name that its holder gets from [`Guard::member`](crate::Guard::member).
    pub name: String,
    /// The number that its holder gets from [`Guard::slot`](crate::Guard::slot).
    pub slot: u32,
    /// The client that holds this member, if any.
    pub holder: Option<Holder>,
    /// True if the previous holder's `lock_delay` or `min_hold` still blocks this member.
    pub is_blocked: bool,
    /// The operator's name and reason, if the member has been taken out of service.
    pub out: Option<(String, String)>,
    /// True if the member was removed from the pool while in use.
    pub is_removed: bool,
}
