//! Converts freezes, promotions, and the availability of a key.

use ticketlock_core::control::{ActiveFreeze, Freeze, Promotion};
use ticketlock_core::output::Availability;
use ticketlock_proto::v1;

use super::fields::timestamp;

pub(in crate::grpc) fn freeze(active: &ActiveFreeze) -> v1::Freeze {
    stored_freeze(&active.freeze)
}

pub(super) fn stored_freeze(freeze: &Freeze) -> v1::Freeze {
    v1::Freeze {
        prefix: freeze.scope.prefix.to_string(),
        is_exact: freeze.scope.is_exact,
        by: freeze.notice.by.to_string(),
        reason: freeze.notice.reason.to_string(),
        until: Some(timestamp(freeze.unix_end().as_secs())),
        id: freeze.id(),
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
    }
}
