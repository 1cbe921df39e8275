//! Goal: a replay yields the same records, or the same error, with and without threads, and at once or in steps.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use futures_util::FutureExt as _;
use ticketlock_core::cause::Cause;
use ticketlock_core::job::{PackedRun, Run, UnrunJob};
use ticketlock_core::record::{
    ActivePeriod, Change, ClaimRecord, DelayRecord, HoldRecord, HolderState, NumberedRecord, TicketRecord, TokenUnlock,
};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, Mode, Outcome, TicketEnd, TicketId, Token};

use super::*;
use crate::store::journal::encode::EncodedChanges;
use crate::store::journal::entry::{StoreIdentity, WriterState, check_entry};
use crate::sync::block_on;

const SEEDS: Range<u64> = 0..12;
const SHARDS: u32 = 4;

/// A journal in memory, and a driver that reads it.
#[derive(Clone)]
struct Journal {
    newest: EntryHeader,
    /// The entries from `newest.low` on.
    entries: Vec<Vec<u8>>,
    page_entries: usize,
    /// Reads fail if they start at or after this entry.
    unreadable_from: u64,
}

impl JournalDriver for Journal {
    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        Ok(self.newest.clone())
    }

    async fn append(&self, _id: EntryId, _entry: &[u8], _after: EntryId) -> Result<(), DriverError> {
        unreachable!("a replay only reads")
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        if from >= self.unreadable_from {
            return Err(DriverError::Unknown("the read failed".to_owned()));
        }
        let later = self.entries.iter().skip((from - self.newest.low) as usize);
        Ok(later.take(self.page_entries).cloned().collect())
    }

    async fn trim(&self, _low: u64, _because: EntryId) {
        unreachable!("a replay only reads")
    }
}

/// Returns a commit for one of few record numbers, so that the result depends on the order of the commits.
fn random_commit(rng: &mut Rng, shard: u32, mark: u64) -> EncodedChanges {
    let number = rng.u64(1..40);
    let ttl = Duration::from_secs(rng.u64(1..100));
    let mut spec = LockSpec::exclusive(format!("key-{number}"), "o".repeat(rng.usize(1..1_000)));
    spec.wait_timeout = rng.bool().then_some(ttl);
    let spec = Arc::new(spec);

    let change = match rng.u8(..6) {
        0 => Change::Mark(mark),
        1 => Change::DeleteTicket {
            ticket: TicketId(number),
            end: TicketEnd::default(),
            cause: None,
        },
        2 => Change::DeleteDelay(Token(number)),
        3 => Change::PutDelay(DelayRecord {
            token: Token(number),
            key: Arc::clone(&spec.key),
            owner: Arc::clone(&spec.owner),
            mode: Mode::Exclusive,
            permit_slot: None,
            duration: ttl,
            started_in: ActivePeriod::default(),
        }),
        _ => Change::PutTicket(Box::new(ticket(number, &spec, ttl, rng.bool()))),
    };

    let record = match rng.u8(..6) {
        0 => return EncodedChanges::new(shard, vec![change, Change::DeleteNumbered(number)]),
        1 => NumberedRecord::Freeze(number, Arc::default()),
        2 => {
            let unlock = TokenUnlock {
                token: Token(number),
                ..TokenUnlock::default()
            };
            NumberedRecord::Unlock(Arc::new(unlock))
        }
        3 => {
            let mut skip = UnrunJob::new(spec, Arc::default(), Arc::new(Cause::Paused));
            skip.number = number;
            NumberedRecord::Unrun(Arc::new(skip))
        }
        _ => {
            let mut run = Run::new(spec, Arc::default(), TicketEnd::default());
            run.number = number;
            NumberedRecord::Run(Arc::new(PackedRun::new(&run)))
        }
    };
    EncodedChanges::new(shard, vec![change, Change::PutNumbered(record)])
}

