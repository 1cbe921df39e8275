//! The answer to the question why a request has to wait.

use crate::control_types::LockDetails;
use crate::types::LockInfo;

/// The keys that delay a request. Clients with the same owner count as one.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The key of the request, and each key for which a holder of an earlier one waits. At most 100.
    pub steps: Vec<WaitStep>,
    /// Keys whose holders wait for each other, so that none of them can continue. Empty if there is no such deadlock.
    pub cycle: Vec<String>,
}

/// A key that delays a request.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WaitStep {
    /// The key, with its holders and its first waiters.
    pub lock: LockInfo,
    /// The owner that waits for this key, and holds the previous one. `None` for the key of the request.
    pub owner: Option<String>,
    /// The number of keys between this one and that of the request.
    pub depth: usize,
    /// The freeze, the pool and the promotions of the key.
    pub details: LockDetails,
}
