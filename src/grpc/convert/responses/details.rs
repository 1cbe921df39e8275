//! Adds the facts about jobs, freezes, pools and promotions to the messages that the released types of the core were converted into.

use prost::Message as _;
use ticketlock_core::control::{ActiveFreeze, Promotion};
use ticketlock_core::output::{EffectDetails, KeyDetails, KeyView, MemberView, PoolView};
use ticketlock_proto::v1;

use super::{already_done, holder, list_bytes, lock_info, timestamp};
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

/// Marks a waiter as frozen if a freeze stops it. Returns the freeze and the promotion that explain its position. The owner of the
/// promoted ticket is left out unless the client may inspect the key.
pub(in crate::grpc) fn add_to_queued(
    queued: &mut v1::Queued,
    details: &EffectDetails,
    caller: &Caller,
) -> Box<v1::WaitDetails> {
    if details.freeze.is_some() {
        queued.reason = v1::WaitReason::Frozen.into();
        queued.eta = None;
    }
    let visible = |promoted: &Promotion| match caller.check(Permission::Inspect, &promoted.key) {
        Ok(()) => promotion(promoted),
        Err(_) => v1::Promotion {
            owner: String::new(),
            ..promotion(promoted)
        },
    };
    Box::new(v1::WaitDetails {
        freeze: details.freeze.as_ref().map(freeze),
        promotion: details.promotion.as_deref().map(visible),
    })
}

/// Names the member of the pool that the holder has got, if the key has a pool.
pub(in crate::grpc) fn add_to_granted(granted: &mut v1::Granted, details: &EffectDetails) {
    granted.member = details.member.as_deref().unwrap_or_default().to_owned();
}

/// Makes a refusal say that the job has already succeeded, or which freeze is in the way.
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
        refused.obstacle = Some(v1::Obstacle { kind });
        refused.freeze = Some(Box::new(freeze(active)));
    }
}

/// As [`lock_info`], with the details of the key. The promotions get at most a quarter of `bytes_max`, and at most half is reserved for
/// the names of members.
pub(in crate::grpc) fn detailed_lock_info(view: KeyView, details: &KeyDetails, bytes_max: usize) -> v1::LockInfo {
    let mut promotions = Vec::from_iter(details.promotions.iter().map(|promoted| promotion(promoted)));
    while list_bytes(&promotions) > bytes_max / 4 {
        promotions.truncate(promotions.len() / 2);
    }
    let mut reserved = list_bytes(&promotions);
    let freeze = details.freeze.as_ref().map(|active| Box::new(freeze(active)));
    if let Some(freeze) = &freeze {
        reserved += freeze.encoded_len();
    }
    if details.pool.is_some() {
        reserved += (view.holders.len() * MEMBER_BYTES).min(bytes_max / 2);
    }

    let mut info = lock_info(view, bytes_max.saturating_sub(reserved));
    if let Some(pool) = &details.pool {
        for holder in &mut info.holders {
            if let Some(member) = holder.slot.and_then(|slot| pool.member_at(slot)) {
                holder.member = member.name.to_string();
            }
        }
    }
    info.freeze = freeze;
    info.promotions = promotions;
    info.has_pool = details.pool.is_some();
    info
}

pub(in crate::grpc) fn pool(view: PoolView) -> v1::Pool {
    let pool = &view.pool;
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    v1::Pool {
        key: pool.key.to_string(),
        capacity: count(pool.present_members().count()),
        is_numbered: pool.is_numbered,
        free_total: count(view.free),
        out_total: count(pool.members.iter().filter(|member| member.out.is_some()).count()),
        holders_total: view.key.holders_total,
        waiters_total: view.key.waiters_total,
        members: view.members.into_iter().map(member).collect(),
        members_total: count(view.members_total),
        by: pool.notice.by.to_string(),
        reason: pool.notice.reason.to_string(),
        waiters: view
            .key
            .waiters
            .iter()
            .map(|waiter| waiter.spec.owner.to_string())
            .collect(),
        freeze: view.freeze.as_ref().map(freeze),
    }
}

pub(in crate::grpc) fn member(view: MemberView) -> v1::PoolMember {
    let name = view.member.name.to_string();
    v1::PoolMember {
        slot: view.member.slot,
        is_blocked: view.is_taken && view.holder.is_none(),
        holder: view.holder.map(|holder_view| v1::Holder {
            member: name.clone(),
            ..holder(holder_view)
        }),
        name,
        out: view.member.out.map(|notice| v1::Operator {
            by: notice.by.to_string(),
            message: notice.reason.to_string(),
        }),
        is_removed: view.member.is_removed,
    }
}
