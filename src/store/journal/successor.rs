//! Watches the journal after a shutdown, so that `ticketlock drain` can report whether another server took over.

use std::time::Duration;

use super::driver::JournalDriver;
use super::entry::{EntryHeader, EntryId};
use crate::store::failover::Successor;
use crate::sync::watch;
use crate::system::clock::Clock;

/// The interval between two reads. It delays the exit of the drained server.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes the successor of the server that wrote `last`, until `successor` has no receiver.
pub(super) async fn watch_successor(
    driver: &impl JournalDriver,
    clock: Clock,
    last: &EntryHeader,
    successor: &watch::Sender<Successor>,
) {
    let poll = async {
        loop {
            let mut found = Successor::Unknown;
            let read = async {
                if let Ok(newest) = driver.newest().await
                    && newest.store == last.store
                {
                    found = successor_of(last.id, &newest);
                }
            };
            clock.run_until(clock.now().after(driver.newest_timeout()), read).await;
            successor.send_replace(found);
            clock.sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = successor.closed() => {}
        () = poll => {}
    }
}

/// Returns what the entry `newest` shows about the server that follows the writer of `last`.
fn successor_of(last: EntryId, newest: &EntryHeader) -> Successor {
    // Compare the writers, because all servers may advertise one load balancer. After a rollback or from a stale read,
    // the newest entry can be that of a previous writer.
    let is_later_writer = newest.id.writer != last.writer && newest.id.number > last.number;
    if !is_later_writer || newest.is_shutdown {
        return Successor::Missing;
    }

    // The active time stands still from a takeover until the shards are loaded, which can still fail.
    let is_serving = newest
        .periods
        .last()
        .is_some_and(|period| newest.active_time > period.0);
    if is_serving {
        Successor::Active(newest.address.clone())
    } else {
        Successor::Loading(newest.address.clone())
    }
}

#[cfg(test)]
mod tests {
    use ticketlock_core::record::ActivePeriod;
    use ticketlock_core::sharding::ShardCount;

    use super::*;
    use crate::store::journal::StoreIdentity;

    const LAST: EntryId = EntryId {
        number: 10,
        writer: [1; 16],
    };

    /// Returns an entry of a server that has been serving for `serving_ms`.
    fn entry(number: u64, writer: u8, serving_ms: u64) -> EntryHeader {
        let store = StoreIdentity {
            store_id: [0; 16],
            shards: ShardCount::new(1).expect("a power of two"),
            base: 0,
        };
        let start = Duration::from_secs(60);
        EntryHeader {
            id: EntryId {
                number,
                writer: [writer; 16],
            },
            address: "b".to_owned(),
            is_shutdown: false,
            active_time: start + Duration::from_millis(serving_ms),
            periods: vec![ActivePeriod(start)],
            ..EntryHeader::first(store)
        }
    }

    #[test]
    fn only_a_later_writer_that_serves_has_taken_over() {
        let check = |newest: EntryHeader, expected| assert_eq!(successor_of(LAST, &newest), expected);
        check(entry(13, 2, 400), Successor::Active("b".to_owned()));
        check(entry(11, 2, 0), Successor::Loading("b".to_owned()));
        // The server's own entry, and one from before a rollback.
        check(entry(11, 1, 400), Successor::Missing);
        check(entry(9, 2, 400), Successor::Missing);

        let stopped = EntryHeader {
            is_shutdown: true,
            ..entry(13, 2, 400)
        };
        check(stopped, Successor::Missing);
    }
}
