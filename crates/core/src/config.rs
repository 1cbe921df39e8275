//! A shard's timeouts and limits.

use core::time::Duration;

use crate::job::HistoryLimits;

/// The configuration of a shard. Per-request limits are not included, because the caller enforces them.
#[derive(Clone, Debug)]
pub struct Config {
    /// How long a client has to acknowledge a grant on a session before the grant is withdrawn (G3).
    pub ack_timeout: Duration,
    /// How long the queue waits for a disconnected client at its head before skipping it (Q2). This is a total across
    /// all of a ticket's disconnects.
    pub away_wait: Duration,
    /// How long clients have after a recovery to resume requests that depend on a stream (T4).
    pub recovery_grace: Duration,
    /// How long the shard remembers requests that ended without an unlock, so that it can answer retries (C1).
    pub request_memory: Duration,
    /// Bound: the number of ended requests that a shard remembers. At the limit, the oldest is evicted.
    pub ends_max: usize,
    /// Bound: the number of waiters per key.
    pub waiters_max: u32,
    /// Bound: the number of claims per hold (C2).
    pub claims_max: u32,
    /// Bound: the number of expired timers, and of grants, that one step processes. The next step handles the rest.
    pub batch_max: usize,
    /// The minimum time between two rounds of `Queued` and `Contended` updates for the same key.
    pub update_interval: Duration,
    /// If a timer fires more than this long after its deadline, the shard assumes that the server stalled and extends
    /// the expired leases (T1).
    pub stall_threshold: Duration,
    /// The seed for the hash maps. It is fixed so that test runs are reproducible.
    pub hash_seed: u64,
    /// This shard's limits for the job history.
    pub history: HistoryLimits,
    /// Persists short grants as already acknowledged, so that the actual ack changes no record (G8).
    pub presumes_acks: bool,
    /// Allows leases of up to this length to be granted before their fsync. [`Step::needs_sync`](crate::Step::needs_sync)
    /// then identifies the steps that must still wait for it (S1).
    pub unsynced_lease_max: Option<Duration>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ack_timeout: Duration::from_secs(1),
            away_wait: Duration::from_secs(1),
            recovery_grace: Duration::from_secs(10),
            request_memory: Duration::from_secs(60),
            ends_max: 2_500,
            waiters_max: 100_000,
            claims_max: 1_000,
            batch_max: 256,
            update_interval: Duration::from_secs(1),
            stall_threshold: Duration::from_secs(1),
            hash_seed: 0,
            history: HistoryLimits::default(),
            presumes_acks: false,
            unsynced_lease_max: None,
        }
    }
}
