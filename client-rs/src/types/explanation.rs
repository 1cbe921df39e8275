//! The public types that explain why requests for a key are blocked.

use crate::types::key_state::LockInfo;

/// Explains why requests for a key are blocked: who holds the key, which other keys those holders are waiting for, and
/// so on.
///
/// The server learns which locks a waiting client holds from the request's [`enclosing`](crate::LockBuilder::enclosing)
/// option. Without that option, it assumes that a holder and a waiter with the same owner name are the same caller.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The queried key, followed by each key that a holder in an earlier step is waiting for. At most 100 steps.
    pub steps: Vec<WaitStep>,
    /// Keys whose holders wait for each other, so that none of them can continue. Empty if there is no such deadlock.
    pub cycle: Vec<String>,
    /// True if the deadlock in `cycle` may not be real. Either the server guessed from matching owner names that a
    /// holder is also waiting, or another semaphore holder could end the wait by releasing a permit.
    pub is_cycle_guessed: bool,
}

/// One key in the wait-for graph of an [`Explanation`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WaitStep {
    /// The key, with its holders and its first waiters.
    pub lock: LockInfo,
    /// The owner that is waiting for this step's key while holding the key of an earlier step. `None` for the first
    /// step, which is the key that you asked about.
    pub owner: Option<String>,
    /// How many waits separate this key from the one that you asked about: 0 for that key, 1 for a key that its holder
    /// is waiting for, and so on.
    pub depth: usize,
    /// The ticket number of `owner`'s queued request. `None` for the queried key.
    pub ticket: Option<u64>,
    /// True if the server only guessed that a holder of an earlier step's key is waiting for this key. The holder and
    /// the waiter have the same owner name, but may be independent tasks.
    pub is_guessed: bool,
}
