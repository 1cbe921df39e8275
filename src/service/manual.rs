//! Manual holds: locks taken by an operator instead of a client (rule T8 of `ticketlock-core`). Their end times are
//! wall-clock times, so they survive a restart.

use std::sync::Arc;

use ticketlock_core::command::{Command, LockRequest, Reply};
use ticketlock_core::shard::{ManualChange, ManualHold};
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, TicketId};

use super::Service;
use crate::status::{ApiError, ErrorReason};
use crate::system::clock::{ManualEnd, UNTIL_METADATA};

/// Appended to the operator's name to form the owner of a manual hold.
// Do not change this text: clients parse it, and it is persisted in stores.
const OWNER_SUFFIX: &str = " (by hand)";
const REASON_METADATA: &str = "reason";
/// This metadata key and the next record who extended or released another operator's hold.
const EXTENDED_BY_METADATA: &str = "extended_by";
const RELEASED_BY_METADATA: &str = "released_by";

/// An operator's request to release a manual hold or change its end time.
pub(crate) struct HoldChange<'a> {
    /// The operator's name.
    pub by: &'a str,
    /// Required for another operator's hold, and if the operator has several.
    pub ticket: Option<TicketId>,
    pub reason: &'a str,
    /// The new end time, or `None` to release the hold.
    pub end: Option<ManualEnd>,
}

/// A manual hold as it was before a change.
pub(crate) struct ChangedHold {
    pub ticket: TicketId,
    pub mode: Mode,
    pub by: String,
    pub end: ManualEnd,
    /// True if the operator who made the change is the one who took the hold.
    pub is_own: bool,
}

impl Service {
    /// Requests a manual hold for the operator `by` and returns its ticket, which may still be queued.
    pub(crate) async fn hold(
        &self,
        key: Arc<str>,
        mode: Mode,
        by: &str,
        reason: &str,
        end: ManualEnd,
    ) -> Result<TicketId, ApiError> {
        let spec = LockSpec {
            mode,
            wait_timeout: Some(end.left),
            on_disconnect: OnDisconnect::Lease,
            metadata: metadata(reason, end).into(),
            is_manual: true,
            ..LockSpec::exclusive(key, format!("{by}{OWNER_SUFFIX}"))
        };
        let shard = self.shards.for_key(&spec.key);
        let command = Command::Lock(LockRequest::new(spec, end.left));
        match shard.call_and_wait(command).await? {
            Reply::Lock(Ok(Some(ticket))) => Ok(ticket),
            Reply::Lock(Err(refusal)) => Err(ApiError::Command(refusal)),
            _ => Err(ApiError::Bug),
        }
    }

    /// Changes the end time of a manual hold, or releases it. Returns `None` unless exactly one hold matches.
    pub(crate) async fn change_hold(&self, key: &str, change: HoldChange<'_>) -> Result<Option<ChangedHold>, ApiError> {
        let is_own = |hold: &ManualHold| self.is_same_operator(operator_of(hold), change.by);
        // An operator must not undo a colleague's extension of their own hold unknowingly either.
        let is_unchanged_by_others = |hold: &ManualHold| metadata_value(hold, EXTENDED_BY_METADATA).is_none();
        let mut earlier_revoke = None;
        let shard = self.shards.for_key(key);
        let changed = shard.change_and_wait(|rules, now, steps| {
            let revokes = Vec::from_iter(rules.pending_revokes().filter(|pending| *pending.key == *key).cloned());
            let choose = |mut holds: Vec<ManualHold>| {
                holds.retain(|hold| match change.ticket {
                    Some(ticket) => hold.ticket == ticket,
                    None => is_own(hold) && is_unchanged_by_others(hold),
                });
                let [hold] = holds.as_slice() else { return None };
                if let Some(end) = change.end
                    && let Some(pending) = revokes.iter().find(|pending| pending.ticket == hold.ticket)
                    && pending.deadline < now.after(end.left)
                {
                    earlier_revoke = Some((Arc::clone(&pending.revoke.by), pending.deadline.since(now)));
                    return None;
                }
                Some((hold.ticket, change.for_hold(hold, is_own(hold))))
            };
            rules.change_chosen_hold(key, choose, now, steps)
        });
        let before = changed.await?;
        if let Some((by, left)) = earlier_revoke {
            let problem = format!(
                "cannot be extended, because {by} has revoked this hold, which ends in {} s; place a new hold instead",
                left.as_secs()
            );
            return Err(ApiError::field(ErrorReason::InvalidTtl, "duration", problem));
        }

        Ok(before.map(|hold| ChangedHold {
            ticket: hold.ticket,
            mode: hold.spec.mode,
            by: operator_of(&hold).to_owned(),
            end: end_of(&hold),
            is_own: is_own(&hold),
        }))
    }
}

impl HoldChange<'_> {
    /// Builds the state machine's change for `hold`. If the hold belongs to another operator, records this operator's
    /// name in its metadata.
    fn for_hold(&self, hold: &ManualHold, is_own: bool) -> ManualChange {
        let other = (!is_own).then_some(self.by);
        match (self.end, other) {
            (Some(end), _) => {
                let mut entries = metadata(self.reason, end);
                if let Some(name) = other {
                    entries.push((EXTENDED_BY_METADATA.to_owned(), name.to_owned()));
                }
                ManualChange::End(end.left, entries.into())
            }
            (None, Some(name)) => {
                let mut entries = hold.spec.metadata.to_vec();
                entries.push((RELEASED_BY_METADATA.to_owned(), name.to_owned()));
                ManualChange::ReleaseWithMetadata(self.reason.to_owned(), entries.into())
            }
            (None, None) => ManualChange::Release(self.reason.to_owned()),
        }
    }
}

fn operator_of(hold: &ManualHold) -> &str {
    let owner = &*hold.spec.owner;
    owner.strip_suffix(OWNER_SUFFIX).unwrap_or(owner)
}

/// Returns the hold's end time. Prefers the value in the metadata, which the operator was shown, because a recomputed
/// value can be off by a second.
fn end_of(hold: &ManualHold) -> ManualEnd {
    let mut end = ManualEnd::after(hold.left);
    if let Some(text) = metadata_value(hold, UNTIL_METADATA)
        && let Ok(until) = text.parse::<jiff::Timestamp>()
    {
        end.unix_seconds = until.as_second().unsigned_abs();
    }
    end
}

fn metadata_value<'a>(hold: &'a ManualHold, wanted: &str) -> Option<&'a str> {
    let (_, value) = hold.spec.metadata.iter().find(|(name, _)| name == wanted)?;
    Some(value)
}

/// Builds the metadata of a manual hold. Recovery reads the end time from it.
fn metadata(reason: &str, end: ManualEnd) -> Vec<(String, String)> {
    vec![
        (REASON_METADATA.to_owned(), reason.to_owned()),
        (UNTIL_METADATA.to_owned(), end.to_string()),
    ]
}
