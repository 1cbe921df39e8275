//! Converts refusals. Lock streams, `TryLock`, watches and the history all use this, so they report the same cause.

use std::collections::HashMap;

use ticketlock_core::cause::Cause;
use ticketlock_core::deadlock::DeadlockStep;
use ticketlock_core::output::{HolderView, Obstacle, Refused};
use ticketlock_core::types::{LockSpec, RefusedReason};
use ticketlock_proto::v1;

use super::fields::proto_duration;
use super::keys::{holder, waiter};
use super::{control, jobs};
use crate::access::{Caller, Permission};
use crate::system::clock::rfc3339;

/// Converts a refusal, hiding what the caller may not inspect. If the core supplied a `cause`, the message is built
/// from it. Most causes are also described in `obstacle`, from which clients build their error messages.
pub(in crate::grpc) fn refusal(refused: &Refused, caller: &Caller) -> v1::Refused {
    let reason = refused_reason(refused.reason).into();
    let obstacle = refused.obstacle.clone();
    match refused.cause.as_deref() {
        Some(Cause::Done(winner)) => {
            let summary = match caller.check(Permission::Inspect, &winner.key) {
                Ok(()) => jobs::winner(winner),
                Err(_) => v1::JobSummary {
                    owner: String::new(),
                    ..jobs::winner(winner)
                },
            };
            v1::Refused {
                reason: v1::RefusedReason::AlreadyDone.into(),
                winner: Some(Box::new(summary)),
                ..v1::Refused::default()
            }
        }
        Some(Cause::Replaced(winner)) => v1::Refused {
            reason,
            obstacle: Some(operator(&winner.owner, jobs::describe_winner(winner))),
            winner: Some(Box::new(jobs::winner(winner))),
            ..v1::Refused::default()
        },
        Some(Cause::Cancelled(notice)) => v1::Refused {
            reason,
            obstacle: Some(operator(&notice.by, notice.reason.to_string())),
            ..v1::Refused::default()
        },
        Some(Cause::Frozen(freeze)) => {
            let end = rfc3339((freeze.unix_time + freeze.duration).as_secs());
            let message = format!("frozen until {end}: {}", freeze.notice.reason);
            v1::Refused {
                reason,
                obstacle: Some(operator(&freeze.notice.by, message)),
                freeze: Some(Box::new(control::stored_freeze(freeze))),
                ..v1::Refused::default()
            }
        }
        Some(Cause::Paused) => v1::Refused {
            reason,
            obstacle: Some(match obstacle {
                Some(obstacle) => visible_obstacle(obstacle, caller),
                None => operator(
                    "server",
                    "grants are paused because the server may have lost locks".to_owned(),
                ),
            }),
            paused: true,
            ..v1::Refused::default()
        },
        _ => v1::Refused {
            reason,
            obstacle: obstacle.map(|obstacle| visible_obstacle(obstacle, caller)),
            ..v1::Refused::default()
        },
    }
}

fn operator(by: &str, message: String) -> v1::Obstacle {
    let by = by.to_owned();
    let kind = v1::obstacle::Kind::Operator(v1::Operator { by, message });
    v1::Obstacle { kind: Some(kind) }
}

/// Converts the holder that a request waits for, hiding its identity if the caller may not inspect the key.
pub(super) fn visible_holder(view: &HolderView, caller: &Caller) -> v1::Holder {
    match caller.check(Permission::Inspect, &view.spec.key) {
        Ok(()) => holder(view),
        Err(_) => v1::Holder {
            owner: String::new(),
            metadata: HashMap::new(),
            address: String::new(),
            ..holder(view)
        },
    }
}

/// Converts the obstacle that blocks a request, hiding what the caller may not inspect.
fn visible_obstacle(obstacle: Obstacle, caller: &Caller) -> v1::Obstacle {
    use v1::obstacle::Kind;
    let is_hidden = |spec: &LockSpec| caller.check(Permission::Inspect, &spec.key).is_err();
    let kind = match obstacle {
        Obstacle::Holder(view) => Kind::Holder(visible_holder(&view, caller)),
        Obstacle::Waiter(view) if is_hidden(&view.spec) => Kind::Waiter(v1::Waiter {
            owner: String::new(),
            metadata: HashMap::new(),
            address: String::new(),
            ..waiter(&view)
        }),
        Obstacle::Waiter(view) => Kind::Waiter(waiter(&view)),
        Obstacle::LockDelay { left } => Kind::LockDelayLeft(proto_duration(left)),
        Obstacle::Operator { by, message } => return operator(&by, message.to_string()),
        Obstacle::Deadlock(cycle) => Kind::Deadlock(deadlock(&cycle, caller)),
    };
    v1::Obstacle { kind: Some(kind) }
}

/// Converts a deadlock cycle. A step whose key the caller may not inspect has an empty key and owner.
fn deadlock(cycle: &[DeadlockStep], caller: &Caller) -> v1::Deadlock {
    let steps = cycle
        .iter()
        .map(|step| match caller.check(Permission::Inspect, &step.key) {
            Ok(()) => v1::DeadlockStep {
                owner: step.owner.to_string(),
                key: step.key.to_string(),
            },
            Err(_) => v1::DeadlockStep::default(),
        });
    v1::Deadlock { steps: steps.collect() }
}

fn refused_reason(reason: RefusedReason) -> v1::RefusedReason {
    match reason {
        RefusedReason::WouldWait => v1::RefusedReason::WouldWait,
        RefusedReason::WaitTimeout => v1::RefusedReason::WaitTimeout,
        RefusedReason::Cancelled => v1::RefusedReason::Cancelled,
        RefusedReason::NotHeld => v1::RefusedReason::NotHeld,
        RefusedReason::Disconnected => v1::RefusedReason::Disconnected,
        RefusedReason::Revoked => v1::RefusedReason::Revoked,
        RefusedReason::Skipped => v1::RefusedReason::Replaced,
        RefusedReason::Deadlock => v1::RefusedReason::Deadlock,
    }
}
