//! Fsyncs a file store's write-ahead log (WAL), either on the writer's thread or on a background thread.
//!
//! Invariant: only one fsync runs at a time, and once one has failed, all later ones fail too. Linux reports a write
//! error only once, so a later fsync would appear to have persisted the lost data.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use super::directory::{Directory, is_out_of_space};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering, thread};

/// The WAL's file name.
pub(super) const LOG: &str = "journal.db-wal";

/// The WAL file, and how much of it has been fsynced.
pub(super) struct Log {
    pub(super) file: File,
    directory: Arc<Directory>,
    /// The numbers of the newest entries that this process has written and fsynced, respectively.
    written: AtomicU64,
    synced: AtomicU64,
    /// The result of the latest fsync. The mutex is held for the duration of each fsync.
    result: Mutex<Result<(), String>>,
    /// Whether `result` is an error, for callers that must not block on a running fsync.
    has_failed: AtomicBool,
}

impl Log {
    pub(super) fn new(file: File, directory: Arc<Directory>) -> Self {
        Self {
            file,
            directory,
            written: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            result: Mutex::new(Ok(())),
            has_failed: AtomicBool::new(false),
        }
    }

    /// Order: call this only after the entry has been written to the WAL.
    pub(super) fn set_written(&self, number: u64) {
        self.written.store(number, Ordering::Release);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Returns true if the WAL has been deleted, and false if that is unknown. Neither sign is enough alone: some file
    /// systems always report zero links, and the path is also missing after the directory was renamed.
    ///
    /// Never open `journal.db` for such a check, because closing it would release SQLite's locks.
    pub(super) fn is_deleted(&self) -> bool {
        let is_unlinked = self.file.metadata().is_ok_and(|file| file.nlink() == 0);
        is_unlinked && matches!(self.directory.path().join(LOG).try_exists(), Ok(false))
    }

    /// Appends zeros until the file has at least `length` bytes. An fsync takes twice as long if it also has to persist
    /// newly allocated blocks, so it is faster to allocate them for many entries at once. SQLite ignores the zeros,
    /// because they are not a valid frame.
    ///
    /// Order: SQLite must not write to the WAL during this call.
    pub(super) fn extend_to(&self, length: u64) -> io::Result<()> {
        let end = self.file.metadata()?.len();
        let zeros = vec![0; length.saturating_sub(end) as usize];
        match self.file.write_all_at(&zeros, end) {
            // SQLite reports a full disk once it needs the space.
            Err(error) if is_out_of_space(&error) => Ok(()),
            written => written,
        }
    }

    /// Makes all data written before this call durable.
    pub(super) fn sync(&self) -> Result<(), String> {
        let mut result = self.result.lock();
        if result.is_ok() {
            *result = self.sync_and_set_progress();
            self.has_failed.store(result.is_err(), Ordering::Relaxed);
        }
        result.clone()
    }

    fn sync_and_set_progress(&self) -> Result<(), String> {
        // Order: read the number first, because the fsync may miss entries that are written while it runs.
        let number = self.written.load(Ordering::Acquire);
        if let Err(error) = self.file.sync_data() {
            return Err(format!("failed to fsync {LOG}: {error}"));
        }

        let earlier = self.synced.swap(number, Ordering::Relaxed);
        if number == earlier {
            return Ok(());
        }
        match self.directory.set_progress(number) {
            Err(error) if !is_out_of_space(&error) => Err(error.to_string()),
            // On a full disk, `progress` may keep its lower number, which is harmless.
            _ => Ok(()),
        }
    }
}

/// A background thread for the fsyncs that no request waits for.
pub(super) struct SyncThread {
    log: Arc<Log>,
    requests: SyncSender<()>,
    thread: thread::JoinHandle<()>,
    /// The newest entry written as of the previous heartbeat. It should be fsynced by the next heartbeat.
    due: AtomicU64,
}

impl SyncThread {
    pub(super) fn start(log: &Arc<Log>) -> io::Result<Self> {
        let (requests, received) = sync_channel(1);
        let own_log = Arc::clone(log);
        let thread = thread::Builder::new().name("log-sync".to_owned()).spawn(move || {
            for () in received {
                // The writer gets the same error from its next fsync.
                if own_log.sync().is_err() {
                    break;
                }
            }
        })?;

        Ok(Self {
            log: Arc::clone(log),
            requests,
            thread,
            due: AtomicU64::new(0),
        })
    }

    pub(super) fn request_sync(&self) {
        // If the channel is full, an fsync is already pending.
        let _ = self.requests.try_send(());
    }

    /// Requests an fsync if any entries need one. Returns false if the fsync requested at the previous heartbeat has
    /// not succeeded yet.
    pub(super) fn on_heartbeat(&self) -> bool {
        let written = self.log.written.load(Ordering::Relaxed);
        let synced = self.log.synced.load(Ordering::Relaxed);
        let due = self.due.swap(written, Ordering::Relaxed);
        if synced < due {
            return false;
        }

        if synced < written {
            self.request_sync();
        }
        true
    }

    /// Waits for pending fsyncs, and joins the thread.
    pub(super) fn stop(self) {
        drop(self.requests);
        // If the thread panicked, the panic message has already been printed.
        drop(self.thread.join());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_in(folder: &tempfile::TempDir, file: File) -> Log {
        let directory = Directory::lock(folder.path()).expect("an unused directory");
        Log::new(file, Arc::new(directory))
    }

    /// Goal: a heartbeat does not block on the disk, and the next heartbeat detects that the fsync is overdue.
    #[test]
    fn a_late_sync_is_noticed_at_the_next_heartbeat() {
        let folder = tempfile::tempdir().expect("a directory");
        let log = Arc::new(log_in(&folder, tempfile::tempfile().expect("a file")));
        let thread = SyncThread::start(&log).expect("a thread");

        let running_sync = log.result.lock();
        log.set_written(7);
        assert!(thread.on_heartbeat());
        assert!(!thread.on_heartbeat());
        assert_eq!(log.directory.progress().expect("readable"), 0);

        drop(running_sync);
        thread.stop();
        assert_eq!(log.directory.progress().expect("readable"), 7);
    }

    /// Goal: the writer sees an fsync error that the kernel reported only to the background thread.
    #[test]
    fn no_sync_succeeds_after_a_failed_one() {
        let folder = tempfile::tempdir().expect("a directory");
        let unsyncable = File::open("/dev/null").expect("a device");
        let log = Arc::new(log_in(&folder, unsyncable));
        let thread = SyncThread::start(&log).expect("a thread");
        log.set_written(7);
        thread.request_sync();
        thread.stop();
        assert!(log.has_failed());

        let mut log = Arc::into_inner(log).expect("the thread has ended");
        log.file = tempfile::tempfile().expect("a file");
        assert!(log.sync().is_err());
        assert_eq!(log.directory.progress().expect("readable"), 0);
    }
}
