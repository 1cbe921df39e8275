//! Standby and takeover: waits until no other server is writing to the journal, then takes it over and loads it.
//!
//! A file store is never shared between servers, so its takeover is immediate.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use ticketlock_core::record::ActivePeriod;
use ticketlock_core::types::Time;
use ticketlock_input::without_secrets;

use super::counters::{after_takeover, number_at, shard_offset};
use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId, WriterState};
use super::fork::describe_fork;
use super::inbox::WriterRequest;
use super::live_records::LiveRecords;
use super::replay::replay_journal;
use super::writer::{FAILOVER_TIMEOUT, JournalWriter, Stop, partition_name};
use crate::store::types::{Role, StoreError};
use crate::system::clock::unix_time;

/// How often a standby polls for new entries, and how often a server appends an empty entry while it loads the journal.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// The timeout after which an append during a takeover is retried. It includes the time to open a new connection.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that is replaced within this time of becoming active waits longer before its next takeover, so that the
/// active role does not flap between two servers.
const FLAPPING_WINDOW: Duration = Duration::from_secs(10);
/// The retry delay after a failure to take over or load the journal, which gives another server a chance to try.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The retry delay after a takeover failed because the database is full.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between takeover attempts after a rollback. These attempts do not wait for the journal to become idle.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of active periods in an entry's header.
const PERIODS_MAX: usize = 16;

