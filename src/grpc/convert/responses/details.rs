//! Adds the facts about jobs, freezes, pools and promotions to the messages that the released types of the core were
//! converted into.

use prost::Message as _;
use ticketlock_core::control::{ActiveFreeze, Freeze, Promotion};
use ticketlock_core::output::{Availability, EffectDetails, KeyDetails, KeyView, MemberView, PoolView};
use ticketlock_proto::v1;

use super::fields::{list_bytes, proto_duration, timestamp};
use super::jobs;
use super::keys::{holder, lock_info};
use crate::access::{Caller, Permission};

/// Reserved in a reply for the name of a member.
const MEMBER_BYTES: usize = 80;

pub(in crate::grpc) fn freeze(active: &ActiveFreeze) -> v1::Freeze {
    stored_freeze(&active.freeze)
}

pub(super) fn stored_freeze(freeze: &Freeze) -> v1::Freeze {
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

/// Says if a freeze or a pause stops a waiter. Returns the freeze and the promotion that explain its position. The
/// owner of the promoted ticket is left out unless the client may inspect the key.
pub(in crate::grpc) fn add_to_queued(
    queued: &mut v1::Queued,
    details: &EffectDetails,
    caller: &Caller,
) -> Box<v1::WaitDetails> {
    if details.freeze.is_some() {
        queued.reason = v1::WaitReason::Frozen.into();
        queued.eta = None;
    } else if let Some(left) = details.paused_for {
        queued.reason = v1::WaitReason::Paused.into();
        queued.eta = Some(proto_duration(left));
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

/// Names the members of the pool that the holder has got, if the key has a pool.
pub(in crate::grpc) fn add_to_granted(granted: &mut v1::Granted, details: &EffectDetails) {
    granted.member = details.member.as_deref().unwrap_or_default().to_owned();
    granted.has_pool = details.has_pool;
    granted.members = details.members.iter().map(ToString::to_string).collect();
}

pub(in crate::grpc) fn availability(availability: Availability) -> v1::Availability {
    match availability {
        Availability::Free => v1::Availability::Free,
        Availability::Held => v1::Availability::Held,
        Availability::Waiters => v1::Availability::Waiters,
        Availability::LockDelay => v1::Availability::LockDelay,
        Availability::Frozen => v1::Availability::Frozen,
        Availability::TooFewMembers => v1::Availability::TooFewMembers,
        Availability::Moving => v1::Availability::Moving,
        Availability::Paused => v1::Availability::Paused,
        _ => v1::Availability::Unspecified,
    }
}

/// As [`lock_info`], with the details of the key. The promotions get at most a quarter of `bytes_max`, and at most half
/// is reserved for the names of members.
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
    let jobs = jobs::record(&details.jobs).map(Box::new);
    if let Some(jobs) = &jobs {
        reserved += jobs.encoded_len();
    }
    let names: usize = details.members.iter().map(|(_, names)| names.len() + 1).sum();
    let mut member_bytes_left = (names * MEMBER_BYTES).min(bytes_max / 2);
    reserved += member_bytes_left;

    let mut info = lock_info(view, bytes_max.saturating_sub(reserved));
    for (holder, (_, names)) in info.holders.iter_mut().zip(&details.members) {
        holder.member = names.first().map(ToString::to_string).unwrap_or_default();
        if let Some(left) = member_bytes_left.checked_sub((names.len() + 1) * MEMBER_BYTES) {
            holder.members = names.iter().map(ToString::to_string).collect();
            member_bytes_left = left;
        }
    }
    info.jobs = jobs;
    info.set_availability(availability(details.availability));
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
        available_total: count(view.available),
        availability: availability(view.availability).into(),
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
