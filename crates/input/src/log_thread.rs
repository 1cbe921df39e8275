//! Emits `tracing` events on behalf of a thread that renews leases and signals their loss. Not part of the stable
//! interface.
//!
//! A subscriber can block, for example on a full pipe, and a network outage that loses a lock often blocks the log
//! shipper too. The events are therefore emitted on a separate thread. The caller still waits briefly for each one, so
//! that a healthy log has the line before the application learns of the loss and exits.
//!
//! A process has only one such thread, so that a thousand clients that lose their connections do not start a thousand.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{process, thread};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span, dispatcher};

/// Bound: the records of one [`LogThread`] that the subscriber has not finished. Large enough that a healthy log misses
/// nothing if a busy client loses all its locks at once.
const QUEUED_MAX: usize = 65_536;
/// Bound: how long a thread waits for its records within any [`WAIT_WINDOW`], in real time.
const WAIT_MAX: Duration = Duration::from_millis(50);
const WAIT_WINDOW: Duration = Duration::from_secs(1);
/// Bound: how long [`LogThread::flush`] waits.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// `None` until the thread has started.
static QUEUE: Mutex<Option<Queue>> = Mutex::new(None);

thread_local! {
    /// The limit applies to the waiting thread instead of the log, because many clients can share that thread.
    static WAITS: RefCell<RecentWaits> = RefCell::default();
}

/// A handle to the process's log thread. It tracks its own records, so that closing one client does not wait for those
/// of another.
///
/// The thread starts with the first record and never exits. Nothing joins it, so a blocked subscriber cannot delay the
/// process's exit.
#[derive(Debug)]
pub struct LogThread {
    backlog: Arc<Backlog>,
}

struct Queue {
    records: Sender<Record>,
    /// The process that runs the thread. A forked child inherits the queue, but has to start its own thread.
    process_id: u32,
}

#[derive(Debug)]
struct Backlog {
    /// The records that were accepted and have not been emitted yet.
    queued: watch::Sender<usize>,
    /// The records that were dropped and have not been reported yet.
    dropped: AtomicU64,
    report_drops: fn(u64),
}

struct Record {
    event: Box<dyn FnOnce() + Send>,
    context: CallerContext,
    backlog: Arc<Backlog>,
    /// Dropped once the event has been emitted, which wakes the caller.
    done: SyncSender<()>,
}

/// The thread-local state that a subscriber would have seen on the caller's thread.
struct CallerContext {
    dispatch: Dispatch,
    span: Span,
    /// A subscriber may spawn a task to ship the event.
    runtime: Option<Handle>,
}

/// One thread's waits during the last [`WAIT_WINDOW`].
#[derive(Default)]
struct RecentWaits {
    /// The end and the length of each wait, oldest first.
    waits: VecDeque<(Instant, Duration)>,
    total: Duration,
}

impl LogThread {
    /// Creates a handle. `report_drops` logs the number of dropped records once the subscriber has caught up.
    #[must_use]
    pub fn new(report_drops: fn(u64)) -> Self {
        let backlog = Backlog {
            queued: watch::Sender::new(0),
            dropped: AtomicU64::new(0),
            report_drops,
        };
        Self {
            backlog: Arc::new(backlog),
        }
    }

    /// Runs `event`, which calls a `tracing` macro, on the log thread, and waits briefly until it has finished. Drops
    /// the event if the queue is full or the thread cannot start.
    ///
    /// Do not guard this call with `tracing::enabled!`. That is false in programs that get the events through the `log`
    /// crate.
    pub fn write(&self, event: impl FnOnce() + Send + 'static) {
        let (done, emitted) = sync_channel(0);
        let record = Record {
            event: Box::new(event),
            context: CallerContext::current(),
            backlog: Arc::clone(&self.backlog),
            done,
        };
        if self.enqueue(record) {
            // This fails only while the calling thread is exiting.
            let _ = WAITS.try_with(|waits| waits.borrow_mut().wait_for(&emitted));
        } else {
            self.backlog.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns true if every accepted record has been emitted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self.backlog.queued.borrow() == 0
    }

    /// Gives a slow subscriber a moment to emit the queued records, because the process may be about to exit.
    pub async fn flush(&self) {
        let mut queued = self.backlog.queued.subscribe();
        let _ = tokio::time::timeout(FLUSH_MAX, queued.wait_for(|count| *count == 0)).await;
    }

    /// Returns false if the record was not accepted.
    fn enqueue(&self, record: Record) -> bool {
        let queue = started_queue();
        let Some(queue) = queue.as_ref() else { return false };
        if *self.backlog.queued.borrow() >= QUEUED_MAX {
            return false;
        }
        self.backlog.queued.send_modify(|count| *count += 1);
        queue.records.send(record).is_ok()
    }
}

/// Starts the log thread now, so that it can later report that no other thread can start.
pub fn start_early() {
    drop(started_queue());
}

/// Returns the queue, after starting its thread if necessary. It is `None` if the thread cannot start.
fn started_queue() -> MutexGuard<'static, Option<Queue>> {
    let mut queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    let process_id = process::id();
    if queue.as_ref().is_none_or(|queue| queue.process_id != process_id) {
        let (records, receiver) = channel();
        let builder = thread::Builder::new().name("ticketlock-log".to_owned());
        let started = builder.spawn(move || receiver.into_iter().for_each(Record::emit));
        *queue = started.is_ok().then_some(Queue { records, process_id });
    }
    queue
}

