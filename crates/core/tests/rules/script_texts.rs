//! The replies, events and records as the scripts show them.

use ticketlock_core::cause::Cause;
use ticketlock_core::command::{Reply, TryReply, UnlockReply};
use ticketlock_core::job::{Job, Run, UnrunJob};
use ticketlock_core::output::{Event, Obstacle, Refused, WaitReason};
use ticketlock_core::types::{Outcome, OutcomeStatus};

pub fn reply_text(reply: Reply) -> Option<String> {
    Some(match reply {
        Reply::Lock(Ok(_)) | Reply::Done => return None,
        Reply::TryLock(Ok(TryReply::Granted(granted))) => format!("-> {}", event_text(Event::Granted(granted))),
        Reply::TryLock(Ok(TryReply::Refused(refused))) => format!("-> {}", refusal_text(refused)),
        Reply::Lock(Err(refusal)) | Reply::TryLock(Err(refusal)) | Reply::Unlock(Err(refusal)) => {
            format!("-> error {refusal:?}")
        }
        Reply::Unlock(Ok(UnlockReply::Released(released))) => format!("-> Released {{ claims: {} }}", released.claims),
        Reply::Unlock(Ok(UnlockReply::AlreadyReleased { ended_by, .. })) => {
            format!("-> AlreadyReleased {{ ended_by: {ended_by:?} }}")
        }
        Reply::Unlock(Ok(reply)) => format!("-> {reply:?}"),
        Reply::Reattach(found) => format!("-> {found}"),
        Reply::Heartbeat(lefts) => return reply_text(Reply::Renew(lefts.first().copied().flatten())),
        Reply::Renew(Some(left)) => format!("-> renewed {left:?}"),
        Reply::Renew(None) => "-> not held".to_owned(),
        Reply::ForceUnlock(reply) => format!("-> {reply:?}"),
        Reply::CancelTicket(owner) => format!("-> {owner:?}"),
    })
}

fn obstacle_text(obstacle: Option<Obstacle>) -> String {
    match obstacle {
        Some(Obstacle::Holder(holder)) => format!(" behind holder {} token={}", holder.spec.owner, holder.token),
        Some(Obstacle::Waiter(waiter)) => format!(" behind waiter {}", waiter.spec.owner),
        Some(Obstacle::LockDelay { left }) => format!(" behind a lock-delay of {left:?}"),
        Some(Obstacle::Operator { by, message }) => format!(" by {by}: {message}"),
        Some(Obstacle::Deadlock(_)) => unreachable!("the scripts contain no deadlocks"),
        None => String::new(),
    }
}

fn refusal_text(refused: Refused) -> String {
    let explanation = match refused.cause.as_deref() {
        Some(Cause::Replaced(winner)) => format!(" by {}: {}", winner.owner, winner.describe()),
        Some(Cause::Cancelled(notice)) => format!(" by {}: {}", notice.by, notice.reason),
        _ => obstacle_text(refused.obstacle),
    };
    // The scripts use the name that the journal gives every skipped job.
    format!("refused {:?}{explanation}", refused.reason).replace("Skipped", "Replaced")
}

pub fn run_text(run: &Run) -> String {
    let status = format!("{:?}", run.end.outcome.status);
    let end = run.end.reason.as_ref().map_or(status, |reason| format!("{reason:?}"));
    let mut text = format!("{} {end} lasted={:?}", run.spec.owner, run.end.lasted);

    if run.is_stopped {
        text += " stopped";
    }
    if !run.members.is_empty() {
        text += &format!(" member={}", run.members.join(","));
    }
    if let Some(correction) = &run.correction {
        let requested = job_text(&correction.requested);
        text += &format!(
            " corrected by {} from {requested} to {}",
            correction.notice.by,
            job_text(&run.job)
        );
    }
    if run.follows_gap {
        text += " after a gap";
    }
    text
}

pub fn skip_text(skip: &UnrunJob) -> String {
    let winner = skip.cause.winner().unwrap();
    let verb = match *skip.cause {
        Cause::Done(_) => "done",
        _ => "replaced",
    };
    let loser = format!("{} {} waited={:?}", skip.spec.owner, job_text(&skip.job), skip.waited);
    format!(
        "{loser}: {verb} by {} {} {:?}",
        winner.owner,
        job_text(&winner.job),
        winner.state
    )
}

fn job_text(job: &Job) -> String {
    let once = job.once.as_ref().map(|id| format!("once={id}"));
    let sequence = job.sequence.map(|number| format!("sequence={number}"));
    let conditions: Vec<String> = once.into_iter().chain(sequence).collect();
    format!("({})", conditions.join(" "))
}

pub fn event_text(event: Event) -> String {
    match event {
        Event::Queued(queued) => {
            let eta = queued.eta.map(|eta| format!(" eta={eta:?}")).unwrap_or_default();
            let reason = match queued.reason {
                WaitReason::Frozen(active) => format!("frozen={:?}", active.freeze.scope.prefix),
                reason => format!("{reason:?}"),
            };
            let promotion = queued
                .promotion
                .map(|it| format!(" promoted={}", it.owner))
                .unwrap_or_default();
            format!(
                "queued position={} holders={} {reason}{eta}{promotion}",
                queued.position, queued.holders
            )
        }
        Event::Granted(granted) => {
            let mut text = format!("granted token={} ttl={:?}", granted.token, granted.ttl);
            let mut add = |is_shown: bool, part: String| {
                if is_shown {
                    text.push(' ');
                    text.push_str(&part);
                }
            };

            add(
                granted.lowest_valid != granted.token,
                format!("lowest={}", granted.lowest_valid),
            );
            add(granted.claims != 1, format!("claims={}", granted.claims));
            add(!granted.waited.is_zero(), format!("waited={:?}", granted.waited));
            let Outcome { status, note } = granted.previous_outcome;
            add(status != OutcomeStatus::Unspecified, format!("after={status:?}"));
            add(!note.is_empty(), format!("note={note}"));
            let left = granted.max_hold_left;
            add(left.is_some(), format!("max={:?}", left.unwrap_or_default()));
            let slot = granted.permit_slot;
            add(slot.is_some(), format!("slot={}", slot.unwrap_or_default()));
            let members = granted.members.unwrap_or_default();
            add(!members.is_empty(), format!("member={}", members.join(",")));
            text
        }
        Event::Contended { waiters } => format!("contended waiters={waiters}"),
        Event::Expiring { left } => format!("expiring left={left:?}"),
        Event::RevokeRequested { left, by, message } => format!("revoke-requested left={left:?} by {by}: {message}"),
        Event::Lost { token, reason } => format!("lost token={token} {reason:?}"),
        Event::Refused(refused) => match refused.cause.clone().as_deref() {
            Some(Cause::Frozen(freeze)) => format!("{} frozen={:?}", refusal_text(refused), freeze.scope.prefix),
            _ => refusal_text(refused),
        },
        Event::Unlocked => "unlocked".to_owned(),
        Event::Superseded => "superseded".to_owned(),
    }
}
