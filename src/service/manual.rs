//! Locks that operators take by hand (rule T8 of `ticketlock-core`). Their ends are times of the wall clock, so that a
//! restart keeps them.

use std::sync::Arc;

use ticketlock_core::command::{Command, LockRequest, Reply};
use ticketlock_core::options::RequestOptions;
use ticketlock_core::shard::ManualChange;
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, TicketId};

use super::Service;
use crate::status::ApiError;
use crate::system::clock::{ManualEnd, UNTIL_METADATA};

impl Service {
    /// Requests a lock for the operator `by`, and returns its ticket, which may have to wait. The options must include
    /// `is_manual`.
    pub(crate) async fn hold(
        &self,
        key: Arc<str>,
        mode: Mode,
        by: &str,
        reason: &str,
        end: ManualEnd,
        options: RequestOptions,
    ) -> Result<TicketId, ApiError> {
        let spec = LockSpec {
            mode,
            wait_timeout: Some(end.left),
            on_disconnect: OnDisconnect::Lease,
            metadata: metadata(reason, end),
            ..LockSpec::exclusive(key, format!("{by} (by hand)"))
        };
        let shard = self.shards.for_key(&spec.key);
        let request = LockRequest::new(spec, end.left).with(options);
        let command = request.map(|request| Command::Lock(Box::new(request)));
        match shard.call_and_wait(command).await? {
            Reply::Lock(Ok(Some(ticket))) => Ok(ticket),
            Reply::Lock(Err(refusal)) => Err(ApiError::Refused(refusal)),
            _ => Err(ApiError::Bug),
        }
    }

    /// Sets a new end of a manual hold, or releases it if `end` is `None`. Returns false if the lock was not found.
    pub(crate) async fn change_hold(
        &self,
        key: &str,
        ticket: Option<TicketId>,
        reason: &str,
        end: Option<ManualEnd>,
    ) -> Result<bool, ApiError> {
        let change = match end {
            Some(end) => ManualChange::End(end.left, metadata(reason, end)),
            None => ManualChange::Release(reason.to_owned()),
        };
        let shard = self.shards.for_key(key);
        shard
            .change_and_wait(|rules, now, steps| rules.change_manual_hold(key, ticket, change, now, steps))
            .await
    }
}

/// Returns the metadata of a manual hold. A recovery reads the end from it.
fn metadata(reason: &str, end: ManualEnd) -> Box<[(String, String)]> {
    [
        ("reason".to_owned(), reason.to_owned()),
        (UNTIL_METADATA.to_owned(), end.to_string()),
    ]
    .into()
}