fn ticket(number: u64, spec: &Arc<LockSpec>, ttl: Duration, is_held: bool) -> TicketRecord {
    let claim = ClaimRecord {
        spec: Arc::clone(spec),
        attach_number: 0,
        ttl,
        holder_state: HolderState::Unstated,
    };
    let hold = HoldRecord {
        token: Token(number),
        unacked: false,
        longest_lease: Duration::ZERO,
        previous_outcome: Outcome::default(),
        permit_slot: None,
        ..HoldRecord::default()
    };
    TicketRecord {
        ticket: TicketId(number),
        order: number,
        spec: Arc::clone(spec),
        ttl,
        claims: [claim].into(),
        hold: is_held.then(|| Box::new(hold)),
        seen_in: ActivePeriod::default(),
        job: None,
        promotion: None,
    }
}

/// Writes a journal as the writer does, and returns it with the writer's records. Its entries range from heartbeats to
/// more changes than can be queued between the threads.
fn random_journal(rng: &mut Rng) -> (Journal, LiveRecords) {
    let mut header = EntryHeader::first(StoreIdentity {
        store_id: [0; 16],
        shards: ShardCount::new(SHARDS).expect("a valid shard count"),
        base: 0,
    });
    let mut live = LiveRecords::new(&header);
    let mut entries = Vec::new();

    for number in 0..rng.u64(20..60) {
        header.id.number = number;
        header.unix_seconds = 1_000 + number;
        header.active_time = Duration::from_secs(number);
        live.start_entry(number, header.unix_seconds, header.active_time);

        let mut changes = Vec::new();
        let commits = match rng.u8(..100) {
            0 => CHUNK_PARTS * QUEUED_CHUNKS_MAX,
            1..30 => 0,
            _ => rng.usize(1..100),
        };
        for _ in 0..commits {
            let shard = rng.u32(..SHARDS);
            live.add(shard, random_commit(rng, shard, number), &mut changes);
        }
        if rng.u8(..10) == 0 && live.jobs.update(&[(format!("job-{number}"), number)].into()) {
            live.jobs.write(number, &mut changes);
        }
        if number % 37 == 3 {
            live.keys.content = "k".repeat(number as usize % 3);
            live.keys.write(number, &mut changes);
        }
        live.compact(&mut changes);

        header.low = live.low();
        let state = WriterState {
            access_digest: None,
            pause_end: (rng.u8(..10) == 0).then_some(header.active_time),
            is_restore_pause: false,
        };
        let mut entry = Vec::new();
        header.encode_with("", state, &changes, &mut entry);
        live.finish_entry(entry.len());
        entries.push(entry);
    }

    let journal = Journal {
        entries: entries.split_off(header.low as usize),
        newest: header,
        page_entries: rng.usize(1..30),
        unreadable_from: u64::MAX,
    };
    (journal, live)
}

fn replay(journal: &Journal, may_use_threads: bool) -> Result<LiveRecords, DriverError> {
    let mut replay = Replay::new(may_use_threads);
    block_on(replay.catch_up(journal, &journal.newest))?;
    replay.take_records()
}

/// Replays the journal with and without threads, asserts that the results are equal, and returns one of them.
fn check(seed: u64, journal: &Journal) -> Result<LiveRecords, DriverError> {
    let [plain, threaded] = [false, true].map(|threads| replay(journal, threads));
    assert_eq!(threaded.as_ref().err(), plain.as_ref().err(), "seed {seed}");
    // The debug output includes the private state, such as the compaction order.
    let is_same = format!("{threaded:?}") == format!("{plain:?}");
    assert!(is_same, "seed {seed}: the records differ");
    threaded
}

