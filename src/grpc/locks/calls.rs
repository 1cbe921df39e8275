//! Logic shared by standalone RPCs and their session equivalents: authorization, parameters, results and metrics.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{LockRequest, Unlock, UnlockReply};
use ticketlock_core::output::{Event, KeyView};
use ticketlock_core::partition::{Assignment, PrefixOwner};
use ticketlock_core::types::{Mode, Outcome, OutcomeStatus, RefusedReason, TicketId};
use ticketlock_proto::v1;

use crate::access::{Caller, Permission};
use crate::config::limits::Limits;
use crate::grpc::convert::requests::{self, ValidatedRenewal};
use crate::grpc::convert::responses;
use crate::grpc::net::connection::Connection;
use crate::service::Service;
use crate::service::prefix_set::PrefixSet;
use crate::status::{ApiError, ErrorReason};
use crate::telemetry::{Renewal, Telemetry};

/// The approximate maximum number of waiters, across all keys, in one read for a list.
pub(in crate::grpc) const WAITERS_PER_READ: usize = 4_096;
/// Space reserved in each response for everything except the keys.
pub(in crate::grpc) const REPLY_OVERHEAD_BYTES: usize = 4_096;
/// The default of `ListLocksRequest.waiters_limit`.
const WAITERS_LIMIT_DEFAULT: usize = 10;

/// The validated parameters of a request for a list of keys.
pub(in crate::grpc) struct ListParameters {
    pub prefix: Arc<str>,
    /// The maximum number of keys.
    pub page_size: usize,
    /// The maximum number of waiters of each key.
    pub waiters_limit: usize,
}

/// The locks and waiting requests of a session, or of a connection's `Lock` streams.
pub(super) struct TicketCounts {
    /// What is counted, for the error message.
    pub scope: &'static str,
    pub holding: usize,
    pub waiting: usize,
}

impl TicketCounts {
    /// Checks that there is room for one more request.
    ///
    /// Bound: locks and waiting requests per connection or session.
    pub(super) fn check_room(&self, limits: &Limits) -> Result<(), ApiError> {
        let (reason, name, limit) = if self.holding >= limits.locks_per_connection_max as usize {
            (ErrorReason::TooManyLocks, "locks", limits.locks_per_connection_max)
        } else if self.waiting >= limits.waiters_per_connection_max as usize {
            (
                ErrorReason::TooManyWaiters,
                "waiters",
                limits.waiters_per_connection_max,
            )
        } else {
            return Ok(());
        };
        let scope = self.scope;
        let text = format!("too many {name}: the limit is {limit} per {scope} (--{name}-per-connection-max)");
        Err(ApiError::new(reason, text).with("limit", limit))
    }
}

/// Checks that the caller has `permission` for the key, and that the key belongs to this server's partition.
#[inline]
pub(in crate::grpc) fn check_key(
    service: &Service,
    caller: &Caller,
    permission: Permission,
    key: &str,
) -> Result<(), ApiError> {
    caller.check(permission, key)?;
    check_own_key(service, key)
}

/// Like [`check_key`], for the prefix of a list or watch. The partition check only fails if the prefix is not empty and
/// all of its keys belong to other partitions.
pub(in crate::grpc) fn check_prefix(service: &Service, caller: &Caller, prefix: &str) -> Result<(), ApiError> {
    caller.check(Permission::Inspect, prefix)?;
    check_own_prefix(service, prefix)
}

/// Like [`check_prefix`], but returns the set of prefixes to list. With `only_permitted`, the caller only needs
/// permission to inspect some keys under `prefix`, and the set excludes the others.
pub(in crate::grpc) fn select_keys(
    service: &Service,
    caller: &Caller,
    prefix: &str,
    only_permitted: bool,
) -> Result<PrefixSet, ApiError> {
    if !only_permitted {
        caller.check(Permission::Inspect, prefix)?;
    }
    let permitted = caller.inspectable_below(prefix)?;
    check_own_prefix(service, prefix)?;
    Ok(PrefixSet::new(permitted))
}

fn check_own_prefix(service: &Service, prefix: &str) -> Result<(), ApiError> {
    check_partition(service, prefix, |own, assignment, _| {
        prefix.is_empty() || assignment.has_keys(own, prefix)
    })
}

/// Refuses a key of another partition.
#[inline]
pub(in crate::grpc) fn check_own_key(service: &Service, key: &str) -> Result<(), ApiError> {
    check_partition(service, key, |_, _, _| false)
}

/// Rejects a key of another partition, unless `is_exempt` returns true. `is_exempt` receives this server's partition
/// name, the assignment, and the assignment's entry for the key.
#[inline]
pub(in crate::grpc) fn check_partition(
    service: &Service,
    key: &str,
    is_exempt: impl FnOnce(&str, &Assignment, &PrefixOwner) -> bool,
) -> Result<(), ApiError> {
    let Some(partition) = service.store().info().partition() else {
        return Ok(());
    };
    let own = partition.name();
    let assignment = &partition.known().assignment;
    let Some((prefix, owner)) = assignment.find(key) else {
        return Ok(());
    };
    if owner.partition == own || is_exempt(own, assignment, owner) {
        return Ok(());
    }
    // A standby's copy of the assignment may be stale, so it refers the client to the active server instead.
    service.require_active()?;
    let addresses = assignment.addresses.get(&owner.partition);
    let addresses = addresses.map(Vec::as_slice).unwrap_or_default();
    Err(ApiError::wrong_partition(key, prefix, &owner.partition, addresses))
}

