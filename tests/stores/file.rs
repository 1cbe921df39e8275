//! Tests of the file store: committed records survive a restart, and a database with missing entries is refused.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stderr,
    reason = "tests"
)]

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, chown, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::file::{self, OpenError};
use ticketlock::internals::store::{Commit, CommitCallback, JournalStore, Store, StoreError};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, EndRecord, HoldRecord, HolderState, OutcomeRecord, Records, TicketRecord,
};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{EndReason, LockSpec, LostReason, Outcome, OutcomeStatus, RequestId, TicketId, Token};

const SHARDS: u32 = 4;
const DATABASE: &str = "journal.db";
const LOG: &str = "journal.db-wal";

async fn open(dir: &Path) -> Result<JournalStore, OpenError> {
    open_with(dir, SHARDS).await
}

async fn open_with(dir: &Path, shards: u32) -> Result<JournalStore, OpenError> {
    let shards = ShardCount::new(shards).expect("a power of two");
    file::open(dir, shards, None, Clock::new(), &IdSource::system()).await
}

async fn commit(store: &JournalStore, shard: u32, epoch: u64, changes: Vec<Change>) -> Result<(), StoreError> {
    let (callback, result) = CommitCallback::channel();
    store.commit(Commit::new(shard, epoch, changes), callback);
    result.await
}

async fn acquire(store: &JournalStore, shard: u32) -> (u64, Records) {
    let acquired = store.acquire(shard).await.expect("the shard exists");
    (acquired.epoch, acquired.records)
}

pub(crate) fn ticket(number: u64) -> TicketRecord {
    let spec = Arc::new(LockSpec {
        request_id: Some(RequestId([7; 16])),
        ..LockSpec::exclusive(format!("key/{number}"), "me")
    });
    let ttl = std::time::Duration::from_secs(30);
    TicketRecord {
        ticket: TicketId(number),
        order: number,
        spec: Arc::clone(&spec),
        ttl,
        claims: std::iter::once(ClaimRecord {
            spec,
            attach_number: 1,
            ttl,
            holder_state: HolderState::Unstated,
        })
        .collect(),
        hold: number.is_multiple_of(2).then(|| {
            Box::new(HoldRecord {
                token: Token(number),
                unacked: false,
                longest_lease: std::time::Duration::ZERO,
                previous_outcome: Outcome::default(),
                permit_slot: None,
                ..HoldRecord::default()
            })
        }),
        seen_in: ActivePeriod::default(),
        job: None,
        promotion: None,
    }
}

/// Stores fifty records in all shards, with several commits.
async fn fill(store: &JournalStore) {
    for shard in 0..SHARDS {
        let (epoch, records) = acquire(store, shard).await;
        let base = records.mark;
        for first in (0..12).step_by(4) {
            let mut changes = vec![Change::Mark(base + 100)];
            changes.extend((first..first + 4).map(|nth| Change::PutTicket(Box::new(ticket(base + nth)))));
            assert_eq!(commit(store, shard, epoch, changes).await, Ok(()));
        }
    }
    let (epoch, records) = acquire(store, 0).await;
    let number = records.mark;
    let end = EndRecord {
        number,
        key: "key".into(),
        owner: "me".into(),
        request_id: None,
        token: Some(Token(5)),
        end: EndReason::Lost(LostReason::Expired),
        cause: None,
    };
    let pending = OutcomeRecord {
        key: "key".into(),
        outcome: Outcome {
            status: OutcomeStatus::Failure,
            note: "half".to_owned(),
        },
        last_ticket: number,
    };
    let changes = vec![Change::PutEnd(end), Change::PutOutcome(pending)];
    assert_eq!(commit(store, 0, epoch, changes).await, Ok(()));
}

/// Returns the records of each shard as text, without those that each restart changes.
async fn all_records(store: &JournalStore) -> Vec<String> {
    let mut shards = Vec::new();
    for shard in 0..SHARDS {
        let (_, mut records) = acquire(store, shard).await;
        records.mark = 0;
        records.periods.clear();
        for ticket in &mut records.tickets {
            ticket.age = std::time::Duration::ZERO;
        }
        shards.push(format!("{records:?}"));
    }
    shards
}

