//! Converts the state of a key, with its holders and waiters.

use prost::Message as _;
use ticketlock_core::output::{HolderView, KeyView, WaiterView};
use ticketlock_proto::v1;

use super::fields::{address, duration_field, metadata, mode, outcome, permits};

/// Converts the state of a key into a message of at most `bytes_max`. If it is too long, it first leaves out the last
/// waiters, and then the latest holders. `waiters_total` and `holders_total` always contain the full numbers.
#[must_use]
pub fn lock_info(view: KeyView, bytes_max: usize) -> v1::LockInfo {
    let mut info = v1::LockInfo {
        key: view.key.to_string(),
        holders_total: view.holders_total,
        holders: view.holders.into_iter().map(holder).collect(),
        waiters: view.waiters.into_iter().map(waiter).collect(),
        waiters_total: view.waiters_total,
        capacity: view.capacity.unwrap_or_default(),
        lock_delay_left: view.lock_delay_left.and_then(duration_field),
        lock_delay_token: view.lock_delay_token.unwrap_or_default().0,
        pending_outcome: view.pending_outcome.map(outcome),
        ..v1::LockInfo::default()
    };
    while info.encoded_len() > bytes_max && !info.waiters.is_empty() {
        info.waiters.truncate(info.waiters.len() / 2);
    }
    while info.encoded_len() > bytes_max && !info.holders.is_empty() {
        info.holders.truncate(info.holders.len() / 2);
    }
    info
}

pub(in crate::grpc) fn holder(view: HolderView) -> v1::Holder {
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
    }
}

pub(in crate::grpc) fn waiter(view: WaiterView) -> v1::Waiter {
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
    }
}
