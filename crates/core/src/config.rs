//! The time spans and limits of a shard.

use core::time::Duration;

/// The configuration of a shard. It does not contain the limits of single requests, which the caller checks.
#[derive(Clone, Debug)]
pub struct Config {
    /// The time in which a client has to acknowledge a grant on a session. Otherwise, the grant is withdrawn (G3).
    pub ack_timeout: Duration,
    /// The time for which the queue waits for a disconnected client at its head before it skips the client (Q2). This
    /// is the total for all disconnects of a ticket.
    pub away_wait: Duration,
    /// The time after a recovery in which clients can resume requests that depend on a stream (T4).
    pub recovery_grace: Duration,
    /// The time for which the shard remembers requests that ended without an unlock, to answer retries (C1).
    pub request_memory: Duration,
    /// Bound: the number of remembered ends per shard. At the limit, the oldest one is forgotten.
    pub ends_max: usize,
    /// Bound: the number of waiters per key.
    pub waiters_max: u32,
    /// Bound: the number of claims per hold (C2).
    pub claims_max: u32,
    /// Bound: the number of expired timers and of grants per step. The next step continues with the rest.
    pub batch_max: usize,
    /// The minimum time between two rounds of `Queued` and `Contended` updates for the same key.
    pub update_interval: Duration,
    /// If a timer is handled later than this after its deadline, the server was stalled, and expired leases are
    /// extended (T1).
    pub stall_threshold: Duration,
    /// The seed of the hash maps. It is fixed so that a run can be repeated.
    pub hash_seed: u64,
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
        }
    }
}
