//! The compact form in which a store keeps an [`Extra`] in memory.

use std::sync::Arc;

use ticketlock_core::job::{Run, Skip};
use ticketlock_core::record::{Extra, TokenUnlock};

/// An [`Extra`] that is stored as a separate record.
///
/// `Extra` is ten times as large because of its `Ticket` variant, which is never such a record. With a full job history,
/// allocating and moving those unused bytes would noticeably prolong a failover.
#[derive(Clone, Debug)]
pub(super) enum StoredExtra {
    Run(Arc<Run>),
    Skip(Arc<Skip>),
    Unlock(Arc<TokenUnlock>),
    /// Any other record. There are few of these, so the additional allocation does not matter.
    Other(Box<Extra>),
}

impl StoredExtra {
    pub(super) fn new(extra: Extra) -> Self {
        match extra {
            Extra::PutRun(run) => Self::Run(run),
            Extra::PutSkip(skip) => Self::Skip(skip),
            Extra::PutUnlock(unlock) => Self::Unlock(unlock),
            other => Self::Other(Box::new(other)),
        }
    }

    pub(super) fn to_extra(&self) -> Extra {
        match self {
            Self::Run(run) => Extra::PutRun(Arc::clone(run)),
            Self::Skip(skip) => Extra::PutSkip(Arc::clone(skip)),
            Self::Unlock(unlock) => Extra::PutUnlock(Arc::clone(unlock)),
            Self::Other(other) => Extra::clone(other),
        }
    }
}
