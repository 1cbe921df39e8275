//! Locks that operators take by hand (rule T8 of `ticketlock-core`). Their ends are times of the wall clock, so that a
//! restart keeps them.

use std::sync::Arc;

use ticketlock_core::command::{Command, LockRequest, Reply};
use ticketlock_core::options::RequestOptions;
use ticketlock_core::shard::{ManualChange, ManualHold};
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, TicketId};

use super::Service;
use crate::status::ApiError;
use crate::system::clock::{ManualEnd, UNTIL_METADATA};

/// Follows the operator's name in the owner of a manual hold.
// Released programs parse this text, and stores contain it. Do not change it.
const OWNER_SUFFIX: &str = " (by hand)";
const REASON_METADATA: &str = "reason";
/// These name an operator who has changed the hold of another.
const EXTENDED_BY_METADATA: &str = "extended_by";
const RELEASED_BY_METADATA: &str = "released_by";

/// What an operator wants to do to a manual hold.
pub(crate) struct HoldChange<'a> {
    /// The name of the operator, which begins with `identity` if there is one.
    pub by: &'a str,
    pub identity: Option<&'a str>,
    pub ticket: Option<TicketId>,
    pub reason: &'a str,
    /// `None` releases the hold.
    pub end: Option<ManualEnd>,
}

/// A manual hold as it was before a change.
pub(crate) struct ChangedHold {
    pub ticket: TicketId,
    pub mode: Mode,
    pub by: String,
    pub end: ManualEnd,
    /// True if the operator who has changed it had also taken it.
    pub is_own: bool,
}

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
            metadata: metadata(reason, end).into(),
            ..LockSpec::exclusive(key, format!("{by}{OWNER_SUFFIX}"))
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

    /// Sets a new end of a manual hold, or releases it. Returns `None` if no hold fits, or several do.
    pub(crate) async fn change_hold(&self, key: &str, change: HoldChange<'_>) -> Result<Option<ChangedHold>, ApiError> {
        let choose = |holds: Vec<ManualHold>| {
            let hold = change.choose(&holds)?;
            Some((hold.ticket, change.for_hold(hold)))
        };
        let shard = self.shards.for_key(key);
        let before = shard
            .change_and_wait(|rules, now, steps| rules.change_chosen_hold(key, choose, now, steps))
            .await?;

        Ok(before.map(|hold| ChangedHold {
            ticket: hold.ticket,
            mode: hold.spec.mode,
            by: operator_of(&hold).to_owned(),
            end: end_of(&hold),
            is_own: change.is_own(&hold),
        }))
    }
}

impl HoldChange<'_> {
    fn choose<'a>(&self, holds: &'a [ManualHold]) -> Option<&'a ManualHold> {
        if let Some(ticket) = self.ticket {
            return holds.iter().find(|hold| hold.ticket == ticket);
        }
        if let [only] = holds {
            return Some(only);
        }
        let has_reservations = holds.iter().any(|hold| matches!(hold.spec.mode, Mode::Permits { .. }));
        if !has_reservations {
            return None;
        }

        let mut candidates = Vec::from_iter(holds.iter().filter(|hold| self.is_own(hold)));
        if candidates.is_empty() {
            // The same person has another name on another host.
            candidates.extend(holds.iter().filter(|hold| self.has_same_identity(hold)));
        }
        match candidates.as_slice() {
            [only] => Some(only),
            _ => None,
        }
    }

    /// People can share an identity, so their stated names have to agree, too. The web page states none.
    fn is_own(&self, hold: &ManualHold) -> bool {
        let operator = operator_of(hold);
        operator == self.by || Some(operator) == self.identity
    }

    fn has_same_identity(&self, hold: &ManualHold) -> bool {
        let rest = self
            .identity
            .and_then(|identity| operator_of(hold).strip_prefix(identity));
        rest.is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns the change for the rules. If the hold belongs to somebody else, its metadata gets this operator's name.
    fn for_hold(&self, hold: &ManualHold) -> ManualChange {
        let other = (!self.is_own(hold)).then_some(self.by);
        match (self.end, other) {
            (Some(end), _) => {
                let mut entries = metadata(self.reason, end);
                if let Some(name) = other.or_else(|| metadata_value(hold, EXTENDED_BY_METADATA)) {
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

/// Prefers the end that the operator was told, because one that is computed again can differ by a second.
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

/// Returns the metadata of a manual hold. A recovery reads the end from it.
fn metadata(reason: &str, end: ManualEnd) -> Vec<(String, String)> {
    vec![
        (REASON_METADATA.to_owned(), reason.to_owned()),
        (UNTIL_METADATA.to_owned(), end.to_string()),
    ]
}