/// Checks that the caller may request this lock on this server, and records the client's address in the request. Drops
/// any enclosing keys that the caller may not acquire.
#[inline]
pub(in crate::grpc) fn admit_lock(
    service: &Service,
    caller: &Caller,
    request: &mut LockRequest,
    connection: &Connection,
) -> Result<(), ApiError> {
    caller.check(Permission::Acquire, &request.spec.key)?;
    // While a key is being moved to this partition, clients can already queue for it here.
    check_partition(service, &request.spec.key, |own, _, owner| {
        owner.moving_to.as_deref() == Some(own)
    })?;

    if let Some(enclosing) = &mut request.options.enclosing {
        let may_hold = |key: &Arc<str>| caller.check(Permission::Acquire, key).is_ok();
        Arc::make_mut(enclosing).keys.retain(may_hold);
    }
    let trust_owners = service.config().trust_owners || caller.has_identity();
    connection.identify(request, caller.identity(), trust_owners)?;
    Ok(())
}

/// Checks that the client may release locks of this key on this server.
#[inline]
pub(in crate::grpc) fn admit_unlock(service: &Service, caller: &Caller, unlock: &Unlock) -> Result<(), ApiError> {
    check_key(service, caller, Permission::Acquire, &unlock.key)
}

/// Checks that the client may renew locks of this key on this server. An item with an invalid `ttl` renews nothing, so
/// it passes.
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

/// Validates a request to read a key, and checks that the client may do so. Returns the maximum number of waiters in
/// the reply.
pub(in crate::grpc) fn admit_get(
    service: &Service,
    caller: &Caller,
    request: &v1::GetLockRequest,
    limits: &Limits,
) -> Result<usize, ApiError> {
    let key = requests::key(&request.key, limits)?;
    check_key(service, caller, Permission::Inspect, &key)?;
    let waiters_limit = requests::result_limit("waiters_limit", request.waiters_limit, limits.page_default, limits)?;
    Ok(waiters_limit)
}

/// Returns the owner named in a `GetLock` request, if any, qualified with the caller's identity.
pub(in crate::grpc) fn owner_of_get(
    caller: &Caller,
    request: &v1::GetLockRequest,
    limits: &Limits,
) -> Result<Option<Arc<str>>, ApiError> {
    if request.owner.is_empty() {
        return Ok(None);
    }
    let stated = requests::owner(&request.owner, limits)?;
    caller.full_owner(&stated, limits.owner_bytes_max).map(Some)
}

/// Validates a request for a list of keys, and checks that the client may inspect them.
pub(in crate::grpc) fn admit_list(
    service: &Service,
    caller: &Caller,
    request: &v1::ListLocksRequest,
    limits: &Limits,
) -> Result<ListParameters, ApiError> {
    let prefix = requests::prefix(&request.prefix, limits)?;
    check_prefix(service, caller, &prefix)?;
    let page_size = requests::result_limit("page_size", request.page_size, limits.page_default, limits)?;
    let waiters_limit = requests::result_limit("waiters_limit", request.waiters_limit, WAITERS_LIMIT_DEFAULT, limits)?;
    Ok(ListParameters {
        prefix,
        page_size,
        waiters_limit,
    })
}

/// Updates the metrics for a lock event that is about to be sent.
#[inline]
pub(in crate::grpc) fn count_event(telemetry: &Telemetry, shard: u32, mode: Mode, ticket: TicketId, event: &Event) {
    match event {
        Event::Granted(_) => telemetry.record_handoff(shard, ticket),
        Event::Refused(refused) => match refused.reason {
            RefusedReason::WouldWait | RefusedReason::NotHeld => telemetry.count_refusal(mode, refused),
            // Count only requests that never got a ticket. The telemetry observer counts the others when their ticket
            // leaves the queue.
            RefusedReason::Skipped if ticket == TicketId::default() => telemetry.count_refusal(mode, refused),
            _ => {}
        },
        _ => {}
    }
}

/// Counts the result of an unlock in the metrics, and converts it.
pub(in crate::grpc) fn unlock_result(telemetry: &Telemetry, reply: &UnlockReply) -> v1::UnlockResponse {
    telemetry.count_unlock(reply);
    responses::unlock_response(reply)
}

/// Counts the result of a renewal in the metrics, and converts it. `left` is the new lease, or `None` if the lock is
/// not held.
pub(in crate::grpc) fn renew_result(telemetry: &Telemetry, left: Option<Duration>) -> v1::RenewResult {
    telemetry.count_renewal(Renewal::of(left.is_some()));
    responses::renew_result(left)
}

pub(in crate::grpc) fn invalid_ttl_result(telemetry: &Telemetry) -> v1::RenewResult {
    telemetry.count_renewal(Renewal::InvalidTtl);
    v1::RenewResult {
        status: v1::RenewStatus::InvalidTtl.into(),
        ..v1::RenewResult::default()
    }
}

/// Converts the state of a key into the response to `GetLock`, shortened so that it fits into a reply.
pub(in crate::grpc) fn get_result(view: &KeyView, limits: &Limits) -> v1::GetLockResponse {
    let success = |outcome: &Outcome| outcome.status == OutcomeStatus::Success;
    let bytes_max = limits.reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
    v1::GetLockResponse {
        held: !view.holders.is_empty(),
        held_by_caller: view.is_held_by_caller,
        completed: view.pending_outcome.as_ref().is_some_and(success),
        lock: Some(responses::key_state(view, bytes_max)),
    }
}
