//! The replies, events and records as the scripts show them.

use ticketlock_core::cause::Cause;
use ticketlock_core::command::{Reply, TryReply};
use ticketlock_core::job::{Job, Run, Skip};
use ticketlock_core::output::{EffectDetails, Event, Obstacle};
use ticketlock_core::types::{Outcome, OutcomeStatus};

pub fn reply_text(reply: Reply) -> Option<String> {
    Some(match reply {
        Reply::Lock(Ok(_)) | Reply::Done => return None,
        Reply::TryLock(Ok(TryReply::Granted(granted))) => format!("-> {}", event_text(Event::Granted(granted))),
        Reply::TryLock(Ok(TryReply::Refused { reason, obstacle })) => {
            format!("-> refused {reason:?}{}", obstacle_text(obstacle))
        }
        Reply::Lock(Err(refusal)) | Reply::TryLock(Err(refusal)) | Reply::Unlock(Err(refusal)) => {
            format!("-> error {refusal:?}")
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

pub fn details_text(details: Option<EffectDetails>) -> String {
    let details = details.unwrap_or_default();
    assert_eq!(details.member.as_ref(), details.members.first());
    let member = details.member.map(|_| format!(" member={}", details.members.join(",")));
    let freeze = details.freeze.map(|it| format!(" frozen={:?}", it.freeze.scope.prefix));
    let promotion = details.promotion.map(|it| format!(" promoted={}", it.owner));
    [member, freeze, promotion].into_iter().flatten().collect()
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

pub fn skip_text(skip: &Skip) -> String {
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
            format!(
                "queued position={} holders={} {:?}{eta}",
                queued.position, queued.holders, queued.reason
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
            text
        }
        Event::Contended { waiters } => format!("contended waiters={waiters}"),
        Event::Expiring { left } => format!("expiring left={left:?}"),
        Event::RevokeRequested { left, by, message } => format!("revoke-requested left={left:?} by {by}: {message}"),
        Event::Lost { token, reason } => format!("lost token={token} {reason:?}"),
        Event::Refused { reason, obstacle } => format!("refused {reason:?}{}", obstacle_text(obstacle)),
        Event::Unlocked => "unlocked".to_owned(),
        Event::Superseded => "superseded".to_owned(),
    }
}
