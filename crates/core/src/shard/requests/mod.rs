//! What identifies a request, and the calls that refer to an earlier one: retries, re-entries and late unlocks.
//!
//! - **Q5** `TryLock` is rejected whenever `Lock` would have to wait. The rejection states why and changes no lock.
//! - **C1** A request is identified by its key, owner and request ID. A retry attaches to the existing ticket and
//!   replaces its stream. Once the request has lost the lock or left the queue, retries get that same result for
//!   `request_memory`. A retry counts as a new request if the waiter was removed after a disconnect or by R2, or if the
//!   hold expired or was disconnected while in doubt (S3).
//! - **C2** If the owner already holds the key, `same_owner` determines whether a new request waits, is rejected, or
//!   reenters the lock as an additional *claim* on the same hold.
//! - **C3** A request with `detect_deadlock` is rejected if it would create a cycle of owners waiting for each other.
//!   The cycle can span shards (see [`deadlock`](crate::deadlock)).
//! - **C4** The shard remembers unlocks that carry no request ID, for two purposes. A retry with the same `unlock_id`
//!   gets the same reply for `request_memory`. A holder that was *at work* learns of the unlock if it reconnects within
//!   its lease plus `request_memory`. A holder that sets `reports_detach` is at work until it detaches the lock.
//! - **G7** An unlock whose outcome the application did not choose records no outcome. If it ends a job with `once` or
//!   `sequence`, it records a failure.
//!   A chosen outcome with `outcome_if_detached` becomes a failure if the holder has not detached the lock.

mod ended_requests;
mod late_unlocks;
mod reentry;
mod retries;
mod token_unlocks;
mod try_lock;
pub(super) mod unlock_memory;
