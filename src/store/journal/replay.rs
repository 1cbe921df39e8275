//! Rebuilds the live records from the journal. A cold start and a warm standby both use [`Replay::catch_up`]: the first
//! calls it once, and the second after each poll.
//!
//! Invariant (J12): the copy of the records is the result of consecutive entries of one history. It is only served if it
//! ends at the entry that a takeover followed, and begins no later than that entry's `low`. Otherwise, the entries that
//! replace lost ones after a rollback could be applied on top of the lost ones, and a lock could get two holders.
//!
//! Up to three threads share the work. The caller's thread reads the next page of entries, a second one decodes the
//! current page, and a third applies the decoded changes. Changes are applied in journal order, even across shards,
//! because the shards share the compaction order.

use std::sync::Arc;

use futures_util::future::join;

use super::decode::decode_page;
use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId};
use super::live_records::LiveRecords;
use super::offload::offload;
use crate::store::types::BoxFuture;
use crate::sync::{mpsc, thread};

/// Pages of entries below this size are replayed on the caller's thread, because that is faster than starting others.
const LARGE_PAGE_BYTES: usize = 64 * 1024;
/// How many decoded parts are handed over at a time. Each chunk can cost a thread wakeup.
const CHUNK_PARTS: usize = 512;
/// How many decoded chunks can wait to be applied. A page can contain a whole restored backup, so decoding must not run
/// arbitrarily far ahead.
const QUEUED_CHUNKS_MAX: usize = 8;

/// Replays the journal up to `newest` on the caller's thread, and returns the resulting records.
pub(super) async fn load_records(
    driver: &impl JournalDriver,
    newest: &EntryHeader,
) -> Result<LiveRecords, DriverError> {
    let may_use_threads = false;
    let mut replay = Replay::new(may_use_threads);
    replay.catch_up(driver, newest).await?;
    replay.take_records()
}

/// A copy of a journal's records, which can follow the journal as it grows.
pub(super) struct Replay {
    /// If true, other threads replay each large page, so that the caller's thread stays free to poll and to append.
    may_use_threads: bool,
    state: CopyState,
}

#[derive(Default)]
enum CopyState {
    #[default]
    Empty,
    /// The records of the entries up to this one.
    Reached(Box<LiveRecords>, EntryId),
    /// A page is being applied. The result is `None` after a panic.
    Applying(BoxFuture<'static, Option<AppliedPage>>),
}

struct AppliedPage {
    live: Box<LiveRecords>,
    /// The page's last entry. After an error, `live` contains only part of the page.
    last: Result<EntryId, DriverError>,
}

/// How [`Replay::catch_up`] reached its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CaughtUp {
    /// It read only the entries that the copy lacked.
    Extended,
    /// It read the whole journal, because there was no copy, or the journal's `low` had passed it. In the second case,
    /// that is less than the copy lacked.
    Loaded,
    /// It read the whole journal, because the journal does not continue the copy.
    Reloaded,
}

impl Replay {
    pub(super) fn new(may_use_threads: bool) -> Self {
        Self {
            may_use_threads,
            state: CopyState::Empty,
        }
    }

    /// Makes the copy equal to the journal up to `target`, the header of one of its entries.
    ///
    /// The future can be dropped at any time. That abandons its reads, but keeps the progress for the next call. So does
    /// a failed read.
    pub(super) async fn catch_up(
        &mut self,
        driver: &impl JournalDriver,
        target: &EntryHeader,
    ) -> Result<CaughtUp, DriverError> {
        // If a page of an abandoned call has failed, the copy is empty now. The load below reports a lasting error.
        drop(self.finish_page().await);

        let mut outcome = CaughtUp::Loaded;
        if let CopyState::Reached(live, last) = &self.state
            && last.number + 1 >= target.low
        {
            // A rollback can lower `low`, and the records before the copy's first entry are then needed again.
            let has_oldest_entry = live.low() <= target.low;
            if has_oldest_entry {
                match self.extend(driver, target).await {
                    Err(DriverError::Damaged(cause)) => tracing::debug!(cause, "reloading the journal"),
                    result => return result.map(|()| CaughtUp::Extended),
                }
            }
            outcome = CaughtUp::Reloaded;
        }

        self.discard();
        self.extend(driver, target).await?;
        Ok(outcome)
    }