/// Makes the entry at `index` unreadable or removes it.
fn damage(rng: &mut Rng, journal: &mut Journal, index: usize) {
    let entry = journal.entries.get_mut(index).expect("an entry");
    match rng.u8(..5) {
        0 => drop(journal.entries.remove(index)),
        1 => entry.truncate(rng.usize(..entry.len())),
        2 => *rng.choice(entry.iter_mut()).expect("a byte") ^= 1,
        // A truncated change, after valid ones.
        3 => edit_changes(entry, |changes| changes.extend([9, 1])),
        // A change without a known kind, as from a newer version.
        _ => edit_changes(entry, |changes| changes.push(0)),
    }
}

/// Edits the encoded changes of `entry`, and keeps its checksum valid.
fn edit_changes(entry: &mut Vec<u8>, edit: impl FnOnce(&mut Vec<u8>)) {
    let (header, changes) = check_entry(entry).expect("an intact entry");
    let mut changes = changes.to_vec();
    edit(&mut changes);
    header.encode(&changes, entry);
}

#[test]
fn an_intact_journal_yields_the_records_of_its_writer() {
    for seed in SEEDS {
        let (journal, written) = random_journal(&mut Rng::with_seed(seed));
        let loaded = check(seed, &journal).expect("an intact journal");

        assert_eq!(loaded.jobs.times, written.jobs.times, "seed {seed}");
        assert_eq!(loaded.keys.content, written.keys.content, "seed {seed}");
        for shard in 0..SHARDS {
            let records = |live: &LiveRecords| format!("{:?}", live.records(shard));
            assert!(records(&loaded) == records(&written), "seed {seed}, shard {shard}");
        }
    }
}

/// Goal: abandoning a call at any point, even while other threads apply a page, loses and repeats nothing.
#[test]
fn an_abandoned_replay_can_continue() {
    for seed in SEEDS {
        let (journal, _) = random_journal(&mut Rng::with_seed(seed));
        let may_use_threads = true;
        let mut replay = Replay::new(may_use_threads);
        let caught_up = loop {
            match replay.catch_up(&journal, &journal.newest).now_or_never() {
                Some(result) => break result,
                None => thread::yield_now(),
            }
        };

        assert_ne!(caught_up.expect("an intact journal"), CaughtUp::Reloaded, "seed {seed}");
        let live = replay.take_records().expect("it has caught up");
        assert_eq!(
            compare_with_cold_load(&live, &journal.newest, &journal.entries),
            Ok(()),
            "seed {seed}"
        );
    }
}

/// Goal: neither later damage nor a failed read-ahead hides the first damaged entry.
#[test]
fn the_first_error_in_journal_order_is_reported() {
    for seed in SEEDS {
        let mut rng = Rng::with_seed(seed);
        let (intact, _) = random_journal(&mut rng);
        for _ in 0..4 {
            let mut journal = intact.clone();
            let index = rng.usize(..journal.entries.len());
            let number = journal.newest.low + index as u64;
            if index + 1 < journal.entries.len() {
                let later = rng.usize(index + 1..journal.entries.len());
                damage(&mut rng, &mut journal, later);
            }
            damage(&mut rng, &mut journal, index);
            if rng.bool() {
                journal.unreadable_from = number + 1;
            }

            let error = check(seed, &journal).expect_err("a damaged journal").to_string();
            let names_entry = [format!("entry {number}:"), format!("entry {number} is missing")];
            assert!(
                names_entry.iter().any(|text| error.contains(text)),
                "seed {seed}: expected an error for entry {number}, but got: {error}"
            );
        }
    }
}

/// Goal: the results also agree if the checksum misses the damage, which may or may not leave the changes readable.
#[test]
fn arbitrary_changes_yield_the_same_result() {
    for seed in SEEDS {
        let mut rng = Rng::with_seed(seed);
        let (mut journal, _) = random_journal(&mut rng);
        for _ in 0..3 {
            let entry = rng.choice(journal.entries.iter_mut()).expect("an entry");
            edit_changes(entry, |changes| {
                if let Some(byte) = rng.choice(changes.iter_mut()) {
                    *byte = rng.u8(..);
                }
            });
            drop(check(seed, &journal));
        }
    }
}
