//! Holds new sessions and lock calls while a standby is about to take over, and tells the store which clients it sees.
//!
//! A client abandons a hung server after 2 s, just before the standby replaces it. A redirect at that moment would send
//! the client back to the hung server for another 2 s. Holding costs it nothing, because no server can answer a lock
//! call while the journal is silent (J1).

use std::time::Duration;

use tokio::sync::Semaphore;
use tonic::Extensions;

use crate::access::Caller;
use crate::grpc::net::deadline::CallDeadline;
use crate::service::Service;
use crate::store::Role;

/// How long a call is held. It must stay below 2 s, after which clients abandon an unresponsive server.
const HOLD_MAX: Duration = Duration::from_millis(1500);
/// Bound: the total size of the held requests. Calls beyond it are redirected immediately.
const HELD_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The smallest size that a held call counts with, which also bounds the number of calls.
const CALL_BYTES_MIN: usize = 2 * 1024;

pub(super) struct StandbyGate {
    service: Service,
    /// One permit for each byte of [`HELD_BYTES_MAX`].
    room: Semaphore,
}

impl StandbyGate {
    pub(super) fn new(service: Service) -> Self {
        Self {
            service,
            room: Semaphore::new(HELD_BYTES_MAX),
        }
    }

    /// Returns when the handler may execute or reject a call that needs the active server. `extensions` and
    /// `request_bytes` are those of its request.
    pub(super) async fn pass(&self, extensions: &Extensions, request_bytes: usize) {
        let Some(failover) = self.service.failover() else {
            return;
        };
        failover.note_served(Duration::ZERO);
        let is_holding = self.service.is_holding_calls();
        if !is_holding && self.service.role() == Some(Role::Active) {
            return;
        }

        let caller: Caller = extensions.get().cloned().unwrap_or_default();
        if !caller.may_acquire_any() {
            return;
        }
        if caller.is_unrestricted() || caller.has_identity() {
            failover.note_rejected();
        }

        let bytes = u32::try_from(request_bytes.max(CALL_BYTES_MIN)).unwrap_or(u32::MAX);
        if is_holding && let Ok(_room) = self.room.try_acquire_many(bytes) {
            // Leave the client half of its deadline to get the result, or to try another server.
            let deadline = extensions.get::<CallDeadline>();
            let limit = deadline.map_or(HOLD_MAX, |deadline| HOLD_MAX.min(deadline.timeout / 2));
            self.service.hold_call(limit).await;
        }
    }
}
