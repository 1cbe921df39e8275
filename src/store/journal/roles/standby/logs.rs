//! Logs each change of a standby's situation once.

use ticketlock_core::types::Time;
use ticketlock_input::without_secrets;

use crate::store::journal::driver::DriverError;
use crate::store::journal::status::StandbyStatus;
use crate::store::settings::StoredSettings;
use crate::sync::Ordering;

/// Bound: the number of distinct errors logged during one outage.
const LOGGED_CAUSES_MAX: usize = 16;
/// How many comparisons in a row must find different digests. After a stored change, one server updates its digest up
/// to a second before the other.
const MISMATCHES_MIN: u32 = 8;

/// Reports the failures of a standby's attempts to access the journal.
#[derive(Default)]
pub(super) struct OutageLog {
    /// Set while the attempts keep failing.
    current: Option<Outage>,
}

struct Outage {
    since: Time,
    /// The errors that have already been logged. A restarting database alternates between several errors.
    logged: Vec<String>,
}

impl OutageLog {
    /// Publishes the result of an attempt. Logs each distinct error of an outage once, and logs the recovery.
    pub(super) fn record(&mut self, status: &StandbyStatus, error: Option<&DriverError>, now: Time) {
        let problem = error.map(ToString::to_string);
        status.problem.lock().clone_from(&problem);

        let Some(error) = problem else {
            if let Some(ended) = self.current.take() {
                tracing::info!(duration = ?now.since(ended.since), "store is available again");
            }
            return;
        };
        let outage = self.current.get_or_insert_with(|| Outage {
            since: now,
            logged: Vec::new(),
        });
        if !outage.logged.contains(&error) && outage.logged.len() < LOGGED_CAUSES_MAX {
            tracing::warn!(%error, "store is unavailable; this server cannot become active until it recovers");
            outage.logged.push(error);
        }
    }
}

/// Warns if a standby's tokens and rules differ from the active server's.
#[derive(Default)]
pub(super) struct AccessComparison {
    /// How many of the latest comparisons have found different digests.
    mismatches: u32,
}

impl AccessComparison {
    /// Compares the digests and logs the result if it changed. Does nothing if either digest is unknown.
    pub(super) fn update(&mut self, settings: &StoredSettings, active_digest: Option<u64>, active_address: &str) {
        let own_digest = *settings.access_digest.lock();
        let (Some(own_digest), Some(active_digest)) = (own_digest, active_digest) else {
            return;
        };
        let differs = own_digest != active_digest;
        self.mismatches = if differs { self.mismatches.saturating_add(1) } else { 0 };
        let is_settled = !differs || self.mismatches >= MISMATCHES_MIN;
        if !is_settled || settings.access_differs.swap(differs, Ordering::Relaxed) == differs {
            return;
        }

        let active = without_secrets(active_address);
        if differs {
            tracing::warn!(
                %active,
                "this standby's access tokens or rules differ from those of the active server, so a failover would change \
                 clients' permissions; use the same access file on all servers"
            );
        } else {
            tracing::info!(%active, "this standby has the same access tokens and rules as the active server again");
        }
    }
}
