//! Polls the journal until a standby should take over, and tells the service which server is active meanwhile.

use std::time::Duration;

use ticketlock_core::types::Time;
use ticketlock_input::without_secrets;

use super::Standby;
use super::decision::{Decision, Situation, TakeoverCause, decide};
use super::logs::AccessComparison;
use super::tail::PolledHeaders;
use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::{EntryHeader, EntryId, WriterId};
use crate::store::journal::fork::describe_fork;
use crate::store::journal::writer::{Stop, Writer};
use crate::store::types::Role;

/// How often a standby polls for new entries.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A standby polls sooner if its takeover is due, but never more often than this.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// From this long before its takeover is due, a standby holds calls instead of redirecting them (J10).
const NEAR_TIME: Duration = Duration::from_secs(1);

/// What a standby remembers between polls, until its next attempt to take over.
#[derive(Default)]
struct Watch {
    /// The newest entry, and when this server first saw it. Cleared by a failed poll.
    unchanged: Option<(EntryId, Time)>,
    /// True if the newest entry is a later one of the writer that the poll before it returned.
    has_seen_writing: bool,
    access: AccessComparison,
    /// The last writer that was logged as the active server.
    logged_writer: Option<WriterId>,
}

impl<D: JournalDriver> Standby<D> {
    /// Polls the journal until this server should take over, and returns the newest entry and the cause.
    pub(super) async fn watch(&mut self, polled: &PolledHeaders) -> Result<(EntryHeader, TakeoverCause), Stop> {
        let clock = self.writer.clock;
        let replaced_term = self.previous.filter(|term| !term.had_database_failure);
        let replaced_after = replaced_term.map(|term| clock.now().since(term.began));

        let mut watch = Watch::default();
        loop {
            let result = poll(&self.writer).await;
            let now = clock.now();
            self.outages
                .record(&self.writer.status.standby, result.as_ref().err(), now);

            let mut due_in = Duration::MAX;
            if let Ok((newest, active_digest)) = result {
                let silent_for = self.observe(&mut watch, &newest, active_digest, now).await?;
                polled.report(&newest);
                let decision = decide(&Situation {
                    newest: &newest,
                    silent_for,
                    own_address: &self.writer.options.address,
                    has_lost_own_entries: self.rollbacks.is_takeover_urgent(newest.id),
                    is_resumable: self.is_resumable,
                    replaced_after,
                    has_seen_writing: watch.has_seen_writing,
                    is_rejecting_clients: self.writer.failover.is_rejecting_clients(),
                    standby_for: self.previous.map(|term| now.since(term.last_appended_at)),
                });
                match decision {
                    Decision::Wait(time) => due_in = time,
                    Decision::TakeOver(cause) => {
                        self.writer.failover.set_takeover_near(true);
                        return Ok((newest, cause));
                    }
                }
            } else {
                watch.unchanged = None;
                let active_address = "".into();
                self.writer.status.set_role(Role::Standby { active_address });
            }

            self.writer.failover.set_takeover_near(due_in <= NEAR_TIME);
            let pause = due_in.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL);
            self.reject_commits_until(now.after(pause)).await?;
        }
    }

    /// Polls the journal until its newest entry is no longer `known`.
    pub(super) async fn until_changed(&mut self, known: EntryId) -> Result<(), Stop> {
        loop {
            self.reject_commits_until(self.writer.clock.now().after(POLL_INTERVAL))
                .await?;
            if poll(&self.writer).await.is_ok_and(|(newest, _)| newest.id != known) {
                return Ok(());
            }
        }
    }

    /// Updates this standby's state from a poll that succeeded at `now`. Returns how long the journal has been silent.
    async fn observe(
        &mut self,
        watch: &mut Watch,
        newest: &EntryHeader,
        active_digest: Option<u64>,
        now: Time,
    ) -> Result<Duration, Stop> {
        // This process keeps the store ID and shard count that it started with. With another store's records, it could
        // look for a key in the wrong shard and grant a lock that is held.
        if let Some(reason) = describe_fork(newest, self.store) {
            self.rollbacks.log_remembered_holders();
            return Err(Stop::Failed(reason));
        }

        // Only a new entry proves that its writer is still running. An unchanged entry may have been written by this
        // server before it restarted.
        if watch.unchanged.is_some_and(|(id, _)| id != newest.id) {
            self.on_new_entry(watch, newest, active_digest);
        }
        let silent_since = match watch.unchanged {
            Some((id, since)) if id == newest.id => since,
            before => {
                watch.has_seen_writing =
                    before.is_some_and(|(id, _)| id.writer == newest.id.writer && id.number < newest.id.number);
                now
            }
        };
        watch.unchanged = Some((newest.id, silent_since));

        // If this server wrote the newest entry, it merely lost access to the database, and no other server is active.
        self.is_resumable &= self
            .previous
            .is_some_and(|term| term.last_committed.writer == newest.id.writer);
        let is_progress = self.last_progress.is_none_or(|(id, _)| id.number < newest.id.number);
        if is_progress && !self.is_resumable {
            self.last_progress = Some((newest.id, now));
        }

        let is_full = self.writer.status.standby.full_reason.lock().is_some();
        let active_address = if self.is_resumable || is_full {
            "".into()
        } else {
            newest.address.as_str().into()
        };
        self.writer.status.set_role(Role::Standby { active_address });

        self.rollbacks.observe(&*self.writer.driver, newest.id).await;
        Ok(now.since(silent_since))
    }

    /// Clears the warnings that a running writer disproves, and logs which server that is.
    fn on_new_entry(&mut self, watch: &mut Watch, newest: &EntryHeader, active_digest: Option<u64>) {
        watch
            .access
            .update(&self.writer.settings, active_digest, &newest.address);
        self.writer.status.set_full_reason(None);
        self.writer.driver.maintenance().clear_for_standby();

        let is_own = self.previous.is_some() && newest.id.writer == self.own_writer;
        if is_own {
            return;
        }
        self.writer.forget_full();
        if !newest.is_shutdown && watch.logged_writer.replace(newest.id.writer) != Some(newest.id.writer) {
            tracing::info!(active = %without_secrets(&newest.address), "running as a standby");
        }
    }
}

/// Returns the newest entry's header, and the digest of its writer's access file.
async fn poll(writer: &Writer<impl JournalDriver>) -> Result<(EntryHeader, Option<u64>), DriverError> {
    let clock = writer.clock;
    let timeout = writer.driver.newest_timeout();
    let mut newest = Err(DriverError::Unknown(format!("no response within {timeout:?}")));
    let read = async { newest = writer.driver.newest_with_access().await };
    clock.run_until(clock.now().after(timeout), read).await;

    let newest = newest?;
    if let Some(partition) = &writer.partition {
        partition.check_exists().await?;
    }
    Ok(newest)
}
