//! The caller's side of a chain, which requests several keys in one round trip. It chooses the members, and says what
//! their answers mean for the call. The session sends and settles the chain.

use std::sync::Arc;
use std::time::Duration;

use crate::Error;
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::lock::options::LockOptions;
use crate::lock::{LockBuilder, check_options, wait_for_grant};
use crate::session::handle::{LockHandle, request_chain};
use crate::types::SameOwner;
use crate::types::refusal::RefusedReason;

/// Bound: the members of a chain.
const LENGTH_MAX: usize = 100;

/// How a member has ended, unless it fails the call. Only a granted one has a ticket.
pub(super) enum MemberEnd {
    Granted(Box<Guard>),
    /// An earlier key had to wait.
    LeftOut,
    /// The server has removed the request from its queue, but the caller still waits.
    LostPlace,
    /// The call has to go on key by key.
    Irregular,
}

/// Sends the first of these requests as a chain, with new request ids, and with waits that count from `wait_began`.
/// Returns no members if the first request has to go alone.
pub(super) fn send(requests: &[LockBuilder], enclosing: &Enclosing, wait_began: Duration) -> Vec<LockHandle> {
    let Some(head) = requests.first() else {
        return Vec::new();
    };
    let client = &head.inner;
    let partition = client.known_partition(&head.options.key);
    if !partition.session.can_send_chain() {
        return Vec::new();
    }

    let locks_of_task = Enclosing::current();
    let can_join = |request: &&LockBuilder| {
        let options = &*request.options;
        is_free_to_give_back(options)
            && Arc::ptr_eq(&request.inner, client)
            && Arc::ptr_eq(&client.known_partition(&options.key), &partition)
            // A request that goes alone reports these two mistakes.
            && check_options(&partition, options).is_ok()
            && !locks_of_task.blocks(options, client)
    };
    let length = requests.iter().take(LENGTH_MAX).take_while(can_join).count();
    if length < 2 {
        return Vec::new();
    }

    let now = client.clock.now();
    let mut earlier_keys = enclosing.held_keys(client);
    let members = requests.iter().take(length).map(|request| {
        let mut member = request.with_new_id();
        let options = member.options();
        options.count_wait_from(wait_began, now);
        if options.enclosing.is_none() && !earlier_keys.is_empty() {
            options.set_enclosing(earlier_keys.clone());
        }
        earlier_keys.push(options.key.clone());
        member.options
    });
    request_chain(&partition, members)
}

/// Waits for the end of a member whose chain was sent at `sent_at`, on the client's clock.
pub(super) async fn end_of(member: LockHandle, sent_at: Duration) -> Result<MemberEnd, Error> {
    let waited = member.inner.clock.now().saturating_sub(sent_at);
    let error = match wait_for_grant(&member, waited).await {
        Ok(grant) => return Ok(MemberEnd::Granted(Box::new(Guard::new(member, grant)))),
        Err(error) => error,
    };

    match &error {
        Error::NotAcquired { reason, .. } => match reason {
            RefusedReason::NotAcked | RefusedReason::Disconnected => Ok(MemberEnd::LostPlace),
            RefusedReason::Cancelled => Ok(MemberEnd::Irregular),
            _ => Err(error),
        },
        _ => match error.reason() {
            "LEFT_OUT" => Ok(MemberEnd::LeftOut),
            "WRONG_PARTITION" => Ok(MemberEnd::Irregular),
            _ => Err(error),
        },
    }
}

/// Returns true if it has no lasting effect to cancel this request, and to repeat it with another id.
fn is_free_to_give_back(options: &LockOptions) -> bool {
    let closes_key = !options.min_hold.is_zero() || !options.lock_delay.is_zero();
    let may_share_hold = options.has_chosen_id || options.same_owner == SameOwner::Reenter;
    !options.is_job() && !options.newest && !closes_key && !may_share_hold
}
