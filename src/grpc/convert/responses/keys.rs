//! Converts the state of a key, with its holders, its waiters and its pool.

use prost::Message as _;
use ticketlock_core::output::{HolderView, KeyView, MemberView, PoolView, WaiterView};
use ticketlock_proto::v1;

use super::control::{availability, freeze, promotion};
use super::fields::{address, duration_field, list_bytes, metadata, mode, outcome, permits};
use super::jobs;

/// Space reserved in a response for each pool member's name.
const MEMBER_BYTES: usize = 80;

/// Converts a key of a list or a snapshot into a message of at most `bytes_max`. If it is too long, it first leaves out
/// the last waiters, and then the latest holders. `waiters_total` and `holders_total` always contain the full numbers.
#[must_use]
pub fn lock_info(view: KeyView, bytes_max: usize) -> v1::LockInfo {
    let holders = view.holders.iter().map(holder).collect();
    let waiters = view.waiters.iter().map(waiter).collect();
    shortened(tickets_of_key(&view, holders, waiters), bytes_max)
}

/// Like [`lock_info`], but adds the details that only single-key reads return, such as freezes and jobs. Promotions may
/// use at most a quarter of `bytes_max`, and pool member names at most half.
pub(in crate::grpc) fn key_state(view: &KeyView, bytes_max: usize) -> v1::LockInfo {
    let holders = holders_with_members(&view.holders, bytes_max / 2);
    let waiters = view.waiters.iter().map(waiter_with_job);
    let of_holders = view.holders.iter().filter_map(|holder| holder.promotion.as_deref());
    let of_waiters = view.waiters.iter().filter_map(|waiter| waiter.promotion.as_deref());
    let mut promotions = Vec::from_iter(of_holders.chain(of_waiters).map(promotion));
    while list_bytes(&promotions) > bytes_max / 4 {
        promotions.truncate(promotions.len() / 2);
    }

    let info = v1::LockInfo {
        freeze: view.freeze.as_ref().map(freeze).map(Box::new),
        promotions,
        has_pool: view.has_pool,
        availability: availability(view.availability).into(),
        jobs: jobs::record(&view.jobs).map(Box::new),
        ..tickets_of_key(view, holders, waiters.collect())
    };
    shortened(info, bytes_max)
}

/// Converts a key's holders. Each gets the name of its first pool member, and also its full member list if that still
/// fits in `bytes_left`.
fn holders_with_members(views: &[HolderView], mut bytes_left: usize) -> Vec<v1::Holder> {
    let mut holders = Vec::new();
    for view in views {
        let names = &view.members;
        let mut members = Vec::new();
        if let Some(left) = bytes_left.checked_sub((names.len() + 1) * MEMBER_BYTES) {
            members.extend(names.iter().map(ToString::to_string));
            bytes_left = left;
        }
        holders.push(v1::Holder {
            member: names.first().map(ToString::to_string).unwrap_or_default(),
            members,
            ..holder_with_job(view)
        });
    }
    holders
}

/// Builds a `LockInfo` with only the fields that lists and single-key reads have in common.
fn tickets_of_key(view: &KeyView, holders: Vec<v1::Holder>, waiters: Vec<v1::Waiter>) -> v1::LockInfo {
    v1::LockInfo {
        key: view.key.to_string(),
        holders_total: view.holders_total,
        holders,
        waiters,
        waiters_total: view.waiters_total,
        capacity: view.capacity.unwrap_or_default(),
        lock_delay_left: view.lock_delay_left.and_then(duration_field),
        lock_delay_token: view.lock_delay_token.unwrap_or_default().0,
        pending_outcome: view.pending_outcome.clone().map(outcome),
        ..v1::LockInfo::default()
    }
}

fn shortened(mut info: v1::LockInfo, bytes_max: usize) -> v1::LockInfo {
    while info.encoded_len() > bytes_max && !info.waiters.is_empty() {
        info.waiters.truncate(info.waiters.len() / 2);
    }
    while info.encoded_len() > bytes_max && !info.holders.is_empty() {
        info.holders.truncate(info.holders.len() / 2);
    }
    info
}

pub(in crate::grpc) fn holder(view: &HolderView) -> v1::Holder {
    v1::Holder {
        owner: view.spec.owner.to_string(),
        ticket: view.ticket.0,
        fencing_token: view.token.0,
        mode: mode(view.spec.mode).into(),
        permits: permits(view.spec.mode),
        hold_count: view.claims,
        held: duration_field(view.held),
        lease_left: duration_field(view.lease_left),
        connected: view.connected,
        metadata: metadata(&view.spec.metadata),
        address: address(&view.spec),
        slot: view.permit_slot,
        recovered: view.recovered,
        member: String::new(),
        members: Vec::new(),
        once: None,
        sequence: None,
        withdrawn_in: None,
        last_heard: view.last_heard.and_then(duration_field),
    }
}

pub(in crate::grpc) fn waiter(view: &WaiterView) -> v1::Waiter {
    v1::Waiter {
        owner: view.spec.owner.to_string(),
        ticket: view.ticket.0,
        position: view.position,
        mode: mode(view.spec.mode).into(),
        permits: permits(view.spec.mode),
        waited: duration_field(view.waited),
        connected: view.connected,
        metadata: metadata(&view.spec.metadata),
        address: address(&view.spec),
        once: None,
        sequence: None,
    }
}

pub(in crate::grpc) fn holder_with_job(view: &HolderView) -> v1::Holder {
    let job = view.job.as_deref();

    v1::Holder {
        once: job.and_then(|job| job.once.as_deref()).map(str::to_owned),
        sequence: job.and_then(|job| job.sequence),
        withdrawn_in: view.withdrawn_in.and_then(duration_field),
        ..holder(view)
    }
}

pub(in crate::grpc) fn waiter_with_job(view: &WaiterView) -> v1::Waiter {
    let job = view.job.as_deref();
    v1::Waiter {
        once: job.and_then(|job| job.once.as_deref()).map(str::to_owned),
        sequence: job.and_then(|job| job.sequence),
        ..waiter(view)
    }
}

pub(in crate::grpc) fn pool(view: PoolView) -> v1::Pool {
    let pool = &view.pool;
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    v1::Pool {
        key: pool.key.to_string(),
        capacity: count(pool.present_members().count()),
        is_numbered: pool.is_numbered,
        version: view.version,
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
        freeze: view.key.freeze.as_ref().map(freeze),
        whole_holder: view.whole_holder.as_ref().map(holder),
        available_total: count(view.available),
        availability: availability(view.key.availability).into(),
    }
}

pub(in crate::grpc) fn member(view: MemberView) -> v1::PoolMember {
    let name = view.member.name.to_string();
    v1::PoolMember {
        slot: view.member.slot,
        is_blocked: view.is_taken && view.holder.is_none(),
        holder: view.holder.map(|holder_view| v1::Holder {
            member: name.clone(),
            ..holder(&holder_view)
        }),
        name,
        out: view.member.out.map(|notice| v1::Operator {
            by: notice.by.to_string(),
            message: notice.reason.to_string(),
        }),
        is_removed: view.member.is_removed,
    }
}
