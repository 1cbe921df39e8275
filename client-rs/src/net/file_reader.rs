//! Rereads token and certificate files on a separate thread. A read can hang, for example on NFS during a network
//! outage, and the calling thread also renews leases and signals their loss.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use tokio::sync::watch;

use crate::log::Log;

/// Bound: how long the call that starts a read waits for it.
const READ_WAIT_MAX: Duration = Duration::from_millis(50);

/// Runs at most one read at a time, so that a hung file system occupies only one thread.
pub(super) struct FileReader {
    /// What the files contain, for the log.
    content: &'static str,
    is_reading: watch::Sender<bool>,
    /// The latest read was skipped for lack of a thread, and that has been logged.
    lacks_thread: AtomicBool,
    log: Log,
}

/// Lets the call that started a read wait for it. The channel closes when the read has finished.
pub(super) struct StartedRead(Receiver<()>);

/// Allows the next read when it is dropped, even if the thread panics or never starts.
struct ReadInProgress(watch::Sender<bool>);

impl FileReader {
    pub(super) fn new(content: &'static str, log: Log) -> Self {
        Self {
            content,
            is_reading: watch::Sender::new(false),
            lacks_thread: AtomicBool::new(false),
            log,
        }
    }

    /// Starts `read`, which stores its own result, so that a late result still takes effect. Returns `None` if the
    /// previous read is still running. If no thread can start, the read is skipped with a warning.
    pub(super) fn start(&self, read: impl FnOnce() + Send + 'static) -> Option<StartedRead> {
        if self.is_reading.send_replace(true) {
            return None;
        }
        let in_progress = ReadInProgress(self.is_reading.clone());
        let (done, finished) = sync_channel(0);

        // Do not use `spawn_blocking`, because a runtime's shutdown would wait for a hung read.
        let builder = thread::Builder::new().name("ticketlock-file".to_owned());
        let started = builder.spawn(move || {
            read();
            // Order: allow the next read before waking the caller, which may need one immediately.
            drop(in_progress);
            drop(done);
        });
        match started {
            Ok(_) => self.lacks_thread.store(false, Ordering::Relaxed),
            Err(error) => self.log_lack_of_thread(error),
        }
        Some(StartedRead(finished))
    }

    fn log_lack_of_thread(&self, error: io::Error) {
        if self.lacks_thread.swap(true, Ordering::Relaxed) {
            return;
        }
        let content = self.content;
        self.log.write(move || {
            tracing::warn!(
                %error,
                "failed to start a thread to reload the {content}; rotated credentials are ignored until one can \
                 start. Raise the process's thread or PID limit"
            );
        });
    }

    /// Waits until no read is running.
    pub(super) async fn idle(&self) {
        let _ = self.is_reading.subscribe().wait_for(|is_reading| !is_reading).await;
    }
}

impl StartedRead {
    /// Blocks until the read has finished, for at most [`READ_WAIT_MAX`]. Call it with no mutex held. An async timeout
    /// would expire immediately in a runtime whose clock is paused.
    pub(super) fn wait_briefly(self) {
        let _ = self.0.recv_timeout(READ_WAIT_MAX);
    }
}

impl Drop for ReadInProgress {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}
