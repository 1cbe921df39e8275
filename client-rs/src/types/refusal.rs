//! The reasons for which a request ends without a grant.

use std::fmt;
use std::time::Duration;

use crate::types::{Holder, Waiter};

/// The reason that a request ended without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RefusedReason {
    /// The lock was not available immediately, and the request must not wait.
    WouldWait,
    /// The wait timeout has passed.
    WaitTimeout,
    /// The request was cancelled.
    Cancelled,
    /// Clients would wait for each other's locks. See
    /// [`LockBuilder::detect_deadlock`](crate::LockBuilder::detect_deadlock).
    Deadlock,
    /// An operator removed the ticket.
    Revoked,
    /// The client tried to resume a request that no longer exists.
    NotHeld,
    /// The connection was lost for too long.
    Disconnected,
    /// The client was granted the lock, but did not confirm this in time, for example because the machine was
    /// suspended.
    NotAcked,
    /// A newer request replaced this one, or has a higher [`sequence`](crate::LockBuilder::sequence).
    Replaced,
    /// A reason that this version of the client does not know.
    Unknown,
    /// The job with this [`once`](crate::LockBuilder::once) has succeeded, so there is nothing to do.
    AlreadyDone,
}

impl RefusedReason {
    /// Returns the name of the reason in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::WouldWait => "WOULD_WAIT",
            Self::WaitTimeout => "WAIT_TIMEOUT",
            Self::Cancelled => "CANCELLED",
            Self::Deadlock => "DEADLOCK",
            Self::Revoked => "REVOKED",
            Self::NotHeld => "NOT_HELD",
            Self::Disconnected => "DISCONNECTED",
            Self::NotAcked => "NOT_ACKED",
            Self::Replaced => "REPLACED",
            Self::AlreadyDone => "ALREADY_DONE",
            Self::Unknown => "UNKNOWN",
        }
    }
}

impl fmt::Display for RefusedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WouldWait => "the lock is not free",
            Self::WaitTimeout => "the wait timeout has passed",
            Self::Cancelled => "the request was cancelled",
            Self::Deadlock => "it would cause a deadlock",
            Self::Revoked => "an operator removed the ticket",
            Self::NotHeld => "not held any more",
            Self::Disconnected => "the request lost its place while its connection was broken",
            Self::NotAcked => "the grant was not confirmed in time",
            Self::Replaced => "a newer request took its place",
            Self::AlreadyDone => "the job has already succeeded with this id",
            Self::Unknown => "refused",
        })
    }
}

/// The lock, the ticket or the person that prevents a grant.
#[derive(Clone, Debug, PartialEq)]
pub enum Obstacle {
    /// Another client holds the key.
    Holder(Box<Holder>),
    /// Another ticket is ahead in the queue.
    Waiter(Box<Waiter>),
    /// The key is closed for this time, by the lock delay or the minimum hold of an earlier holder.
    LockDelay(Duration),
    /// An operator removed the ticket or has frozen the key, or a newer request replaced the ticket. A run that is
    /// refused because its enclosing work was told to stop has this obstacle, too, without a name.
    Operator {
        /// The name of the operator, or the owner of the newer request.
        by: String,
        /// The reason given by the operator.
        message: String,
    },
    /// Owners would wait for each other, beginning with that of this request.
    Deadlock(Vec<DeadlockStep>),
}

/// An owner in a deadlock. It waits for a key that the owner of the next step holds. The last one waits for the first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeadlockStep {
    /// The owner that waits. Empty if the client must not inspect the key.
    pub owner: String,
    /// The key for which it waits. Empty if the client must not inspect it.
    pub key: String,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Holder(holder) if holder.owner.is_empty() => f.write_str("held by another client"),
            Self::Holder(holder) => write!(f, "held by {} with token {}", holder.owner, holder.fencing_token),
            Self::Waiter(waiter) if waiter.owner.is_empty() => f.write_str("another client waits"),
            Self::Waiter(waiter) => write!(f, "{} waits with ticket {}", waiter.owner, waiter.ticket),
            Self::LockDelay(left) => {
                write!(
                    f,
                    "blocked for another {left:.1?} by the lock delay or minimum hold time of the last holder"
                )
            }
            Self::Operator { by, message } if message.is_empty() => f.write_str(by),
            Self::Operator { by, message } if by.is_empty() => f.write_str(message),
            Self::Operator { by, message } => write!(f, "{by}: {message}"),
            Self::Deadlock(steps) => write_deadlock(f, steps),
        }
    }
}

fn write_deadlock(f: &mut fmt::Formatter<'_>, steps: &[DeadlockStep]) -> fmt::Result {
    // The owner of the next step holds the key. For the last step, that is the owner of the first one.
    let holders = steps.iter().cycle().skip(1);
    for (number, (step, holder)) in steps.iter().zip(holders).enumerate() {
        let separator = if number == 0 { "" } else { "; " };
        let owner = name_or(&step.owner, "another client");
        let key = name_or(&step.key, "another key");
        let holder = name_or(&holder.owner, "another client");
        write!(f, "{separator}{owner} waits for {key}, held by {holder}")?;
    }
    Ok(())
}

/// Returns `name`, or `placeholder` if the server has hidden the name from this client.
fn name_or<'a>(name: &'a str, placeholder: &'a str) -> &'a str {
    if name.is_empty() { placeholder } else { name }
}
