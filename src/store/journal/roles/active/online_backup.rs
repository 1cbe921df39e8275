//! Encodes backups of a running store without making the writer miss its heartbeats.

use std::pin::pin;
use std::time::Duration;

use super::Active;
use crate::store::journal::driver::JournalDriver;
use crate::store::journal::entry::BackupOrigin;
use crate::store::journal::inbox::WriterRequest;
use crate::store::journal::offload::offload;
use crate::store::journal::writer::Stop;

/// The pause between heartbeats while a backup is encoded. It is short because it counts toward the failover timeout.
const BACKUP_HEARTBEAT_DELAY: Duration = Duration::from_millis(100);

impl<D: JournalDriver> Active<D> {
    /// Answers backup requests. Call this between two entries.
    pub(super) async fn send_backups(&mut self, backups: Vec<WriterRequest>) -> Result<(), Stop> {
        for request in backups {
            // Skip the backup if nobody is waiting for it, for example because the client disconnected.
            if let WriterRequest::Backup(reply) = request
                && !reply.is_closed()
                && let Some(backup) = self.encode_backup().await?
            {
                drop(reply.send(backup));
            }
        }
        Ok(())
    }

    /// Encodes a backup on another thread. Meanwhile, the writer writes only heartbeats, so that this server stays
    /// active (J3, J8), and all other requests wait. Returns `None` if the encoder panicked.
    ///
    /// Invariant: the backup contains exactly the records of the entries up to `newest`, all of which are committed.
    /// The snapshot is taken between two entries, and heartbeats change no record.
    async fn encode_backup(&mut self) -> Result<Option<Vec<u8>>, Stop> {
        let header = self.newest.clone();
        let origin = BackupOrigin {
            partition: self.writer.partition_name().to_owned(),
            assignment: self
                .writer
                .partition
                .as_ref()
                .map(|partition| partition.known().encode()),
        };
        let snapshot = self.live.snapshot();
        let encode = move || header.encode_backup(origin, &snapshot.encode());
        let mut encoding = pin!(offload(self.writer.options.has_thread, encode));

        loop {
            tokio::select! {
                biased;
                backup = &mut encoding => return Ok(backup),
                () = self.writer.clock.sleep(BACKUP_HEARTBEAT_DELAY) => {}
            }
            self.write_heartbeat().await?;
        }
    }
}
