//! Jobs and their history.
//!
//! A *job* is a request whose result the server records. `waiters` and `ends` connect jobs to the lock, and call the
//! `history` to admit a job, to check a waiter and to record an end.
//!
//! - **R1** The step that ends a job's hold records it as a *run*. A reentrant claim cannot overwrite a failure. A key
//!   keeps the *details* of its latest runs and its latest success. If too many keys have details, those of the oldest
//!   key of the identity with the most keys are evicted.
//! - **R2** A request with `once` is never granted while the shard retains a successful run with the same key and ID.
//! - **R3** A request with `sequence` is rejected if one with a higher number is waiting, holds the key or has
//!   succeeded.
//! - **R4** A job rejected by R2, R3 or Q6 is recorded as a *skip*, with its cause. Skips never evict runs.
//! - **R5** An operator can clear the `once` ID of a successful run or lower its `sequence`. R2 and R3 then use the
//!   corrected run, even after the key moves to another partition.
//! - **R6** Any other job that ends without a run is recorded as a *miss*, with its cause. Misses never evict skips. A
//!   retry replaces the miss recorded for the same request.
//! - **R7** Successful `once` IDs and each key's highest sequence, which counts as an ID, outlive their details. The
//!   server forgets none until it has more than `ids_max`, and then the one whose protection ended first. An ID is
//!   *protected* until its key has been used on two later days without it, or has been idle for `idle_seconds`. Of
//!   *one-off* keys, those with a single ID, only the most recently used are protected, up to 30% of `ids_max`.
//! - **R8** A job that would add an ID is rejected if `ids_max` IDs are protected. Above 90% of that, it is rejected if
//!   its key has many protected IDs, starting with the identity that has the most. An optional limit per key counts
//!   only the protected IDs that were requested again on a later day.
//! - **Q6** Among the requests for a key that set `newest`, only the most recent one stays in the queue.

mod calls;
mod corrections;
mod ends;
pub(super) mod history;
mod id_index;
mod queries;
mod recent_runs;
mod unrun_jobs;
mod waiters;
