//! Locks that operators take by hand (rule T8 of `ticketlock-core`). Their ends are times of the wall clock, so that a restart keeps them.

use std::sync::Arc;

use ticketlock_core::command::{Command, LockRequest, Reply};
use ticketlock_core::options::RequestOptions;
use ticketlock_core::shard::ManualChange;
use ticketlock_core::types::{LockSpec, OnDisconnect, TicketId};

use super::{Service, ServiceError};
use crate::system::clock::{ManualEnd, UNTIL_METADATA};

impl Service {
    /// Returns the ticket, which may have to wait. The options include `is_manual`.
    pub(crate) async fn hold(
        &self,
        key: Arc<str>,
        by: &str,
        reason: &str,
        end: ManualEnd,
        options: RequestOptions,
    ) -> Result<TicketId, ServiceError> {
        let spec = LockSpec {
            wait_timeout: Some(end.left),
            on_disconnect: OnDisconnect::Lease,
            metadata: metadata(reason, end),
            ..LockSpec::exclusive(key, format!("{by} (by hand)"))
        };
        let (shard, request) = (
            self.shards.for_key(&spec.key),
            LockRequest::new(spec, end.left).with(options),
        );
        match shard
            .call_and_wait(request.map(|it| Command::Lock(Box::new(it))))
            .await?
        {
            Reply::Lock(Ok(Some(ticket))) => Ok(ticket),
            Reply::Lock(Err(refusal)) => Err(ServiceError::Refused(refusal)),
            _ => Err(ServiceError::Bug),
        }
    }

    /// Sets a new end, or releases the lock if there is none. Returns false if the lock was not found.
    pub(crate) async fn change_hold(
        &self,
        key: &str,
        ticket: Option<TicketId>,
        reason: &str,
        end: Option<ManualEnd>,
    ) -> Result<bool, ServiceError> {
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

fn metadata(reason: &str, end: ManualEnd) -> Box<[(String, String)]> {
    [
        ("reason".to_owned(), reason.to_owned()),
        (UNTIL_METADATA.to_owned(), end.to_string()),
    ]
    .into()
}
