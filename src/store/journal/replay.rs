//! Rebuilds the live records from the journal.
//!
//! The server is unavailable during a replay, so up to three threads share the work. The caller's thread reads the next
//! page of entries, a second one decodes the current page, and a third applies the decoded changes. Changes are applied
//! in journal order, even across shards, because the shards share the compaction order.

use std::sync::Arc;

use futures_util::future::join;

use super::decode::decode_page;
use super::driver::{DriverError, JournalDriver};
use super::entry::EntryHeader;
use super::live_records::LiveRecords;
use super::offload::offload;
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
    replay_journal(driver, newest, may_use_threads).await
}

/// Like [`load_records`]. If `may_use_threads` is true, other threads replay each large page, while this one reads the
/// next page and stays free to append entries.
pub(super) async fn replay_journal(
    driver: &impl JournalDriver,
    newest: &EntryHeader,
    may_use_threads: bool,
) -> Result<LiveRecords, DriverError> {
    let last = newest.id.number;
    let read_page = |from: u64| async move {
        if from > last {
            return Ok(Vec::new());
        }
        let mut page = driver.read(from).await?;
        if page.is_empty() {
            return Err(DriverError::Damaged(format!("entry {from} is missing")));
        }
        page.truncate(usize::try_from(last - from + 1).unwrap_or(usize::MAX));
        Ok(page)
    };

    let mut live = LiveRecords::new(newest);
    let mut next = newest.low;
    let mut page = read_page(next).await?;
    while !page.is_empty() {
        let first = next;
        next += page.len() as u64;
        let uses_threads = may_use_threads && page.iter().map(Vec::len).sum::<usize>() >= LARGE_PAGE_BYTES;
        let replay = offload(uses_threads, move || {
            if uses_threads {
                replay_with_decoder_thread(live, first, page)
            } else {
                replay_page(live, first, &page)
            }
        });

        // Order: report an error of the replay first. After a gap in this page, the next read starts at a wrong number.
        let (replayed, next_page) = join(replay, read_page(next)).await;
        live = replayed.ok_or_else(panicked)??;
        page = next_page?;
    }
    Ok(live)
}

/// Applies the entries in `page` to `live`. They must be numbered consecutively, starting at `first`.
fn replay_page(mut live: LiveRecords, first: u64, page: &[Vec<u8>]) -> Result<LiveRecords, DriverError> {
    decode_page(first, page, |part| live.load(part))?;
    Ok(live)
}

/// Like [`replay_page`], but decodes the entries on another thread if one can be started.
fn replay_with_decoder_thread(
    mut live: LiveRecords,
    first: u64,
    page: Vec<Vec<u8>>,
) -> Result<LiveRecords, DriverError> {
    let page = Arc::new(page);
    let decoder_page = Arc::clone(&page);
    let (sender, chunks) = mpsc::sync_channel(QUEUED_CHUNKS_MAX);
    // A send only fails if the applying thread has panicked, which `replay_journal` reports.
    let decode = move || {
        let mut chunk = Vec::with_capacity(CHUNK_PARTS);
        decode_page(first, &decoder_page, |part| {
            chunk.push(part);
            if chunk.len() == CHUNK_PARTS {
                let full = std::mem::replace(&mut chunk, Vec::with_capacity(CHUNK_PARTS));
                drop(sender.send(full));
            }
        })?;
        drop(sender.send(chunk));
        Ok(())
    };

    let Ok(decoder) = thread::Builder::new().name("journal-decode".to_owned()).spawn(decode) else {
        return replay_page(live, first, &page);
    };
    while let Ok(chunk) = chunks.recv() {
        for part in chunk {
            live.load(part);
        }
    }
    decoder.join().unwrap_or_else(|_| Err(panicked()))?;
    Ok(live)
}

fn panicked() -> DriverError {
    DriverError::Failed("internal error: panic while replaying the journal".to_owned())
}

#[cfg(test)]
mod tests;