    /// Returns the records, and empties the copy. Call this directly after a successful [`catch_up`](Self::catch_up).
    pub(super) fn take_records(&mut self) -> Result<LiveRecords, DriverError> {
        match std::mem::take(&mut self.state) {
            CopyState::Reached(live, _) => Ok(*live),
            _ => Err(DriverError::Failed(
                "internal error: the journal has not been replayed".to_owned(),
            )),
        }
    }

    /// Returns the copy and its last entry, or `None` if it is empty.
    pub(super) async fn copy(&mut self) -> Option<(&LiveRecords, EntryId)> {
        // A page that has failed leaves the copy empty.
        drop(self.finish_page().await);
        match &self.state {
            CopyState::Reached(live, last) => Some((live, *last)),
            _ => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self.state, CopyState::Empty)
    }

    /// Applies the entries up to `target`. An empty copy starts at its `low`. Returns `Damaged` if they cannot be
    /// appended to the copy.
    async fn extend(&mut self, driver: &impl JournalDriver, target: &EntryHeader) -> Result<(), DriverError> {
        let end = target.id.number;
        let mut next = match &self.state {
            CopyState::Reached(_, last) => last.number + 1,
            _ => target.low,
        };
        let mut page = read_page(driver, next, end).await?;
        while let Some(first_entry) = page.first() {
            if let CopyState::Reached(_, last) = self.state
                && !is_known_continuation(last, first_entry)
            {
                page = read_continuation(driver, last, end).await?;
            }
            let first = next;
            next += page.len() as u64;
            self.start_page(target, first, page);

            // Order: report an error of the replay first. After a gap in this page, the next read starts at a wrong
            // number.
            let (applied, next_page) = join(self.finish_page(), read_page(driver, next, end)).await;
            applied?;
            page = next_page?;
        }

        match &mut self.state {
            CopyState::Reached(live, last) if *last == target.id => {
                live.forget_entries_below(target.low);
                Ok(())
            }
            _ => Err(replaced(end)),
        }
    }

    /// Starts to apply `page`, whose entries must be numbered consecutively from `first`.
    fn start_page(&mut self, target: &EntryHeader, first: u64, page: Vec<Vec<u8>>) {
        let mut live = match std::mem::take(&mut self.state) {
            CopyState::Reached(live, _) => live,
            _ => Box::new(LiveRecords::new(target)),
        };
        let uses_threads = self.may_use_threads && page.iter().map(Vec::len).sum::<usize>() >= LARGE_PAGE_BYTES;
        let applied = offload(uses_threads, move || {
            let last = if uses_threads {
                replay_with_decoder_thread(&mut live, first, page)
            } else {
                replay_page(&mut live, first, &page)
            };
            AppliedPage { live, last }
        });
        self.state = CopyState::Applying(Box::pin(applied));
    }

    /// Waits for the page that is being applied, if any. If that fails, the copy is emptied.
    async fn finish_page(&mut self) -> Result<(), DriverError> {
        let CopyState::Applying(applying) = &mut self.state else {
            return Ok(());
        };
        let applied = applying.await;
        self.state = CopyState::Empty;

        let AppliedPage { live, last } = applied.ok_or_else(panicked)?;
        match last {
            Ok(last) => {
                self.state = CopyState::Reached(live, last);
                Ok(())
            }
            Err(error) => {
                live.discard(self.may_use_threads);
                Err(error)
            }
        }
    }

    /// Empties the copy without waiting for its memory to be freed.
    pub(super) fn discard(&mut self) {
        if let CopyState::Reached(live, _) = std::mem::take(&mut self.state) {
            live.discard(self.may_use_threads);
        }
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.discard();
    }
}