impl<D: JournalDriver> JournalWriter<D> {
    /// Waits until this server has become the active server and loaded the journal.
    pub(super) async fn become_active(&mut self) -> Result<(), Stop> {
        loop {
            let newest = self.stand_by().await?;
            let started = self.clock.now();
            let cause = self.takeover_cause(&newest);
            match self.take_over(&newest).await {
                Ok(()) => {
                    let took = self.clock.now().since(started);
                    // A journal restored from a backup also has only entry 0, so check its records too.
                    let is_new = newest.id.number == 0 && self.live.numbered().next().is_none();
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
                Err(DriverError::Taken) if self.rollbacks.is_takeover_urgent(newest.id) => {
                    self.reject_commits_until(self.clock.now().after(URGENT_INTERVAL))
                        .await?;
                }
                Err(DriverError::Taken) => {}
                Err(DriverError::Full) => {
                    self.report_full_database();
                    self.reject_commits_until(self.clock.now().after(FULL_RETRY_DELAY))
                        .await?;
                }
                Err(error) => {
                    tracing::error!(%error, "failed to take over and load the store; retrying in 5s unless another server takes over");
                    self.clock.sleep(LOAD_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns the reason for taking over after the entry `newest`, for the log.
    fn takeover_cause(&self, newest: &EntryHeader) -> &'static str {
        if self.rollbacks.is_takeover_urgent(newest.id) {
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

    /// Tells operators and clients that this server cannot be active because the database is out of space.
    pub(super) fn report_full_database(&self) {
        let reason = self.driver.full_reason();
        if self.inbox.set_full_reason(Some(reason)) {
            tracing::error!(
                "{reason}; no server can grant or renew locks until you free up space (for etcd: compact, defragment and disarm the alarm)"
            );
        }
    }

    /// Polls the journal until this server should take over, and returns the newest entry. That is when the active
    /// server has shut down or appended nothing for [`FAILOVER_TIMEOUT`], when no other server took over during a
    /// database outage, or when this server must pause grants after a rollback. The timeout doubles if this server was
    /// replaced soon after becoming active, unless its database had failed.
    async fn stand_by(&mut self) -> Result<EntryHeader, Stop> {
        let has_been_active = self.active_since > Time::default();
        let was_short = has_been_active && self.clock.now().since(self.active_since) < FLAPPING_WINDOW;
        let idle_timeout = if was_short && !self.had_database_failure {
            FAILOVER_TIMEOUT * 2
        } else {
            FAILOVER_TIMEOUT
        };

        // The newest entry, and when this server first saw it.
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
                    // This process keeps the store ID and shard count that it started with. With another store's
                    // records, it could look for a key in the wrong shard and grant a lock that is held.
                    if let Some(reason) = describe_fork(&newest, &self.newest) {
                        self.rollbacks.log_remembered_holders();
                        return Err(Stop::Failed(reason));
                    }

                    // Only a new entry proves that its writer is still running. An unchanged entry may have been
                    // written by this server before it restarted.
                    if unchanged.is_some_and(|(id, _)| id != newest.id) {
                        let own_digest = *self.inbox.settings.access_digest.lock();
                        access.update(own_digest, active_digest, &newest.address);
                        self.inbox.set_full_reason(None);
                        self.driver.maintenance().clear_for_standby();
                        let is_other = newest.id.writer != self.newest.id.writer || !has_been_active;
                        if is_other {
                            self.forget_full();
                        }
                        if is_other
                            && !newest.is_shutdown
                            && logged_writer.replace(newest.id.writer) != Some(newest.id.writer)
                        {
                            tracing::info!(active = %without_secrets(&newest.address), "running as a standby");
                        }
                    }
                    // If this server wrote the newest entry, it merely lost access to the database, and no other server
                    // is active.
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
                    if self.rollbacks.is_takeover_urgent(newest.id) {
                        return Ok(newest);
                    }

                    let since = match unchanged {
                        Some((id, since)) if id == newest.id => since,
                        _ => now,
                    };
                    unchanged = Some((newest.id, since));
                    if newest.is_shutdown || self.resumable.is_some() || now.since(since) >= idle_timeout {
                        return Ok(newest);
                    }
                }
                Err(_) => {
                    unchanged = None;
                    let active_address = "".into();
                    self.inbox.set_role(Role::Standby { active_address });
                }
            }

            self.reject_commits_until(now.after(CHECK_INTERVAL)).await?;
        }
    }

    /// Rejects commits until `deadline`. Requests to acquire a shard stay queued until this server is active.
    async fn reject_commits_until(&mut self, deadline: Time) -> Result<(), Stop> {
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
                    | WriterRequest::CheckFork(_)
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

        // The configured clock (`unix_seconds`) has a resolution of one second. Use the more precise system clock if
        // the two agree.
        let seconds = Duration::from_secs((self.unix_seconds)());
        let exact = unix_time();
        let wall_clock = if exact.as_secs() == seconds.as_secs() {
            exact
        } else {
            seconds
        };
        let now = number_at(wall_clock);
        let mut shard = 0;
        self.live.raise_marks(|mark| {
            let offset = shard_offset(shard, before.store.shards);
            shard += 1;
            after_takeover(mark, before.unix_seconds, now, &self.ids) + offset
        });

        // Bumping the epochs fences off commits from the previous active period. It also keeps epochs increasing when a
        // rollback has lowered the entry numbers.
        for epoch in &mut self.epochs {
            *epoch += 1;
        }
        self.epochs.resize(self.newest.store.shards.get() as usize, 0);

        let follows_another = !before.address.is_empty() && before.address != self.address;
        *self.inbox.is_take_over.lock() = self.driver.is_shared() && follows_another;
        self.inbox.settings.stored_jobs.lock().clone_from(&self.live.jobs.times);

        let has_reserve = self.driver.reserve_space();
        self.set_full(!has_reserve);
        Ok(())
    }

    /// Registers this server as active in the partition assignment, if any, and loads the journal. Meanwhile, it keeps
    /// appending empty entries to a shared journal, so that no other server takes over.
    async fn load(&mut self) -> Result<LiveRecords, DriverError> {
        let driver = Arc::clone(&self.driver);
        let newest = self.newest.clone();
        let partition = self.partition.clone();
        let may_use_threads = self.has_thread;
        let mut load = pin!(async {
            if let Some(partition) = partition {
                let is_active = true;
                partition.add_server(&newest.address, is_active).await?;
            }
            replay_journal(&*driver, &newest, may_use_threads).await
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

            // Keep loading during the append, because appends take up most of the time on a slow database.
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
        let partition = partition_name(self.partition.as_ref());
        self.newest
            .encode_with(partition, WriterState::default(), &[], &mut entry);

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
                // The outcome is unknown, so retry the same entry until it is known.
                Err(DriverError::Unknown(_)) => self.clock.sleep(Duration::from_millis(50)).await,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Warns if a standby's access file differs from the active server's.
#[derive(Default)]
struct AccessComparison {
    differs: bool,
}

impl AccessComparison {
    /// Compares the digests and logs the result if it changed. Does nothing if either digest is unknown.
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

/// Returns `earlier` plus a new active period that starts at `active_time`.
fn next_periods(earlier: &[ActivePeriod], active_time: Duration) -> Vec<ActivePeriod> {
    let mut periods = earlier.to_vec();
    if periods.len() >= PERIODS_MAX {
        // Make room by merging adjacent periods in pairs.
        periods = periods.into_iter().step_by(2).collect();
    }
    // A period is identified by its start time, so no two may have the same one.
    let earliest = periods
        .last()
        .map_or(Duration::ZERO, |last| last.0 + Duration::from_millis(1));
    periods.push(ActivePeriod(active_time.max(earliest)));
    periods
}
