//! The takeover: makes a standby the journal's only writer, loads the records, and turns it into the active writer.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use ticketlock_core::record::ActivePeriod;
use ticketlock_core::types::Time;

use super::Standby;
use super::tail::Tail;
use crate::store::journal::counters::{after_takeover, number_at, shard_offset};
use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::{EntryHeader, EntryId, WriterState};
use crate::store::journal::live_records::LiveRecords;
use crate::store::journal::replay::CaughtUp;
use crate::store::journal::roles::active::Active;
use crate::store::journal::rollback::LostCopy;
use crate::store::journal::writer::{LOADING_HEARTBEAT_INTERVAL, Writer};
use crate::sync::Ordering;
use crate::system::clock::unix_time;

/// The timeout after which an append during a takeover is retried. It includes the time to open a new connection.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of active periods in an entry's header.
const PERIODS_MAX: usize = 16;

/// The empty entries with which a takeover has kept the journal until its records were loaded.
pub(super) struct Claim {
    /// The last of those entries.
    newest: EntryHeader,
    /// The number and size of each.
    appended: Vec<(u64, usize)>,
}

/// The result of a successful takeover.
pub(super) struct Loaded {
    /// The last entry that the takeover appended.
    newest: EntryHeader,
    /// The records of the journal up to `newest`.
    pub(super) live: LiveRecords,
    lost_copy: Option<LostCopy>,
}

impl Claim {
    /// Takes the records from `tail`, which has reached `before`, and adds the claim's entries.
    pub(super) fn into_loaded(
        self,
        before: &EntryHeader,
        tail: &mut Tail<impl JournalDriver>,
    ) -> Result<Loaded, DriverError> {
        let Self { newest, appended } = self;
        let mut live = tail.take_records(before)?;
        for (number, bytes) in appended {
            live.start_entry(number, newest.unix_seconds, newest.active_time);
            live.finish_entry(bytes);
        }
        let lost_copy = tail.lost_copy.take();
        Ok(Loaded {
            newest,
            live,
            lost_copy,
        })
    }
}

impl<D: JournalDriver> Standby<D> {
    /// Appends an entry after `before`, which makes this server the only writer, and waits for `replay`, which loads the
    /// journal up to `before`.
    pub(super) async fn take_over(
        &mut self,
        before: &EntryHeader,
        replay: impl Future<Output = Result<CaughtUp, DriverError>>,
    ) -> Result<Claim, DriverError> {
        self.own_writer = self.writer.ids.draw_id();
        let periods = next_periods(&before.periods, before.active_time);
        let first = EntryHeader {
            active_time: periods.last().map_or(Duration::ZERO, |period| period.0),
            periods,
            id: EntryId {
                number: before.id.number + 1,
                writer: self.own_writer,
            },
            address: self.writer.options.address.clone(),
            is_shutdown: false,
            unserved_for: Duration::ZERO,
            ..before.clone()
        };
        let first_bytes = self.append_empty(&first, before.id).await?;
        self.load(first, first_bytes, replay).await
    }

    /// Registers this server as active in the partition assignment, if any, and waits for `replay`. Meanwhile, it keeps
    /// appending empty entries after its `first` one to a shared journal, so that no other server takes over.
    async fn load(
        &mut self,
        first: EntryHeader,
        first_bytes: usize,
        replay: impl Future<Output = Result<CaughtUp, DriverError>>,
    ) -> Result<Claim, DriverError> {
        let partition = self.writer.partition.clone();
        let mut load = pin!(async {
            if let Some(partition) = partition {
                let is_active = true;
                partition.add_server(&first.address, is_active).await?;
            }
            replay.await
        });

        let mut newest = first.clone();
        let mut appended = vec![(first.id.number, first_bytes)];
        let loaded = loop {
            tokio::select! {
                biased;
                loaded = &mut load => break loaded,
                () = self.writer.clock.sleep(LOADING_HEARTBEAT_INTERVAL), if self.writer.driver.is_shared() => {}
            }
            let after = newest.id;
            newest.id.number += 1;
            let number = newest.id.number;

            // Keep loading during the append, because appends take up most of the time on a slow database.
            match select(pin!(self.append_empty(&newest, after)), &mut load).await {
                Either::Left((bytes, _)) => appended.push((number, bytes?)),
                Either::Right((loaded, append)) => {
                    appended.push((number, append.await?));
                    break loaded;
                }
            }
        };
        loaded.map(|_| Claim { newest, appended })
    }

