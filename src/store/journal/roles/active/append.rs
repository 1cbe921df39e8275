//! Appends the active server's entries, and decides when a failed append ends its role (J2, J3).

use std::time::Duration;

use ticketlock_core::types::Time;

use super::{Active, SPACE_CHECK_INTERVAL};
use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::{EntryHeader, EntryId, WriterState};
use crate::store::journal::writer::{FAILOVER_TIMEOUT, Stop};
use crate::sync::Ordering;

/// The delay before retrying an append whose outcome is unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl<D: JournalDriver> Active<D> {
    /// Appends the current entry, followed by an empty entry if the append had to be retried (J2).
    ///
    /// A retry can succeed merely because the first attempt wrote the entry, which does not prove that it is durable:
    /// the database may have restarted before replicating it. Committing the follow-up entry provides that proof.
    pub(super) async fn append_and_confirm(&mut self, header: EntryHeader) -> Result<(), Stop> {
        let mut was_retried = self.append(header.id).await?;
        self.newest = header;
        while was_retried {
            let mut next = self.newest.clone();
            next.id.number += 1;
            let partition = self.writer.partition_name();
            let state = WriterState::default();
            next.encode_with(partition, state, &[], &mut self.entry);
            self.live
                .start_entry(next.id.number, next.unix_seconds, next.active_time);
            self.live.finish_entry(self.entry.len());
            was_retried = self.append(next.id).await?;
            self.newest = next;
        }
        self.last_committed = self.newest.id;
        self.live.note_grants_committed();
        self.pause.on_entry_committed();
        Ok(())
    }

    /// Appends the current entry, retrying while the outcome is unknown. Returns true if such a retry was needed.
    async fn append(&mut self, id: EntryId) -> Result<bool, Stop> {
        let deadline = if self.writer.driver.is_shared() {
            self.appended_at.after(FAILOVER_TIMEOUT)
        } else {
            Time::NEVER
        };

        let mut was_retried = false;
        loop {
            let mut appended = Err(DriverError::Unknown(
                "the database did not acknowledge a commit in time: its storage is too slow, it is unreachable, or \
                 this server stalled"
                    .to_owned(),
            ));
            let append = async {
                appended = if self.needs_sync {
                    self.writer.driver.append(id, &self.entry, self.newest.id).await
                } else {
                    self.writer
                        .driver
                        .append_unsynced(id, &self.entry, self.newest.id)
                        .await
                };
            };
            self.writer.clock.run_until(deadline, append).await;

            let is_full = appended == Err(DriverError::Full) || !self.writer.driver.has_reserve();
            if is_full {
                self.writer.set_full(true);
            }

            match appended {
                Ok(()) => break,
                Err(DriverError::Full) if self.writer.clock.now().after(SPACE_CHECK_INTERVAL) < deadline => {
                    self.writer.clock.sleep(SPACE_CHECK_INTERVAL).await;
                }
                Err(DriverError::Full) => {
                    // Wait out the deadline, because the driver may be freeing space that the next takeover attempt can
                    // use.
                    self.writer.clock.sleep_until(deadline).await;
                    self.writer.report_full_database();
                    return Err(Stop::Inactive {
                        reason: self.writer.driver.full_reason().to_owned(),
                        had_database_failure: true,
                    });
                }
                Err(DriverError::Unknown(_)) if self.writer.clock.now() < deadline => {
                    was_retried = true;
                    self.writer
                        .status
                        .active
                        .repeated_writes
                        .fetch_add(1, Ordering::Relaxed);
                    self.writer.clock.sleep(RETRY_INTERVAL).await;
                }
                // This can be a takeover or a rollback. Only reading the journal can tell them apart.
                Err(DriverError::Taken) if self.writer.driver.is_shared() => {
                    return Err(Stop::Inactive {
                        reason: "another server took over, or the database lost this server's latest commits"
                            .to_owned(),
                        had_database_failure: false,
                    });
                }
                Err(error) if self.writer.driver.is_shared() => {
                    return Err(Stop::Inactive {
                        reason: error.to_string(),
                        had_database_failure: true,
                    });
                }
                Err(error) => return Err(Stop::Failed(error.to_string())),
            }
        }

        self.appended_at = self.writer.clock.now();
        self.is_synced = self.needs_sync;
        Ok(was_retried)
    }
}