impl Record {
    fn emit(self) {
        // Entering or closing a span also calls the subscriber, which may panic.
        let _ = catch_unwind(AssertUnwindSafe(|| self.backlog.emit(self.event, self.context)));
        self.backlog.queued.send_modify(|count| *count -= 1);
        drop(self.done);
    }
}

impl Backlog {
    fn emit(&self, event: impl FnOnce(), context: CallerContext) {
        context.run(|| {
            event();
            let is_last = *self.queued.borrow() == 1;
            if is_last {
                let dropped = self.dropped.swap(0, Ordering::Relaxed);
                if dropped > 0 {
                    (self.report_drops)(dropped);
                }
            }
        });
    }
}

impl CallerContext {
    fn current() -> Self {
        Self {
            dispatch: dispatcher::get_default(Dispatch::clone),
            span: Span::current(),
            runtime: Handle::try_current().ok(),
        }
    }

    fn run(self, event: impl FnOnce()) {
        // Never install `NoSubscriber`: once any dispatcher has been set, `tracing` stops forwarding events to the `log`
        // crate in the whole process.
        let _dispatch = if !self.dispatch.is::<NoSubscriber>() {
            Some(dispatcher::set_default(&self.dispatch))
        } else if dispatcher::get_default(Dispatch::is::<NoSubscriber>) {
            None
        } else {
            // The caller's thread has opted out of the global subscriber.
            return;
        };
        let _runtime = self.runtime.as_ref().map(Handle::enter);
        let _span = self.span.entered();
        // Catch a panic before the span is exited, because a second panic during unwinding would abort the process.
        let _ = catch_unwind(AssertUnwindSafe(event));
    }
}

impl RecentWaits {
    /// Waits until a record has been emitted, for at most what is left of [`WAIT_MAX`].
    fn wait_for(&mut self, emitted: &Receiver<()>) {
        let start = Instant::now();
        while let Some(&(end, length)) = self.waits.front()
            && end + WAIT_WINDOW <= start
        {
            self.waits.pop_front();
            self.total -= length;
        }
        if self.total >= WAIT_MAX {
            return;
        }

        let _ = emitted.recv_timeout(WAIT_MAX - self.total);
        let end = Instant::now();
        self.waits.push_back((end, end - start));
        self.total += end - start;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    /// Goal: a blocked subscriber does not block the caller. It later gets the queued records in order, and the number
    /// of dropped ones.
    #[test]
    fn a_blocked_log_keeps_the_oldest_records_and_counts_the_others() {
        static DROPPED: AtomicU64 = AtomicU64::new(0);
        let log = LogThread::new(|count| DROPPED.store(count, Ordering::SeqCst));
        let (unblock, blocked) = channel::<()>();
        let (output, lines) = channel();
        let first = output.clone();
        log.write(move || {
            first.send(0).expect("sent");
            let _ = blocked.recv();
        });
        assert_eq!(lines.recv_timeout(PATIENCE), Ok(0));

        // If each of these waited for `WAIT_MAX`, the loop would take almost an hour.
        let deadline = Instant::now() + PATIENCE;
        for number in 1..QUEUED_MAX + 3 {
            let output = output.clone();
            log.write(move || output.send(number).expect("sent"));
            assert!(Instant::now() < deadline);
        }

        drop(unblock);
        for number in 1..QUEUED_MAX {
            assert_eq!(lines.recv_timeout(PATIENCE), Ok(number));
        }
        log.write(move || output.send(0).expect("sent"));
        log.write(|| {});
        assert_eq!(lines.recv_timeout(PATIENCE), Ok(0));
        while DROPPED.load(Ordering::SeqCst) != 3 {
            assert!(Instant::now() < deadline + PATIENCE, "the drops were not reported");
            thread::yield_now();
        }
    }

    /// Goal: the thread survives a panicking subscriber, and installs no dispatcher in a program that has none.
    #[test]
    fn a_panic_loses_only_its_own_record() {
        let log = LogThread::new(|_| {});
        let (output, lines) = channel();
        log.write(|| std::panic::resume_unwind(Box::new("stderr is closed")));
        log.write(move || output.send(dispatcher::has_been_set()).expect("sent"));
        assert_eq!(lines.recv_timeout(PATIENCE), Ok(false));
    }
}
