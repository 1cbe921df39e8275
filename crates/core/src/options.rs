//! The options that each attempt of a lock request states anew. The immutable part of the request is its
//! [`LockSpec`](crate::types::LockSpec).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::job::Job;
use crate::session::ClientSession;
use crate::types::{KeptBy, Time};

/// The options of a lock request. Each claim keeps those of the attempt that attached to it most recently. A recovery
/// resets them until the client attaches again, but the ticket's record keeps `job` and `reports_detach`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockOptions {
    /// What keeps the hold alive besides the client's renewals (T6).
    pub kept_by: KeptBy,
    /// If the spec has the `RELEASE` policy: the client did not ask for that policy, so the default one applies (T11).
    /// Stores only see `RELEASE`.
    pub outlives_stream: bool,
    /// With the default policy: when a waiter leaves the queue, because its call's deadline is near (T11).
    pub leaves_queue_at: Option<Time>,
    /// On a session: additional time to acknowledge the grant, as long as the stream is open (G3).
    pub ack_patience: Duration,
    /// On a session: the client will send a new request if this one misses its turn and is dropped (G10).
    pub queues_again: bool,
    /// The session that the request arrived on (Q2, G9, G10).
    pub session: Option<Arc<ClientSession>>,
    /// Makes the request a job, whose hold is recorded as a run (R1).
    pub job: Option<Arc<Job>>,
    /// The locks that will not be released until this request has ended, if the client knows them.
    pub enclosing: Option<Arc<EnclosingLocks>>,
    /// The client counts as at work until it reports that it has detached the lock (C4).
    pub reports_detach: bool,
}

/// The locks that a request is nested in. No locking rule uses them; they only show who is waiting for whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnclosingLocks {
    /// The keys, from outermost to innermost.
    pub keys: Vec<Arc<str>>,
}
