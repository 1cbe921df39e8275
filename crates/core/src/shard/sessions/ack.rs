//! Tracks grant acknowledgments: which grants need an ack, and whether a hold's ack is still pending (rules G3, G8, G9,
//! G10).
//!
//! [`Ack::for_grant`] implements the table in the [rules](super) row by row. `ack_conditions.rs` evaluates
//! the table's conditions, and `lock/hold_end.rs` computes when a pending grant is withdrawn.

use crate::types::Time;

/// The inputs to the acknowledgment table, for a request that waited on a session. The shard's rules define each term.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckConditions {
    pub asks_for_additional_permits: bool,
    pub is_short: bool,
    pub is_simple: bool,
    pub is_responsive: bool,
    pub is_store_shared: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Ack {
    /// The client has acknowledged the grant, or the request did not wait on a session.
    #[default]
    Settled,
    /// The request waited, but received a final grant, which needs no ack (G9).
    Final,
    /// The grant is withdrawn unless the client acknowledges it (G3).
    Pending {
        /// The end of `ack_timeout`. The client may rely on the lock until then.
        deadline: Time,
        /// True if `ack_patience` does not extend the deadline (G10).
        is_brief: bool,
        /// True if the grant is already persisted as acknowledged (G8).
        is_stored_as_acked: bool,
    },
}

impl Ack {
    /// Returns the state of a new grant. `conditions` is `None` if the request did not wait, or is not on a session.
    #[inline]
    pub(crate) fn for_grant(conditions: Option<AckConditions>, deadline: Time) -> Self {
        let Some(conditions) = conditions else {
            return Self::Settled;
        };
        let matches_g8 = conditions.is_short && !conditions.is_store_shared;

        if conditions.asks_for_additional_permits {
            // G10
            Self::Pending {
                deadline,
                is_brief: true,
                is_stored_as_acked: matches_g8,
            }
        } else if conditions.is_short && conditions.is_simple && conditions.is_responsive {
            // G9
            Self::Final
        } else {
            // G8 or G3
            Self::Pending {
                deadline,
                is_brief: false,
                is_stored_as_acked: matches_g8,
            }
        }
    }

    /// Returns the state of a recovered hold. The record does not say whether a grant was final or brief (T4).
    pub(crate) fn after_recovery(is_stored_as_unacked: bool, deadline: Time) -> Self {
        if !is_stored_as_unacked {
            return Self::Settled;
        }
        Self::Pending {
            deadline,
            is_brief: false,
            is_stored_as_acked: false,
        }
    }

    /// Records the client's ack. A final grant stays `Final`, because its `Granted` event may not have been sent yet.
    #[inline]
    pub(crate) fn acknowledge(&mut self) {
        if self.is_pending() {
            *self = Self::Settled;
        }
    }

    /// Moves the deadline of a pending acknowledgment to `until`, unless it is already later.
    #[inline]
    pub(crate) fn extend_deadline(&mut self, until: Time) {
        if let Self::Pending { deadline, .. } = self {
            *deadline = until.max(*deadline);
        }
    }

    #[inline]
    pub(crate) fn is_pending(self) -> bool {
        matches!(self, Self::Pending { .. })
    }

    /// Returns true if a recovery would wait for an acknowledgment, and withdraw the grant without one (G3, G8).
    #[inline]
    pub(crate) fn is_stored_as_unacked(self) -> bool {
        match self {
            Self::Pending { is_stored_as_acked, .. } => !is_stored_as_acked,
            Self::Settled | Self::Final => false,
        }
    }
}