/// Returns some of the entries numbered `from..=end`, starting at the first. Only an empty range has an empty page.
async fn read_page(driver: &impl JournalDriver, from: u64, end: u64) -> Result<Vec<Vec<u8>>, DriverError> {
    if from > end {
        return Ok(Vec::new());
    }
    let mut page = driver.read(from).await?;
    if page.is_empty() {
        return Err(DriverError::Damaged(format!("entry {from} is missing")));
    }
    page.truncate(usize::try_from(end - from + 1).unwrap_or(usize::MAX));
    Ok(page)
}

/// Returns true if `next_entry`, which a later read has returned, must belong to the same history as the entry `last`.
///
/// A writer's ID is new at each takeover, and it only appends after its own previous entry, so equal IDs prove this.
/// Another writer may have followed a different entry with the same number.
fn is_known_continuation(last: EntryId, next_entry: &[u8]) -> bool {
    // The replay reports an unreadable header.
    let Ok((next, _)) = EntryHeader::decode(next_entry) else {
        return true;
    };
    // All histories of a store have the same entry 0, which can be as large as a backup.
    next.id.writer == last.writer || last.number == 0
}

/// Returns some of the entries after `last` and up to `end`, from a snapshot that also contains `last`.
///
/// Invariant: no proof spans two reads, because they can reach primaries with different histories.
async fn read_continuation(driver: &impl JournalDriver, last: EntryId, end: u64) -> Result<Vec<Vec<u8>>, DriverError> {
    let mut page = driver.read_after(last).await?;
    if page.is_empty() {
        return Err(replaced(last.number));
    }
    page.truncate(usize::try_from(end - last.number).unwrap_or(usize::MAX));
    Ok(page)
}

fn replaced(number: u64) -> DriverError {
    DriverError::Damaged(format!(
        "journal entry {number} was replaced or deleted while the journal was being read"
    ))
}

/// Compares `live`, the records up to `newest`, with a plain replay of `entries`, which must be those from `newest.low`
/// to `newest`. Describes the first difference.
pub(super) fn compare_with_cold_load(
    live: &LiveRecords,
    newest: &EntryHeader,
    entries: &[Vec<u8>],
) -> Result<(), String> {
    let mut cold = LiveRecords::new(newest);
    replay_page(&mut cold, newest.low, entries).map_err(|error| error.to_string())?;
    live.compare_with(&cold)
}

/// Applies the entries in `page` to `live`, and returns the ID of the last one. They must be numbered consecutively,
/// starting at `first`.
fn replay_page(live: &mut LiveRecords, first: u64, page: &[Vec<u8>]) -> Result<EntryId, DriverError> {
    decode_page(first, page, |part| live.load(part))
}

/// Like [`replay_page`], but decodes the entries on another thread if one can be started.
fn replay_with_decoder_thread(live: &mut LiveRecords, first: u64, page: Vec<Vec<u8>>) -> Result<EntryId, DriverError> {
    let page = Arc::new(page);
    let decoder_page = Arc::clone(&page);
    let (sender, chunks) = mpsc::sync_channel(QUEUED_CHUNKS_MAX);
    // A send only fails if the applying thread has panicked, which `finish_page` reports.
    let decode = move || {
        let mut chunk = Vec::with_capacity(CHUNK_PARTS);
        let last = decode_page(first, &decoder_page, |part| {
            chunk.push(part);
            if chunk.len() == CHUNK_PARTS {
                let full = std::mem::replace(&mut chunk, Vec::with_capacity(CHUNK_PARTS));
                drop(sender.send(full));
            }
        })?;
        drop(sender.send(chunk));
        Ok(last)
    };

    let Ok(decoder) = thread::Builder::new().name("journal-decode".to_owned()).spawn(decode) else {
        return replay_page(live, first, &page);
    };
    while let Ok(chunk) = chunks.recv() {
        for part in chunk {
            live.load(part);
        }
    }
    decoder.join().unwrap_or_else(|_| Err(panicked()))
}

fn panicked() -> DriverError {
    DriverError::Failed("internal error: panic while replaying the journal".to_owned())
}

#[cfg(test)]
mod tests;