    /// Appends an entry without changes. Returns its size.
    async fn append_empty(&mut self, header: &EntryHeader, after: EntryId) -> Result<usize, DriverError> {
        let mut entry = Vec::new();
        let partition = self.writer.partition_name();
        header.encode_with(partition, WriterState::default(), &[], &mut entry);

        let started = self.writer.clock.now();
        loop {
            let mut appended = Err(DriverError::Unknown(format!("no response within {APPEND_TIMEOUT:?}")));
            let deadline = if self.writer.driver.is_shared() {
                self.writer.clock.now().after(APPEND_TIMEOUT)
            } else {
                Time::NEVER
            };
            let append = async { appended = self.writer.driver.append(header.id, &entry, after).await };
            self.writer.clock.run_until(deadline, append).await;

            let problem = match &appended {
                Err(error @ DriverError::Unknown(_)) => Some(error),
                _ => None,
            };
            if problem.is_some() {
                // Release the held calls, because another server may have a working database connection.
                self.writer.failover.set_takeover_near(false);
            }
            self.outages
                .record(&self.writer.status.standby, problem, self.writer.clock.now());
            match appended {
                Ok(()) => {
                    self.writer.record_write_time(started);
                    return Ok(entry.len());
                }
                // The outcome is unknown, so retry the same entry until it is known.
                Err(DriverError::Unknown(_)) => self.writer.clock.sleep(Duration::from_millis(50)).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Completes a takeover that followed the entry `before`.
    pub(super) fn into_active(self, before: &EntryHeader, loaded: Loaded) -> Active<D> {
        let Loaded {
            newest,
            mut live,
            lost_copy,
        } = loaded;
        let mut writer = self.writer;
        self.rollbacks.decide_pause(before, &live, lost_copy);
        raise_marks(&writer, before, &mut live);

        // Bumping the epochs fences off commits from the previous active period. It also keeps epochs increasing when a
        // rollback has lowered the entry numbers.
        for epoch in &mut writer.epochs {
            *epoch += 1;
        }
        writer.epochs.resize(newest.store.shards.get() as usize, 0);

        let follows_another = !before.address.is_empty() && before.address != newest.address;
        let is_take_over = writer.driver.is_shared() && follows_another;
        writer.status.active.is_take_over.store(is_take_over, Ordering::SeqCst);
        writer.settings.stored_jobs.lock().clone_from(&live.jobs.times);
        writer.settings.publish_keys(&live.keys.content);
        writer.settings.publish_access(&live.access.value);
        writer.settings.access_differs.store(false, Ordering::Relaxed);

        let has_reserve = writer.driver.reserve_space();
        writer.set_full(!has_reserve);
        Active::new(writer, newest, live, self.acquires)
    }
}

/// Moves each shard's counter past the numbers in any entries after `before` that the database may have lost (J5).
fn raise_marks<D>(writer: &Writer<D>, before: &EntryHeader, live: &mut LiveRecords) {
    // The configured clock (`unix_seconds`) has a resolution of one second. Use the more precise system clock if
    // the two agree.
    let seconds = Duration::from_secs((writer.options.unix_seconds)());
    let exact = unix_time();
    let wall_clock = if exact.as_secs() == seconds.as_secs() {
        exact
    } else {
        seconds
    };
    let now = number_at(wall_clock);
    let mut shard = 0;
    live.raise_marks(|mark| {
        let offset = shard_offset(shard, before.store.shards);
        shard += 1;
        after_takeover(mark, before.unix_seconds, now, &writer.ids) + offset
    });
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
