//! The calls that exist both as methods and on sessions: their permissions, their parameters, and their results with their metrics.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{LockRequest, Unlock, UnlockReply};
use ticketlock_core::options::{RequestOptions, WithOptions};
use ticketlock_core::output::{Event, KeyDetails, KeyView};
use ticketlock_core::partition::{Assignment, PrefixOwner};
use ticketlock_core::types::{Mode, Outcome, OutcomeStatus, RefusedReason, TicketId};
use ticketlock_proto::v1;

use crate::access::{Caller, Permission};
use crate::config::limits::Limits;
use crate::grpc::convert::requests::{self, ValidatedRenewal};
use crate::grpc::convert::responses;
use crate::grpc::net::connection::Connection;
use crate::service::Service;
use crate::status::{ApiError, ErrorReason, Failure};
use crate::telemetry::{Renewal, Telemetry};

/// The approximate number of waiters that are read at once for a page.
pub(in crate::grpc) const WAITERS_PER_READ: usize = 4_096;
/// Reserved in each reply for everything except the keys.
pub(in crate::grpc) const REPLY_OVERHEAD_BYTES: usize = 4_096;
/// The default of `ListLocksRequest.waiters_limit`.
const WAITERS_LIMIT_DEFAULT: usize = 10;

/// Checks that the client has a permission for a key, and that the key belongs to this server.
#[inline]
pub(in crate::grpc) fn check_key(
    service: &Service,
    caller: &Caller,
    permission: Permission,
    key: &str,
) -> Result<(), ApiError> {
    caller.check(permission, key)?;
    check_partition(service, key, |_, _, _| false)
}

/// The same for a list or a watch. It is only refused if its prefix is not empty, and all its keys belong to other partitions.
pub(in crate::grpc) fn check_prefix(service: &Service, caller: &Caller, prefix: &str) -> Result<(), ApiError> {
    caller.check(Permission::Inspect, prefix)?;
    check_partition(service, prefix, |own, assignment, _| {
        prefix.is_empty() || assignment.has_keys(own, prefix)
    })
}

/// Refuses a key of another partition, unless `is_exempt` returns true for the name of this one and the owner of the key.
#[inline]
pub(in crate::grpc) fn check_partition(
    service: &Service,
    key: &str,
    is_exempt: impl FnOnce(&str, &Assignment, &PrefixOwner) -> bool,
) -> Result<(), ApiError> {
    let Some(partition) = service.store().partition() else {
        return Ok(());
    };
    let (own, assignment) = (partition.name(), &partition.known().assignment);
    match assignment.find(key) {
        Some((prefix, owner)) if owner.partition != own && !is_exempt(own, assignment, owner) => {
            // Only the active server follows the assignment.
            service.check_active()?;
            let addresses = assignment.addresses.get(&owner.partition).map(Vec::as_slice);
            Err(ApiError::wrong_partition(
                key,
                prefix,
                &owner.partition,
                addresses.unwrap_or_default(),
            ))
        }
        _ => Ok(()),
    }
}

/// Checks if the client may request the lock, and adds the client to the request.
#[inline]
pub(in crate::grpc) fn admit_lock(
    service: &Service,
    caller: &Caller,
    request: &mut WithOptions<LockRequest>,
    connection: &Connection,
) -> Result<(), ApiError> {
    caller.check(Permission::Acquire, &request.spec.key)?;
    // The next owner of a key lets clients wait for it.
    check_partition(service, &request.spec.key, |own, _, owner| {
        owner.moving_to.as_deref() == Some(own)
    })?;
    check_options(service, &request.options)?;
    Ok(connection.identify(request, service.config().trust_owners || caller.has_identity())?)
}

/// Refuses options that the store would forget at a restart.
#[inline]
pub(in crate::grpc) fn check_options(service: &Service, options: &RequestOptions) -> Result<(), Failure> {
    let is_plain = !options.is_manual && options.job.as_ref().is_none_or(|it| !it.has_conditions());
    if is_plain || service.store().can_keep(options) {
        return Ok(());
    }
    let (store, way_out) = (service.store().name(), "use a server with another store");
    let text = format!("the {store} store cannot keep this kind of lock across a restart; {way_out}");
    Err(Failure::new(ErrorReason::Unimplemented, text))
}

