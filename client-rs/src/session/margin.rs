//! Gives a callback time to stop, by reporting its lock as lost a *margin* before an unconfirmed lease expires.
//!
//! A lock with a margin is also renewed that much earlier, so it survives the same outages as any other lock. Shortly
//! before the margin, the client attempts a *last-chance renewal*. If that is not confirmed either, the client *gives
//! up* the lock: it reports the loss and stops renewing, but sends the unlock only once the callback has exited or the
//! lease has expired.

use std::collections::BTreeSet;
use std::time::Duration;

use ticketlock_proto::v1;

use super::entry::{EarlyLoss, Hold, LockEntry, LockObserver, Phase};
use super::state::{SessionState, ids_in_order};
use crate::Error;
use crate::types::{LostReason, SameOwner};

/// Shorter leases have no margin.
const TTL_MIN: Duration = Duration::from_secs(3);
const MARGIN_MAX: Duration = Duration::from_secs(5);
const LAST_CHANCE_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// If the client notices the timeout of a last-chance renewal more than this late, it assumes that the process stalled.
const LATENESS_MAX: Duration = Duration::from_millis(100);

/// Returns how long before the end of a lease or another time limit a callback is cancelled.
pub(super) fn margin_of(limit: Duration) -> Duration {
    MARGIN_MAX.min(limit / 6)
}

/// Returns the timeout of the last-chance renewal, after which the lock is given up.
fn last_chance_timeout(margin: Duration) -> Duration {
    LAST_CHANCE_TIMEOUT_MAX.min(margin / 2)
}

/// The action that is due for a lock with a margin.
pub(super) enum MarginStep {
    Wait,
    Renew,
    GiveUp,
}

impl Hold {
    /// Returns the length of the margin, or zero if the hold has none.
    fn margin(&self) -> Duration {
        let is_watched = matches!(self.early_loss, EarlyLoss::Possible | EarlyLoss::LastChance { .. });
        if !is_watched || self.ttl < TTL_MIN || self.lease_reaches_deadline() {
            return Duration::ZERO;
        }
        margin_of(self.ttl)
    }

    /// Returns true if no renewal could extend the lease, because of `max_hold` or a revoke. The margin of that
    /// [`known_end`](super::known_end) then applies instead.
    pub(super) fn lease_reaches_deadline(&self) -> bool {
        let mut deadlines = [self.max_hold_end, self.revoke_at].into_iter().flatten();
        deadlines.any(|deadline| self.is_last_lease || deadline <= self.lease_end)
    }

    /// Returns the delay until the next renewal: `usual` minus the margin, but at least half of `usual`.
    pub(super) fn renewal_delay(&self, usual: Duration) -> Duration {
        usual - self.margin().min(usual / 2)
    }

    /// Returns true if a lease that expires at `until` is too short to start a callback, because its last-chance
    /// renewal would already be due.
    pub(super) fn is_in_margin(&self, until: Duration, now: Duration) -> bool {
        let margin = self.margin();
        !margin.is_zero() && until <= now + margin + last_chance_timeout(margin)
    }

    pub(super) fn is_given_up(&self) -> bool {
        matches!(self.early_loss, EarlyLoss::Reported { .. })
    }
}

impl<C> LockEntry<C> {
    pub(super) fn is_given_up(&self) -> bool {
        self.hold().is_some_and(Hold::is_given_up)
    }

    /// Returns the next deadline for this lease: when to start the last-chance renewal, report the loss, or unlock a
    /// lock that was given up. A confirmed renewal postpones the first two.
    ///
    /// Invariant: the loss is reported no later than `promised_until`.
    pub(super) fn lease_deadline(&self) -> Option<Duration> {
        let hold = self.hold()?;
        if hold.is_given_up() {
            return Some(hold.lease_end);
        }
        self.margin_deadline().or(self.status.promised_until)
    }

    /// Returns when to start the last-chance renewal or, if it is in progress, when it times out. Returns `None` if the
    /// lease has no margin or is not confirmed yet.
    fn margin_deadline(&self) -> Option<Duration> {
        let hold = self.hold()?;
        let margin = hold.margin();
        if margin.is_zero() || !self.status.is_confirmed {
            return None;
        }

        let until = self.status.promised_until?;
        let margin_start = until.saturating_sub(margin);
        Some(match hold.early_loss {
            EarlyLoss::LastChance { since, .. } => (since + last_chance_timeout(margin)).clamp(margin_start, until),
            _ => margin_start.saturating_sub(last_chance_timeout(margin)),
        })
    }

