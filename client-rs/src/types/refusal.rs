//! The public types that say why a lock request was not granted.

use std::fmt::{self, Write as _};
use std::time::Duration;

use crate::types::key_state::{Holder, Waiter};

/// Why a lock request was not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RefusedReason {
    /// The lock was not immediately available for a try-lock or `no_wait` request.
    WouldWait,
    /// The wait timeout expired.
    WaitTimeout,
    /// The request was cancelled.
    Cancelled,
    /// Waiting would cause a deadlock. See [`LockBuilder::detect_deadlock`](crate::LockBuilder::detect_deadlock).
    Deadlock,
    /// An operator removed the request from the queue.
    Revoked,
    /// The client tried to resume its request, for example after reconnecting, but the server no longer has it.
    NotHeld,
    /// The connection was lost for too long.
    Disconnected,
    /// The client did not acknowledge the grant in time, for example because its machine was suspended.
    NotAcked,
    /// The request is outdated: another request for the key arrived later (with [`newest`](crate::LockBuilder::newest))
    /// or has a higher [`sequence`](crate::LockBuilder::sequence) number.
    Replaced,
    /// A reason that this client version does not recognize.
    Unknown,
    /// A job with the same [`once`](crate::LockBuilder::once) ID has already succeeded, so there is nothing to do.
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
            Self::WaitTimeout => "the wait timed out",
            Self::Cancelled => "the request was cancelled",
            Self::Deadlock => "waiting would cause a deadlock",
            Self::Revoked => "an operator cancelled the request",
            Self::NotHeld => "the server no longer has this request",
            Self::Disconnected => "the request lost its queue position, for example after a disconnect",
            Self::NotAcked => "the grant was not acknowledged in time",
            Self::Replaced => "superseded by another request",
            Self::AlreadyDone => "a job with this ID has already succeeded",
            Self::Unknown => "unknown reason",
        })
    }
}

/// What prevented a lock from being granted.
#[derive(Clone, Debug, PartialEq)]
pub enum Obstacle {
    /// Another client holds the key.
    Holder(Box<Holder>),
    /// Another request is ahead in the queue.
    Waiter(Box<Waiter>),
    /// An earlier holder's `lock_delay` or `min_hold` blocks the key for this much longer.
    LockDelay(Duration),
    /// The request was blocked or removed deliberately, usually by an operator. `by` says who was responsible:
    ///
    /// - An operator's name, if the request was removed, the key is frozen, or the [pool](crate::Pool) has too few
    ///   members in service.
    /// - The owner of a newer request that replaced this one.
    /// - `server`, if grants are paused after possible data loss, or the key belongs to another partition.
    /// - Empty, if you called `run` inside a callback that was already cancelled.
    Operator {
        /// Who blocked or removed the request: usually an operator's name, or the owner of a request that replaced it.
        by: String,
        /// The reason given by the operator.
        message: String,
    },
    /// Waiting would deadlock. Lists the cycle of owners, starting with this request's owner.
    Deadlock(Vec<DeadlockStep>),
}

/// One owner in a deadlock cycle. It waits for a key held by the next step's owner, and the last waits for the first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeadlockStep {
    /// The waiting owner. Empty if the client lacks permission to inspect the key.
    pub owner: String,
    /// The key that the owner is waiting for. Empty if the client lacks permission to inspect it.
    pub key: String,
}

impl Obstacle {
    /// Returns the key on which the request was blocked, if the obstacle has it.
    pub(crate) fn key(&self) -> Option<&str> {
        let key = match self {
            Self::Holder(holder) => &holder.key,
            Self::Waiter(waiter) => &waiter.key,
            Self::LockDelay(_) | Self::Operator { .. } | Self::Deadlock(_) => return None,
        };
        (!key.is_empty()).then_some(key.as_str())
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Holder(holder) => write_holder(f, holder),
            Self::Waiter(waiter) if waiter.owner.is_empty() => f.write_str("another client is ahead in the queue"),
            Self::Waiter(waiter) => write!(
                f,
                "{} is ahead in the queue with ticket {}",
                waiter.owner, waiter.ticket
            ),
            Self::LockDelay(left) => {
                write!(
                    f,
                    "blocked for another {left:.1?} by the previous holder's lock delay or minimum hold time"
                )
            }
            Self::Operator { by, message } if message.is_empty() => f.write_str(by),
            Self::Operator { by, message } if by.is_empty() => f.write_str(message),
            Self::Operator { by, message } => write!(f, "{by}: {message}"),
            Self::Deadlock(steps) => write_deadlock(f, steps),
        }
    }
}

fn write_holder(f: &mut fmt::Formatter<'_>, holder: &Holder) -> fmt::Result {
    if holder.may_be_outdated {
        f.write_str("last seen ")?;
    }
    let owner = name_or(&holder.owner, "another client");
    write!(f, "held by {} for {:.1?}", Escaped(owner), holder.held)?;
    if holder.fencing_token != 0 {
        write!(f, " with fencing token {}", holder.fencing_token)?;
    }
    if holder.may_be_outdated {
        f.write_str(" while the request was queued")?;
    }

    // A command line can contain secrets, and errors end up in logs.
    let shown = holder.metadata.iter().filter(|(name, _)| *name != "command");
    for (number, (name, value)) in shown.enumerate() {
        let separator = if number == 0 { "; " } else { ", " };
        write!(f, "{separator}{}={}", Escaped(name), Escaped(value))?;
    }
    Ok(())
}

/// Displays another client's text so that it cannot break or reorder the line of a log.
struct Escaped<'a>(&'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.chars() {
            // The line and paragraph separators, and the bidirectional overrides and isolates.
            let affects_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character.is_control() || affects_layout {
                write!(f, "{}", character.escape_default())?;
            } else {
                f.write_char(character)?;
            }
        }
        Ok(())
    }
}

fn write_deadlock(f: &mut fmt::Formatter<'_>, steps: &[DeadlockStep]) -> fmt::Result {
    // Each step's key is held by the next step's owner, wrapping around from the last step to the first.
    let holders = steps.iter().cycle().skip(1);
    for (number, (step, holder)) in steps.iter().zip(holders).enumerate() {
        let separator = if number == 0 { "" } else { "; " };
        let owner = name_or(&step.owner, "another client");
        let key = name_or(&step.key, "another key");
        let holder = name_or(&holder.owner, "another client");
        write!(f, "{separator}{owner} is waiting for {key}, held by {holder}")?;
    }
    Ok(())
}

/// Returns `name`, or `placeholder` if the server has hidden the name from this client.
fn name_or<'a>(name: &'a str, placeholder: &'a str) -> &'a str {
    if name.is_empty() { placeholder } else { name }
}