#[inline]
pub(in crate::grpc) fn admit_unlock(service: &Service, caller: &Caller, unlock: &Unlock) -> Result<(), ApiError> {
    check_key(service, caller, Permission::Acquire, &unlock.key)
}

pub(in crate::grpc) fn admit_renewal(
    service: &Service,
    caller: &Caller,
    renewal: &ValidatedRenewal,
) -> Result<(), ApiError> {
    match renewal {
        ValidatedRenewal::Valid(renew) => check_key(service, caller, Permission::Acquire, &renew.key),
        ValidatedRenewal::InvalidTtl => Ok(()),
    }
}

/// Returns the maximum number of waiters in the reply.
pub(in crate::grpc) fn admit_get(
    service: &Service,
    caller: &Caller,
    request: &v1::GetLockRequest,
    limits: &Limits,
) -> Result<usize, ApiError> {
    check_key(
        service,
        caller,
        Permission::Inspect,
        &requests::key(&request.key, limits)?,
    )?;
    Ok(requests::result_limit(
        "waiters_limit",
        request.waiters_limit,
        limits.page_default,
        limits,
    )?)
}

/// Returns the prefix, and the maximum numbers of keys and of waiters per key.
pub(in crate::grpc) fn admit_list(
    service: &Service,
    caller: &Caller,
    request: &v1::ListLocksRequest,
    limits: &Limits,
) -> Result<(Arc<str>, usize, usize), ApiError> {
    let prefix = requests::prefix(&request.prefix, limits)?;
    check_prefix(service, caller, &prefix)?;
    let keys = requests::result_limit("page_size", request.page_size, limits.page_default, limits)?;
    let waiters = requests::result_limit("waiters_limit", request.waiters_limit, WAITERS_LIMIT_DEFAULT, limits)?;
    Ok((prefix, keys, waiters))
}

/// Counts an event of a lock that is sent now.
#[inline]
pub(in crate::grpc) fn count_event(telemetry: &Telemetry, shard: u32, mode: Mode, ticket: TicketId, event: &Event) {
    match event {
        Event::Granted(_) => telemetry.record_handoff(shard, ticket),
        Event::Refused {
            reason: reason @ (RefusedReason::WouldWait | RefusedReason::NotHeld),
            ..
        } => telemetry.count_refusal(mode, *reason),
        // The end of a ticket is counted when it is published.
        Event::Refused {
            reason: reason @ RefusedReason::Replaced,
            ..
        } if ticket == TicketId::default() => telemetry.count_refusal(mode, *reason),
        _ => {}
    }
}

pub(in crate::grpc) fn unlock_result(telemetry: &Telemetry, reply: &UnlockReply) -> v1::UnlockResponse {
    telemetry.count_unlock(reply);
    responses::unlock_response(reply)
}

pub(in crate::grpc) fn renew_result(telemetry: &Telemetry, left: Option<Duration>) -> v1::RenewResult {
    telemetry.count_renewal(Renewal::of(left.is_some()));
    responses::renew_result(left)
}

pub(in crate::grpc) fn invalid_ttl_result(telemetry: &Telemetry) -> v1::RenewResult {
    telemetry.count_renewal(Renewal::InvalidTtl);
    let status = v1::RenewStatus::InvalidTtl.into();
    v1::RenewResult { status, ttl: None }
}

pub(in crate::grpc) fn get_result(state: KeyView, details: &KeyDetails, limits: &Limits) -> v1::GetLockResponse {
    let success = |outcome: &Outcome| outcome.status == OutcomeStatus::Success;
    let bytes_max = limits.reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
    v1::GetLockResponse {
        held: !state.holders.is_empty(),
        held_by_caller: state.is_held_by_caller,
        completed: state.pending_outcome.as_ref().is_some_and(success),
        lock: Some(responses::details::detailed_lock_info(state, details, bytes_max)),
    }
}