    /// Starts the last-chance renewal or times it out, if either is due, and returns what the session has to do.
    pub(super) fn check_margin(&mut self, now: Duration) -> MarginStep {
        let Some(deadline) = self.margin_deadline().filter(|deadline| *deadline <= now) else {
            return MarginStep::Wait;
        };
        if self.status.promised_until <= Some(now) {
            return MarginStep::GiveUp;
        }

        let Some(hold) = self.hold_mut() else {
            return MarginStep::Wait;
        };
        let is_repeated = match hold.early_loss {
            // The process stalled, so the response may be waiting unread in the socket. Restart the renewal, but only
            // once, even if the process keeps stalling.
            EarlyLoss::LastChance { is_repeated: false, .. } if now > deadline + LATENESS_MAX => true,
            EarlyLoss::LastChance { .. } => return MarginStep::GiveUp,
            _ => false,
        };
        hold.early_loss = EarlyLoss::LastChance {
            since: now,
            is_repeated,
        };
        MarginStep::Renew
    }

    fn may_reenter(&self) -> bool {
        self.options.same_owner == SameOwner::Reenter
    }

    /// Identifies the hold by its key and fencing token, which all of its re-entries share.
    fn hold_id(&self) -> Option<(&str, u64)> {
        Some((&self.options.key, self.hold()?.token))
    }
}

impl<C: LockObserver> SessionState<C> {
    /// Gives up these locks, along with the re-entries that share their holds or are waiting to join them.
    pub(super) fn give_up(&mut self, ids: &[u64], now: Duration) {
        if ids.is_empty() {
            return;
        }
        let holds = BTreeSet::from_iter(ids.iter().filter_map(|id| self.locks.get(id)?.hold_id()));
        let is_affected = |entry: &LockEntry<C>| match entry.hold_id() {
            Some(hold) => holds.contains(&hold),
            None => entry.may_reenter() && holds.iter().any(|(key, _)| *key == entry.options.key),
        };

        for id in ids_in_order(&self.locks, |entry| !entry.is_unlocking() && is_affected(entry)) {
            let Some(entry) = self.locks.get_mut(&id) else { continue };
            if entry.is_unanswered() {
                self.abandon(id, now);
                self.report_refusal(id, Error::Lost(LostReason::Unconfirmed));
                continue;
            }

            let is_attached = self.is_welcomed && !entry.needs_renew_calls;
            let Phase::Held(hold) = &mut entry.phase else { continue };
            hold.early_loss = EarlyLoss::Reported {
                heartbeat_stream: is_attached.then_some(self.stream_number),
            };
            entry.end_causes.has_expired = true;
            entry.mark_lost(LostReason::Unconfirmed);
        }
    }

    /// Returns true if this new request would re-enter a hold that was given up, and thereby renew it.
    pub(super) fn reenters_given_up_lock(&self, request: &LockEntry<C>) -> bool {
        let key = &request.options.key;
        let is_joined =
            |entry: &LockEntry<C>| entry.is_given_up() && !entry.is_unlocking() && entry.options.key == *key;
        request.may_reenter() && self.locks.values().any(is_joined)
    }

    /// Decides whether a new hold has a margin. A re-entry inherits the setting of the original request.
    pub(super) fn early_loss_of_grant(&self, id: u64, grant: &v1::Granted) -> EarlyLoss {
        let Some(entry) = self.locks.get(&id).filter(|entry| !entry.is_held()) else {
            return EarlyLoss::Never;
        };
        let has_margin = if grant.hold_count > 1 {
            let hold_id = Some((entry.options.key.as_str(), grant.fencing_token));
            let first = self.locks.values().find(|other| other.hold_id() == hold_id);
            first
                .and_then(LockEntry::hold)
                .is_some_and(|hold| hold.early_loss != EarlyLoss::Never)
        } else {
            entry.options.is_released_by_work
        };
        if has_margin {
            EarlyLoss::Possible
        } else {
            EarlyLoss::Never
        }
    }

    /// Returns true if a heartbeat would renew a lock that was given up.
    pub(super) fn forbids_heartbeats(&self) -> bool {
        let on_this_stream = EarlyLoss::Reported {
            heartbeat_stream: Some(self.stream_number),
        };
        let mut holds = self.locks.values().filter_map(LockEntry::hold);
        holds.any(|hold| hold.early_loss == on_this_stream)
    }

    /// Returns the locks that need individual `renew` calls while heartbeats are forbidden.
    pub(super) fn locks_without_heartbeat(&self) -> Vec<u64> {
        ids_in_order(&self.locks, |entry| {
            let is_attached = entry.hold().is_some_and(|hold| hold.granted_as_of.is_some());
            is_attached && !entry.needs_renew_calls && !entry.is_unlocking() && !entry.is_given_up()
        })
    }
}
