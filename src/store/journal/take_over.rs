//! Waits until no other server uses the journal, takes it over, and loads it.
//!
//! A file store has no other servers, so it is taken over immediately.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use ticketlock_core::record::ActivePeriod;
use ticketlock_core::types::Time;
use ticketlock_input::without_secrets;

use super::counters::{after_take_over, number_at};
use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId};
use super::inbox::WriterRequest;
use super::live::LiveRecords;
use super::writer::{JournalWriter, SILENCE_MAX, Stop, name_of};
use crate::store::types::{Role, StoreError};
use crate::system::clock::unix_time;

/// The interval at which a standby server looks for new entries, and at which the active server appends them.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The first entries of a server are repeated after this time, which includes a new connection.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that was replaced within this time waits longer before it takes over again, so that two servers do not
/// alternate.
const SHORT_PERIOD: Duration = Duration::from_secs(10);
/// The pause after the journal could not be loaded, so that another server can try.
const LOAD_PAUSE: Duration = Duration::from_secs(5);
/// The pause after the database had no space for a take-over.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// The time between two attempts to take over after a rollback, which do not wait for silence.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);
/// The number of active periods that an entry contains.
const PERIODS_MAX: usize = 16;

impl<D: JournalDriver> JournalWriter<D> {
    /// Waits until this server is the active one, and has loaded the journal.
    pub(super) async fn become_active(&mut self) -> Result<(), Stop> {
        loop {
            let newest = self.stand_by().await?;
            let started = self.clock.now();
            let cause = self.take_over_cause(&newest);
            match self.take_over(&newest).await {
                Ok(()) => {
                    let took = self.clock.now().since(started);
                    // A restored backup also has only one entry.
                    let is_new = newest.id.number == 0 && self.live.records_of_extras().next().is_none();
                    match self.live.holders() {
                        0 if is_new => tracing::info!("new store"),
                        locks => tracing::info!(locks, "existing store"),
                    }
                    let partition = self.partition.as_ref().map(|partition| partition.name());
                    let since = self.last_progress.take().map_or(started, |(_, since)| since);
                    let outage = self.clock.now().since(since);
                    tracing::info!(
                        cause,
                        ?outage,
                        ?took,
                        previous = newest.address,
                        partition,
                        "became the active server"
                    );

                    self.active_since = self.clock.now();
                    self.inbox.set_full_reason(None);
                    self.inbox.set_role(Role::Active);
                    return Ok(());
                }
                Err(DriverError::Taken) if self.rollbacks.is_take_over_urgent(newest.id) => {
                    self.refuse_commits(self.clock.now().after(URGENT_INTERVAL)).await?;
                }
                Err(DriverError::Taken) => {}
                Err(DriverError::Full) => {
                    self.report_full_database();
                    self.refuse_commits(self.clock.now().after(FULL_PAUSE)).await?;
                }
                Err(error) => {
                    tracing::error!(%error, "failed to take over and load the store; retrying in 5s unless another server takes over");
                    self.clock.sleep(LOAD_PAUSE).await;
                }
            }
        }
    }