/// Goal: records, the id of the store and the order of epochs and numbers survive a restart.
#[tokio::test]
async fn a_restart_keeps_all_records() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).await.expect("new");
    fill(&store).await;
    let (before, identity) = (all_records(&store).await, store.identity());
    let (epoch, records) = acquire(&store, 3).await;
    drop(store);
    let store = open(dir.path()).await.expect("it is intact");
    assert_eq!(store.identity(), identity);
    assert_eq!(all_records(&store).await, before);
    let (later, later_records) = acquire(&store, 3).await;
    assert!(later > epoch, "{later} after {epoch}");
    assert!(later_records.mark > records.mark);
}

/// Goal: only one server can use a directory. The error message contains the process id of this server. A different number of
/// shards is also refused.
#[tokio::test]
async fn a_directory_in_use_and_another_shard_count_are_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).await.expect("new");
    let refused = open(dir.path()).await.err().expect("in use").to_string();
    let process = format!("in use by process {}", std::process::id());
    assert!(refused.contains(&process), "{refused}");
    drop(store);
    let refused = open_with(dir.path(), 8).await.err().expect("another count").to_string();
    assert!(
        refused.contains("created with 4 shards, not 8") && refused.contains("--shards 4"),
        "{refused}"
    );
    open(dir.path()).await.expect("nothing was changed");
}

/// Goal: other users can neither read the files of a store nor replace them: not by links, and not as owner of the directory.
#[tokio::test]
async fn other_users_have_no_access() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("store");
    drop(open(&path).await.expect("created"));
    for entry in fs::read_dir(&path).expect("readable") {
        let entry = entry.expect("readable");
        let mode = entry.metadata().expect("readable").mode();
        assert_eq!(mode & 0o077, 0, "{:?}", entry.path());
    }
    let lock = path.join("lock");
    fs::rename(&lock, dir.path().join("elsewhere")).expect("moved");
    symlink(dir.path().join("elsewhere"), &lock).expect("linked");
    assert!(open(&path).await.is_err());
    fs::remove_file(&lock).expect("removed");
    // Only the root user can give a directory away. For others, it stays usable.
    let is_given_away = chown(&path, Some(1234), None).is_ok();
    let opened = open(&path).await.map_err(|error| error.to_string());
    assert_eq!(
        opened.is_err_and(|error| error.contains("is owned by UID 1234")),
        is_given_away
    );
}

/// Goal: if the database is missing or older than the last entry, it is refused, and the message explains what to do.
#[tokio::test]
async fn an_outdated_database_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let (data, old) = (dir.path().join(DATABASE), dir.path().join("old"));
    drop(open(dir.path()).await.expect("new"));
    fs::copy(&data, &old).expect("copied");
    let store = open(dir.path()).await.expect("intact");
    fill(&store).await;
    drop(store);
    fs::copy(&old, &data).expect("copied");
    let refused = open(dir.path()).await.err().expect("an outdated database").to_string();
    assert!(
        refused.contains("was written") && refused.contains("ticketlock restore"),
        "{refused}"
    );
    fs::remove_file(&data).expect("removed");
    let refused = open(dir.path()).await.err().expect("a missing database").to_string();
    assert!(refused.contains("journal.db is missing"), "{refused}");
}

/// Goal: the log has a limit, even if each server crashes before it has written that much.
#[tokio::test]
async fn crashes_do_not_let_the_log_grow() {
    let mut dir = tempfile::tempdir().expect("a directory");
    for _ in 0..12 {
        let store = open(dir.path()).await.expect("intact");
        let (epoch, records) = acquire(&store, 0).await;
        let large = Change::PutOutcome(OutcomeRecord {
            key: "key".into(),
            outcome: Outcome {
                status: OutcomeStatus::Failure,
                note: "x".repeat(1_000),
            },
            last_ticket: records.mark,
        });
        assert_eq!(commit(&store, 0, epoch, vec![large; 1_000]).await, Ok(()));

        let crashed = tempfile::tempdir().expect("a directory");
        for name in [LOG, DATABASE] {
            fs::copy(dir.path().join(name), crashed.path().join(name)).expect("copied");
        }
        drop(store);
        dir = crashed;
    }

    let log_bytes = fs::metadata(dir.path().join(LOG)).expect("a log").len();
    assert!(log_bytes < 8 * 1024 * 1024, "{log_bytes}");
}

