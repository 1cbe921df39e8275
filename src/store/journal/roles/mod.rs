//! The journal writer: the only task of a server that uses the journal. It is either a [`Standby`] or [`Active`].
//!
//! A takeover turns a standby into the active writer, and stepping down turns it back. Each role has its own state, and
//! passes on the [`Writer`], which has what outlasts a change of role.

mod active;
mod standby;

use std::sync::Arc;

use super::driver::{DriverError, JournalDriver};
use super::entry::EntryHeader;
use super::writer::{Stop, Writer};
use active::Active;
use standby::Standby;

/// The writer in its current role.
pub(super) enum WriterRole<D> {
    Standby(Box<Standby<D>>),
    Active(Box<Active<D>>),
}

impl<D: JournalDriver> WriterRole<D> {
    /// Returns the writer's first role. `newest` is the header of the journal's newest entry. A journal that is not
    /// shared has no other writer to wait for, so it is taken over and loaded at once.
    pub(super) async fn start(writer: Writer<D>, newest: &EntryHeader) -> Result<Self, DriverError> {
        let is_shared = writer.driver.is_shared();
        let standby = Standby::new(writer, newest);
        if is_shared {
            Ok(Self::Standby(Box::new(standby)))
        } else {
            Ok(Self::Active(Box::new(standby.take_over_unshared(newest).await?)))
        }
    }

    /// Changes between the roles until the store is closed or has failed.
    pub(super) async fn run(mut self) {
        let writer = match &self {
            Self::Standby(standby) => &standby.writer,
            Self::Active(active) => &active.writer,
        };
        let inbox = Arc::clone(&writer.inbox);
        let status = Arc::clone(&writer.status);

        let stop = loop {
            self = match self {
                Self::Standby(standby) => match standby.become_active().await {
                    Ok(active) => Self::Active(Box::new(active)),
                    Err(stop) => break stop,
                },
                Self::Active(mut active) => match active.serve().await {
                    Stop::Inactive {
                        reason,
                        had_database_failure,
                    } => Self::Standby(Box::new(Standby::after_step_down(
                        active.step_down(&reason, had_database_failure),
                    ))),
                    Stop::Closed => {
                        active.report_successor().await;
                        break Stop::Closed;
                    }
                    stop => break stop,
                },
            };
        };

        if let Stop::Failed(reason) = stop {
            // Order: publish the failure before the senders of the queued requests see them fail.
            let unanswered = inbox.abort();
            status.failure.send_replace(Some(format!(
                "the store failed: {reason}; the server cannot commit any more changes and must be restarted"
            )));
            drop(unanswered);
        }

        // Order: the driver was dropped with the last role, so the store can be reopened as soon as it is closed.
        status.ended.send_replace(true);
    }
}
