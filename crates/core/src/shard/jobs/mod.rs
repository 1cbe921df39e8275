//! Jobs and their history.
//!
//! A *job* is a request whose result the server records.
//!
//! - **R1** The step that ends a job's hold records it as a *run*. A reentrant claim cannot overwrite a failure. Runs
//!   have their own budget; when it is exceeded, the identity that uses the most has its oldest run evicted.
//! - **R2** A request with `once` is never granted while the shard retains a successful run with the same key and ID.
//! - **R3** A request with `sequence` is rejected if one with a higher number is waiting, holds the key or has
//!   succeeded.
//! - **R4** A job rejected by R2, R3 or Q6 is recorded as a *skip*, with its cause. Skips never evict runs.
//! - **R5** An operator can clear the `once` ID of a successful run or lower its `sequence`. R2 and R3 then use the
//!   corrected run, even after the key moves to another partition.
//! - **R6** Any other job that ends without a run is recorded as a *miss*, with its cause. Misses never evict skips. A
//!   retry replaces the miss recorded for the same request.
//! - **R7** A successful `once` ID is *protected* until its key has been used on two later days without a request for
//!   it, or has been idle for 35 days. R1 neither counts nor evicts a protected ID or its key. An ID that causes a skip
//!   on a later day is also *pinned*, if it fits under the ceilings on protected IDs per key and per shard. At a
//!   ceiling, an unpinned ID loses its protection: the oldest of the largest key of the largest identity. If pinned IDs
//!   alone fill a ceiling, new IDs of the key are rejected; for the shard's ceiling, only if the key has at least
//!   `ids_per_key_max` of them.
//! - **Q6** Among the requests for a key that set `newest`, only the most recent one stays in the queue.

mod corrections;
mod fair_budget;
mod key_runs;
mod misses;
mod protected_ids;
mod protection_budget;
pub(super) mod run_memory;
mod runs;
pub(super) mod skip_memory;
mod skips;
