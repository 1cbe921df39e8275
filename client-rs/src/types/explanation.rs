//! The answer to the question why a request has to wait.

use ticketlock_proto::v1;

use crate::convert;
use crate::types::LockInfo;
use crate::types::control::LockDetails;

/// The keys that delay a request. A holder waits for the requests that name its key in
/// [`enclosing`](crate::LockBuilder::enclosing). Without that option, the server guesses that clients with the same
/// owner are one.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The key of the request, and each key for which a holder of an earlier one waits. At most 100.
    pub steps: Vec<WaitStep>,
    /// Keys whose holders wait for each other, so that none of them can continue. Empty if there is no such deadlock.
    pub cycle: Vec<String>,
    /// True if `cycle` need not be a deadlock, because one of its waits is guessed, or another holder of permits can
    /// make room.
    pub is_cycle_guessed: bool,
}

impl Explanation {
    pub(crate) fn new(wire: v1::ExplainWaitResponse) -> Self {
        // An older server names no tickets, and links all waits by their owners without saying so.
        let lacks_ticket = |step: &v1::WaitStep| step.depth > 0 && step.ticket == 0;
        let is_cycle_guessed = wire.is_cycle_guessed || (!wire.cycle.is_empty() && wire.steps.iter().any(lacks_ticket));
        let steps = wire.steps.into_iter().map(|step| WaitStep {
            is_guessed: step.is_guessed || lacks_ticket(&step),
            ticket: (step.ticket != 0).then_some(step.ticket),
            details: step.lock.as_ref().map(LockDetails::new).unwrap_or_default(),
            lock: convert::lock_info(step.lock.unwrap_or_default()),
            owner: (!step.owner.is_empty()).then_some(step.owner),
            depth: step.depth as usize,
        });
        Self {
            steps: steps.collect(),
            cycle: wire.cycle,
            is_cycle_guessed,
        }
    }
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
    /// The ticket with which `owner` waits. `None` for the key of the request, and from an older server.
    pub ticket: Option<u64>,
    /// True if only the name of the owner links this wait to the previous key.
    pub is_guessed: bool,
}