    /// Tells operators why this server takes over after the entry `newest`.
    fn take_over_cause(&self, newest: &EntryHeader) -> &'static str {
        if self.rollbacks.is_take_over_urgent(newest.id) {
            "the database recovered, but lost some committed changes"
        } else if self.resumable.is_some() {
            "the database recovered, and no other server took over"
        } else if newest.address.is_empty() {
            "the store is new, or was restored from a backup"
        } else if newest.is_shutdown {
            "no server was active after a clean shutdown, a restore or an offline prefix move"
        } else if newest.address == self.address {
            "restart after an unclean shutdown or a store failure"
        } else {
            "failover: the previous server stopped committing, so it crashed, hung or could not write to the database"
        }
    }

    /// Tells operators and clients that a write has failed for lack of space, so that this server cannot be active.
    pub(super) fn report_full_database(&self) {
        let reason = self.driver.full_reason();
        if self.inbox.set_full_reason(Some(reason)) {
            tracing::error!(
                "{reason}; no server can grant or renew locks until you free up space (for etcd: compact, defragment and disarm the alarm)"
            );
        }
    }

    /// Waits until the active server has shut down, or has not appended an entry for [`SILENCE_MAX`], or until this
    /// server has to begin the pause after a rollback. Returns the newest entry.
    async fn stand_by(&mut self) -> Result<EntryHeader, Stop> {
        let has_been_active = self.active_since > Time::default();
        let was_short = has_been_active && self.clock.now().since(self.active_since) < SHORT_PERIOD;
        let silence = if was_short && !self.has_given_up {
            SILENCE_MAX * 2
        } else {
            SILENCE_MAX
        };

        // The newest entry, and the time at which this server has first seen it.
        let mut unchanged: Option<(EntryId, Time)> = None;
        let timeout = self.driver.newest_timeout();
        let mut access = AccessComparison::default();
        let mut logged_writer = None;
        loop {
            let mut newest = Err(DriverError::Unknown(format!("no response within {timeout:?}")));
            let check = async { newest = self.driver.newest_with_access().await };
            self.clock.run_until(self.clock.now().after(timeout), check).await;
            if newest.is_ok()
                && let Some(partition) = &self.partition
                && let Err(error) = partition.check_exists().await
            {
                newest = Err(error);
            }

            let now = self.clock.now();
            self.inbox.set_problem(newest.as_ref().err(), now);
            match newest {
                Ok((newest, active_digest)) => {
                    // Only a new entry shows that its writer still runs. An old one can be from this server before its
                    // restart.
                    if unchanged.is_some_and(|(id, _)| id != newest.id) {
                        let own_digest = *self.inbox.access_digest.lock();
                        access.update(own_digest, active_digest, &newest.address);
                        self.inbox.set_full_reason(None);
                        self.driver.maintenance().clear_for_standby();
                        let is_other = newest.id.writer != self.newest.id.writer || !has_been_active;
                        if is_other
                            && !newest.is_shutdown
                            && logged_writer.replace(newest.id.writer) != Some(newest.id.writer)
                        {
                            tracing::info!(active = %without_secrets(&newest.address), "running as a standby");
                        }
                    }
                    // If the newest entry is its own, this server has only lost its database, and no server is active.
                    self.resumable = self.resumable.filter(|own| own.writer == newest.id.writer);
                    let is_progress = self.last_progress.is_none_or(|(id, _)| id.number < newest.id.number);
                    if is_progress && self.resumable.is_none() {
                        self.last_progress = Some((newest.id, now));
                    }
                    let is_full = self.inbox.full_reason.lock().is_some();
                    let active_address = if self.resumable.is_some() || is_full {
                        "".into()
                    } else {
                        newest.address.as_str().into()
                    };
                    self.inbox.set_role(Role::Standby { active_address });

                    self.rollbacks.observe(&*self.driver, newest.id).await;
                    if self.rollbacks.is_take_over_urgent(newest.id) {
                        return Ok(newest);
                    }

                    let since = match unchanged {
                        Some((id, since)) if id == newest.id => since,
                        _ => now,
                    };
                    unchanged = Some((newest.id, since));
                    if newest.is_shutdown || self.resumable.is_some() || now.since(since) >= silence {
                        return Ok(newest);
                    }
                }
                Err(_) => {
                    unchanged = None;
                    let active_address = "".into();
                    self.inbox.set_role(Role::Standby { active_address });
                }
            }

            self.refuse_commits(now.after(CHECK_INTERVAL)).await?;
        }
    }

    /// Replies to requests until `deadline`. Requests for shards wait until this server is active.
    async fn refuse_commits(&mut self, deadline: Time) -> Result<(), Stop> {
        let mut requests = Vec::new();
        while self.clock.now() < deadline {
            if !self.inbox.take(&mut requests, &self.clock, deadline).await {
                return Err(Stop::Closed);
            }
            for request in requests.drain(..) {
                self.inbox.finish(request.bytes());
                match request {
                    WriterRequest::Acquire { .. } => self.requests.push(request),
                    WriterRequest::Commit { callback, .. } => callback.report(Err(StoreError::NotActive)),
                    WriterRequest::EndPause { reply, .. } => drop(reply.send(Err(StoreError::NotActive))),
                    WriterRequest::Backup(_)
                    | WriterRequest::History(..)
                    | WriterRequest::Heartbeat
                    | WriterRequest::EndDoubt => {}
                }
            }
        }
        Ok(())
    }

    /// Appends an entry after `before`, which makes this server the only writer, and loads the journal.
    pub(super) async fn take_over(&mut self, before: &EntryHeader) -> Result<(), DriverError> {
        self.serving_since = Time::NEVER;
        let periods = next_periods(&before.periods, before.active_time);
        self.newest = EntryHeader {
            active_time: periods.last().map_or(Duration::ZERO, |period| period.0),
            periods,
            id: EntryId {
                number: before.id.number + 1,
                writer: self.ids.draw_id(),
            },
            address: self.address.clone(),
            is_shutdown: false,
            ..before.clone()
        };
        self.append_empty(before.id).await?;

        self.live = self.load().await?;
        self.rollbacks.decide_pause(before, &self.live);

        // The clock of the options only has whole seconds. The system clock adds the fraction if both agree.
        let seconds = Duration::from_secs((self.unix_seconds)());
        let exact = unix_time();
        let wall_clock = if exact.as_secs() == seconds.as_secs() {
            exact
        } else {
            seconds
        };
        let now = number_at(wall_clock);
        self.live
            .raise_marks(|mark| after_take_over(mark, before.unix_seconds, now, &self.ids));

        // This refuses the commits of the earlier period, and keeps epochs growing although a rollback lowers the
        // numbers of the entries.
        for epoch in &mut self.epochs {
            *epoch += 1;
        }
        self.epochs.resize(self.newest.store.shards.get() as usize, 0);

        let follows_another = !before.address.is_empty() && before.address != self.address;
        *self.inbox.is_take_over.lock() = self.driver.is_shared() && follows_another;
        self.inbox.stored_jobs.lock().clone_from(&self.live.jobs.times);

        let has_reserve = self.driver.reserve_space();
        self.set_full(!has_reserve);
        Ok(())
    }

    /// Loads the assignment and the journal. Continues to append entries, so that no other server takes over in the
    /// meantime.
    async fn load(&mut self) -> Result<LiveRecords, DriverError> {
        let driver = Arc::clone(&self.driver);
        let newest = self.newest.clone();
        let partition = self.partition.clone();
        let mut load = pin!(async {
            if let Some(partition) = partition {
                let is_active = true;
                partition.add_server(&newest.address, is_active).await?;
            }
            load_records(&*driver, &newest).await
        });

        let mut appended = Vec::new();
        let mut live = loop {
            tokio::select! {
                biased;
                live = &mut load => break live?,
                () = self.clock.sleep(CHECK_INTERVAL), if driver.is_shared() => {}
            }
            let after = self.newest.id;
            self.newest.id.number += 1;
            let number = self.newest.id.number;

            // Loading continues during the append, which takes most of the time on a slow database.
            match select(pin!(self.append_empty(after)), &mut load).await {
                Either::Left((bytes, _)) => appended.push((number, bytes?)),
                Either::Right((live, append)) => {
                    appended.push((number, append.await?));
                    break live?;
                }
            }
        };

        for (number, bytes) in appended {
            live.start_entry(number, newest.unix_seconds, newest.active_time);
            live.finish_entry(bytes);
        }
        Ok(live)
    }

    /// Appends an entry without changes. Returns its size.
    async fn append_empty(&mut self, after: EntryId) -> Result<usize, DriverError> {
        let mut entry = Vec::new();
        self.newest
            .encode_for(name_of(self.partition.as_ref()), &[], &mut entry);

        let started = self.clock.now();
        loop {
            let mut appended = Err(DriverError::Unknown(format!("no response within {APPEND_TIMEOUT:?}")));
            let deadline = if self.driver.is_shared() {
                self.clock.now().after(APPEND_TIMEOUT)
            } else {
                Time::NEVER
            };
            let append = async { appended = self.driver.append(self.newest.id, &entry, after).await };
            self.clock.run_until(deadline, append).await;

            let problem = match &appended {
                Err(error @ DriverError::Unknown(_)) => Some(error),
                _ => None,
            };
            self.inbox.set_problem(problem, self.clock.now());
            match appended {
                Ok(()) => {
                    self.record_write_time(started);
                    return Ok(entry.len());
                }
                // The same entry can be repeated until the result is known.
                Err(DriverError::Unknown(_)) => self.clock.sleep(Duration::from_millis(50)).await,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Compares the access file of a standby with that of the active server.
#[derive(Default)]
struct AccessComparison {
    differs: bool,
}

impl AccessComparison {
    /// Logs the result if it has changed. Does nothing if one of the digests is unknown.
    fn update(&mut self, own_digest: Option<u64>, active_digest: Option<u64>, active_address: &str) {
        let (Some(own_digest), Some(active_digest)) = (own_digest, active_digest) else {
            return;
        };
        let differs = own_digest != active_digest;
        if differs == self.differs {
            return;
        }

        self.differs = differs;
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

/// Adds an active period that starts now.
fn next_periods(earlier: &[ActivePeriod], active_time: Duration) -> Vec<ActivePeriod> {
    let mut periods = earlier.to_vec();
    if periods.len() >= PERIODS_MAX {
        // Joins each period with the next one.
        periods = periods.into_iter().step_by(2).collect();
    }
    // Each period has a different start.
    let earliest = periods
        .last()
        .map_or(Duration::ZERO, |last| last.0 + Duration::from_millis(1));
    periods.push(ActivePeriod(active_time.max(earliest)));
    periods
}

/// Reads all entries up to `newest`.
pub(super) async fn load_records(
    driver: &impl JournalDriver,
    newest: &EntryHeader,
) -> Result<LiveRecords, DriverError> {
    let mut live = LiveRecords::new(newest);
    let mut next = newest.low;
    while next <= newest.id.number {
        let entries = driver.read(next).await?;
        if entries.is_empty() {
            return Err(DriverError::Damaged(format!("entry {next} is missing")));
        }

        for entry in entries {
            let header = live.load_entry(&entry).map_err(|error| error.in_entry(next))?;
            if header.id.number != next {
                let found = header.id.number;
                return Err(DriverError::Damaged(format!(
                    "journal entry {next} is missing; the next one is {found}"
                )));
            }
            next += 1;
            if next > newest.id.number {
                break;
            }
        }
    }
    Ok(live)
}
