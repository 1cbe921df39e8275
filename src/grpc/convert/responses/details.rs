//! Adds the facts about jobs, freezes, pools and promotions to the messages that the released types of the core were converted into.

use prost::Message as _;
use ticketlock_core::control::{ActiveFreeze, Promotion};
use ticketlock_core::output::{EffectDetails, KeyDetails, KeyView, MemberView, PoolView};
use ticketlock_proto::v1;

use super::{already_done, holder, lock_info, timestamp};
use crate::access::{Caller, Permission};

/// Reserved in a reply for the name of a member.
const MEMBER_BYTES: usize = 80;

pub(in crate::grpc) fn freeze(active: &ActiveFreeze) -> v1::Freeze {
    let freeze = &active.freeze;
    v1::Freeze {
        prefix: freeze.scope.prefix.to_string(),
        is_exact: freeze.scope.is_exact,
        by: freeze.notice.by.to_string(),
        reason: freeze.notice.reason.to_string(),
        until: Some(timestamp((freeze.unix_time + freeze.duration).as_secs())),
    }
}

pub(in crate::grpc) fn promotion(promotion: &Promotion) -> v1::Promotion {
    v1::Promotion {
        ticket: promotion.ticket.0,
        owner: promotion.owner.to_string(),
        by: promotion.notice.by.to_string(),
        reason: promotion.notice.reason.to_string(),
    }
}

/// Completes the position of a waiter, and returns what is sent with it.
pub(in crate::grpc) fn add_to_queued(
    queued: &mut v1::Queued,
    details: &EffectDetails,
    caller: &Caller,
) -> Box<v1::WaitDetails> {
    if details.freeze.is_some() {
        (queued.reason, queued.eta) = (v1::WaitReason::Frozen.into(), None);
    }
    let visible = |it: &Promotion| match caller.check(Permission::Inspect, &it.key) {
        Ok(()) => promotion(it),
        Err(_) => v1::Promotion {
            owner: String::new(),
            ..promotion(it)
        },
    };
    Box::new(v1::WaitDetails {
        freeze: details.freeze.as_ref().map(freeze),
        promotion: details.promotion.as_deref().map(visible),
    })
}

pub(in crate::grpc) fn add_to_granted(granted: &mut v1::Granted, details: &EffectDetails) {
    granted.member = details.member.as_deref().unwrap_or_default().to_owned();
}

pub(in crate::grpc) fn add_to_refused(refused: &mut v1::Refused, details: &EffectDetails) {
    if details.is_done {
        *refused = already_done();
    } else if let Some(active) = &details.freeze {
        let notice = &active.freeze.notice;
        let end = std::time::UNIX_EPOCH + active.freeze.unix_time + active.freeze.duration;
        // Clients that do not know freezes show this text.
        let operator = v1::Operator {
            by: notice.by.to_string(),
            message: format!(
                "frozen until {}: {}",
                humantime::format_rfc3339_seconds(end),
                notice.reason
            ),
        };
        let kind = Some(v1::obstacle::Kind::Operator(operator));
        (refused.obstacle, refused.freeze) = (Some(v1::Obstacle { kind }), Some(Box::new(freeze(active))));
    }
}

/// As [`lock_info`], with the details of the key.
pub(in crate::grpc) fn detailed_lock_info(view: KeyView, details: &KeyDetails, bytes_max: usize) -> v1::LockInfo {
    let mut promotions = Vec::from_iter(details.promotions.iter().map(|it| promotion(it)));
    let members = details.pool.as_ref().map_or(0, |_| view.holders.len() * MEMBER_BYTES);
    let reserved = |all: &[v1::Promotion]| all.iter().map(|it| it.encoded_len() + 8).sum::<usize>();
    while reserved(&promotions) > bytes_max / 4 {
        promotions.truncate(promotions.len() / 2);
    }
    let freeze = details.freeze.as_ref().map(|it| Box::new(freeze(it)));
    let reserved =
        members.min(bytes_max / 2) + reserved(&promotions) + freeze.as_ref().map_or(0, |it| it.encoded_len());
    let mut info = lock_info(view, bytes_max.saturating_sub(reserved));
    for holder in &mut info.holders {
        let member = details
            .pool
            .as_ref()
            .zip(holder.slot)
            .and_then(|(pool, slot)| pool.member_at(slot));
        holder.member = member.map(|it| it.name.to_string()).unwrap_or_default();
    }
    (info.freeze, info.promotions, info.has_pool) = (freeze, promotions, details.pool.is_some());
    info
}

pub(in crate::grpc) fn pool(view: PoolView) -> v1::Pool {
    let (pool, count) = (&view.pool, |count: usize| u32::try_from(count).unwrap_or(u32::MAX));
    v1::Pool {
        key: pool.key.to_string(),
        capacity: count(pool.present_members().count()),
        is_numbered: pool.is_numbered,
        free_total: count(view.free),
        out_total: count(pool.members.iter().filter(|it| it.out.is_some()).count()),
        holders_total: view.key.holders_total,
        waiters_total: view.key.waiters_total,
        members: view.members.into_iter().map(member).collect(),
        members_total: count(view.members_total),
        by: pool.notice.by.to_string(),
        reason: pool.notice.reason.to_string(),
        waiters: view.key.waiters.iter().map(|it| it.spec.owner.to_string()).collect(),
        freeze: view.freeze.as_ref().map(freeze),
    }
}

pub(in crate::grpc) fn member(view: MemberView) -> v1::PoolMember {
    let name = view.member.name.to_string();
    v1::PoolMember {
        slot: view.member.slot,
        is_blocked: view.is_taken && view.holder.is_none(),
        holder: view.holder.map(|it| v1::Holder {
            member: name.clone(),
            ..holder(it)
        }),
        name,
        out: view.member.out.map(|it| v1::Operator {
            by: it.by.to_string(),
            message: it.reason.to_string(),
        }),
        is_removed: view.member.is_removed,
    }
}
