//! Goal: a journal with large entries can be read from etcd over a link on which 16 MiB take longer than a request may.

#![expect(clippy::expect_used, reason = "tests")]

use test_support::databases::{Database, DatabaseKind};
use test_support::slow_link::SlowLink;
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::etcd::EtcdDriver;
use ticketlock::internals::store::journal::{DriverError, JournalDriver as _, StoreIdentity, first_entry};
use ticketlock_core::sharding::ShardCount;

const MEGABYTE: usize = 1_000_000;

#[tokio::test]
async fn large_entries_arrive_from_etcd_at_50_megabits_per_second() {
    let database = Database::start(DatabaseKind::Etcd, None);
    let driver = |port| EtcdDriver::new(&format!("etcd://127.0.0.1:{port}")).expect("a valid URL");
    let writer = driver(database.port);
    let store = StoreIdentity::new(ShardCount::new(1).expect("a power of two"), &IdSource::system());
    let mut written = vec![first_entry(store, &vec![0; 19 * MEGABYTE])];
    assert_eq!(writer.create(written.first().expect("an entry")).await, Ok(true));

    // The heartbeats make the reader expect small entries.
    let mut header = writer.newest().await.expect("a journal");
    for bytes in [[0; 16], [MEGABYTE; 16], [MEGABYTE; 16]].concat() {
        let after = header.id;
        header.id.number += 1;
        let mut entry = Vec::new();
        header.encode(&vec![0; bytes], &mut entry);
        while let Err(error) = writer.append(header.id, &entry, after).await {
            assert!(matches!(error, DriverError::Unknown(_)), "{error}");
        }
        written.push(entry);
    }

    let reader = driver(SlowLink::start(database.port, 6_250_000).port);
    let mut read = Vec::new();
    let mut failures = Vec::new();
    while read.len() < written.len() {
        // A stall of the machine can fail a read, which a server retries too.
        match reader.read(read.len() as u64).await {
            Ok(page) => read.extend(page),
            Err(error) => failures.push(error),
        }
        assert!(failures.len() < 3, "{failures:?}");
    }
    assert!(read == written, "the entries differ");
}
