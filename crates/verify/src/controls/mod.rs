//! Performs operator actions, and checks their effect on the same client's lock requests.
//!
//! The checks run in *rounds*. Each round has its own key, and is abandoned if an operator call fails, because that
//! call may still take effect later. A round skips calls that need the `forget`, `cancel` or `inspect` permission if
//! the token does not have it.

mod corrections;
mod freezes;
mod pools;
mod round;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ticketlock_client::platform::Clock;
use ticketlock_client::{Client, Error};
use ticketlock_history::Violation;

use crate::{CheckReport, FoundViolation, Random};
use corrections::JobMemory;
use round::{Found, NAME, Round};

/// Performs and checks rounds with freezes, pools, promotions and corrections of jobs.
pub struct Controls {
    clock: Arc<dyn Clock>,
    started_at: Duration,
    state: Mutex<ControlsState>,
}

#[derive(Default)]
struct ControlsState {
    /// The number of times that the store was restored from a backup.
    restores: u64,
    /// Keys that later correction rounds reuse. This tests that corrections survive restarts and partition moves, and
    /// leaves few job keys on the server, where they could evict those of real jobs.
    job_keys: Vec<JobKey>,
    report: CheckReport,
}

/// A job key that no round is using, and whose record is known because none of its calls had an unknown outcome.
struct JobKey {
    key: String,
    memory: JobMemory,
    /// The end of its latest round, on the clock of the test.
    unused_since: Duration,
}

impl Controls {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            started_at: clock.now(),
            clock,
            state: Mutex::default(),
        }
    }

    /// Runs one round below this prefix. It waits for at most `ttl` at a time.
    ///
    /// # Errors
    /// The error of the call that has ended the round early.
    pub async fn step(&self, client: &Client, prefix: &str, ttl: Duration, random: &Random) -> Result<(), Error> {
        let restores = self.state().restores;
        let key = format!("{prefix}control/{:016x}", random.next_u64());
        let mut round = Round::new(client, &*self.clock, random, key, ttl);
        let found = match random.below(5) {
            0 => freezes::check(&mut round).await,
            1 => pools::check_changes(&mut round).await,
            2 => pools::check_replacement(&mut round).await,
            _ => self.check_corrections(&mut round, prefix, restores).await,
        };
        let mut state = self.state();
        state.report.grants += round.grants;
        // A restore during the round may have undone the calls of the operator.
        if let Some((property, text)) = found?
            && restores == state.restores
        {
            let key = round.key.into();
            let at = self.clock.now().saturating_sub(self.started_at);
            state.report.violations.push(FoundViolation {
                violation: Violation {
                    property,
                    key,
                    at,
                    text,
                },
                preceding_events: String::new(),
            });
        }
        Ok(())
    }

    /// Removes the pools that interrupted rounds have left. Their freezes end by themselves.
    ///
    /// # Errors
    /// The error of the first call that has failed.
    pub async fn remove_pools(client: &Client, prefix: &str) -> Result<(), Error> {
        client.flush().await;
        let (pools, _) = client.pools(&format!("{prefix}control/")).await?;
        for pool in pools {
            client.remove_pool(&pool.key, NAME, NAME).await?;
        }
        Ok(())
    }

    /// Call this if the store was replaced by a backup, which lacks the latest freezes and pools.
    pub fn forget_rounds(&self) {
        self.forget_rounds_since(Duration::ZERO);
    }

    /// As [`forget_rounds`](Self::forget_rounds), if all backups were started after this time of the clock. The successes and corrections
    /// of earlier rounds must still count.
    pub fn forget_rounds_since(&self, backups_started_at: Duration) {
        let mut state = self.state();
        state.restores += 1;
        state.job_keys.retain(|known| known.unused_since < backups_started_at);
    }

    /// Returns the violations since the last call.
    pub fn take_report(&self) -> CheckReport {
        std::mem::take(&mut self.state().report)
    }

    fn state(&self) -> MutexGuard<'_, ControlsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a correction round on the least recently used job key, or on the round's own new key if there is none.
    async fn check_corrections(&self, round: &mut Round<'_>, prefix: &str, restores: u64) -> Result<Found, Error> {
        if !corrections::is_possible(round).await? {
            return pools::check_changes(round).await;
        }
        let mut memory = JobMemory::default();
        if let Some(known) = self.take_job_key(prefix) {
            round.key = known.key;
            memory = known.memory;
        }
        let found = corrections::check(round, &mut memory).await?;
        let mut state = self.state();
        if found.is_none() && restores == state.restores {
            state.job_keys.push(JobKey {
                key: round.key.clone(),
                memory,
                unused_since: self.clock.now(),
            });
        }
        Ok(found)
    }

    fn take_job_key(&self, prefix: &str) -> Option<JobKey> {
        let mut state = self.state();
        let position = state.job_keys.iter().position(|known| known.key.starts_with(prefix))?;
        Some(state.job_keys.remove(position))
    }
}