/// Goal: a log whose last entry was never confirmed is written again, because the entry may only be in the cache after a failed sync.
/// `tests/python/test_disk.py` has the failed sync and the power loss.
#[tokio::test]
async fn a_log_with_an_unconfirmed_entry_is_written_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).await.expect("new");
    let earlier_progress = fs::read(dir.path().join("progress")).expect("readable");
    fill(&store).await;
    let copy = tempfile::tempdir().expect("a directory");
    for name in [DATABASE, LOG] {
        fs::copy(dir.path().join(name), copy.path().join(name)).expect("copied");
    }
    fs::write(copy.path().join("progress"), earlier_progress).expect("written");
    let mut log = fs::File::open(copy.path().join(LOG)).expect("readable");
    log.set_modified(SystemTime::UNIX_EPOCH).expect("changed");

    // This opens the store without adding an entry.
    file::inspect(copy.path()).await.expect("intact");

    let modified = log.metadata().and_then(|it| it.modified()).expect("readable");
    assert!(modified > SystemTime::UNIX_EPOCH, "the log was not written again");
    let mut content = Vec::new();
    log.read_to_end(&mut content).expect("readable");
    let original = fs::read(dir.path().join(LOG)).expect("readable");
    assert!(content == original, "the content of the log has changed");
}

/// Opens a damaged copy of a directory. Returns false if it is refused as damaged. Otherwise it must contain all records.
async fn check_damaged(dir: &Path, damage: &str, expected: &[String]) -> bool {
    match open(dir).await {
        Ok(store) => {
            assert_eq!(
                all_records(&store).await,
                expected,
                "{damage}: records are missing, and the damage was not detected"
            );
            true
        }
        Err(OpenError::Damaged { .. } | OpenError::Newer { .. }) => false,
        Err(other) => panic!("{damage}: {other}"),
    }
}

/// Goal: a damaged file is never treated like a file after a crash, which may lack an unconfirmed entry. Either all confirmed records
/// are there, or the file is refused.
///
/// The test changes bytes of the database and of its write-ahead log, and truncates both. It does this for a store that was closed, and
/// for that of a killed server.
#[tokio::test]
async fn damage_is_detected_or_harmless() {
    /// The distance between two changed bytes. A prime number, so that all parts of a page are covered.
    const STEP: usize = 331;
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path()).await.expect("new");
    fill(&store).await;
    let expected = all_records(&store).await;
    let read_files = || [DATABASE, LOG, "progress"].map(|name| fs::read(dir.path().join(name)).unwrap_or_default());
    let killed = read_files();
    drop(store);
    let closed = read_files();
    let (mut harmless, mut refused) = (0, 0);
    for (state, files) in [("killed", killed), ("closed", closed)] {
        for (index, name) in [DATABASE, LOG].into_iter().enumerate() {
            let length = files[index].len();
            // Most pages of a new database are unused, and only start with a page number. A sample of those suffices.
            let pages = Vec::from_iter(files[index].chunks(4096));
            let is_used = |at: usize| pages[at / 4096].iter().skip(4).any(|byte| *byte != 0);
            let positions = (0..length).step_by(STEP).filter(|at| is_used(*at) || at % 101 == 0);
            for (at, is_cut) in positions
                .flat_map(|at| [(at, false), (at, true)])
                .filter(|(at, is_cut)| !is_cut || at % 7 == 0)
            {
                let mut damaged = files.clone();
                if is_cut {
                    damaged[index].truncate(at);
                } else {
                    damaged[index][at] ^= 0xff;
                }
                let copy = tempfile::tempdir().expect("a directory");
                for (name, content) in [DATABASE, LOG, "progress"].iter().zip(damaged) {
                    fs::write(copy.path().join(name), content).expect("written");
                }
                let damage = format!("{state}: {name}, byte {at}, truncated: {is_cut}");
                if check_damaged(copy.path(), &damage, &expected).await {
                    harmless += 1;
                } else {
                    refused += 1;
                }
            }
        }
    }
    eprintln!("{harmless} harmless, {refused} refused");
    assert!(harmless > 0 && refused > 0);
}
