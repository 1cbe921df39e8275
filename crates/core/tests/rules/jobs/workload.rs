//! Goal: with the default limits and a restart every day, passes over 5,000 names run each name once, and the jobs
//! beside them are never rejected (R7).
//!
//! The other jobs are 300 with the minute as their ID, one that runs every 10 s, and two one-off keys a second. Shards
//! are independent, so each test simulates one: the shard with the most of those jobs, where the pass has the least
//! room. It does not use `ShardHarness`, whose checks after each step would take too long.
//!
//! By default, a test covers eight days with a tenth of the names, jobs and limits. With `TICKETLOCK_TEST_ALL_JOBS`, it
//! covers six weeks at full size, which takes minutes without `--release`.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use ticketlock_core::command::{Command, Reply, TryReply, Unlock};
use ticketlock_core::job::RunLimits;
use ticketlock_core::record::{Change, Records};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, Outcome, OutcomeStatus, Time};
use ticketlock_core::{Config, Recovery, Shard};

use super::once;
use crate::harness::request;
use crate::stored_records::StoredRecords;

const SHARDS: u32 = 32;
const DAY: u64 = 24 * 60 * 60;
/// A Monday at 00:00 UTC.
const START: u64 = 1_799_020_800;
const FIRST_NAMES: usize = 5_000;
const NEW_NAMES: usize = 50;
/// A pass requests one name per second from this time of day on, so it crosses midnight.
const PASS_START: u64 = DAY - 5 * 60;

/// A shard and what a store would keep for it.
struct StoredShard {
    shard: Shard,
    limits: RunLimits,
    records: StoredRecords,
    unix_seconds: u64,
    /// How often the record of a run was written again.
    rewrites: usize,
}

impl StoredShard {
    fn new(divisor: usize) -> Self {
        let mut limits = RunLimits::default().for_one_of(SHARDS as usize);
        limits.keys_max /= divisor;
        limits.ids_per_key_max /= divisor;
        limits.ids_max /= divisor;
        limits.protected_per_key_max /= divisor;
        limits.protected_max /= divisor;
        Self {
            shard: Shard::recover(Config::default(), Records::default(), Recovery::at(Time::default())),
            limits,
            records: StoredRecords::default(),
            unix_seconds: START,
            rewrites: 0,
        }
    }

    fn now(&self) -> Time {
        Time::default().after(Duration::from_secs(self.unix_seconds - START))
    }

    fn restart(&mut self) {
        self.shard.check_invariants();
        let config = Config {
            run_limits: self.limits,
            ..Config::default()
        };
        let recovery = Recovery {
            unix_time: Duration::from_secs(self.unix_seconds),
            ..Recovery::at(self.now())
        };
        self.shard = Shard::recover(config, self.records.load(), recovery);
    }

    fn apply(&mut self, command: Command) -> Reply {
        let mut step = crate::harness::step_at(self.unix_seconds);
        let now = self.now();
        let reply = self.shard.apply(command, now, &mut step);

        for change in step.take_changes(step.changes.len()) {
            if let Change::PutNumbered(record) = &change {
                self.rewrites += usize::from(self.records.numbered.contains_key(&record.number()));
            }
            self.records.apply(change);
        }
        self.shard.release_step(&mut step, || now, drop);
        reply
    }

    /// Requests a job and lets it succeed. Returns false if it was skipped, and panics if it is rejected.
    fn run(&mut self, key: &str, id: &str) -> bool {
        let mut lock = request(LockSpec::exclusive(key, "o"));
        lock.options.job = Some(Arc::new(once(id)));
        let granted = match self.apply(Command::TryLock(lock)) {
            Reply::TryLock(Ok(TryReply::Granted(granted))) => granted,
            Reply::TryLock(Ok(_)) => return false,
            other => panic!("job {id} of {key} was rejected: {other:?}"),
        };
        let unlock = Unlock {
            key: key.into(),
            owner: "o".into(),
            token: Some(granted.token),
            outcome: Outcome {
                status: OutcomeStatus::Success,
                note: String::new(),
            },
            ..Unlock::default()
        };
        self.apply(Command::Unlock(unlock));
        true
    }
}

/// The passes over a growing list of names.
struct Importer {
    has_run: Vec<bool>,
    new_names: usize,
    /// The names that the current pass has yet to request.
    pending: Vec<usize>,
    requests: usize,
    random: TestRng,
}

impl Importer {
    fn new(divisor: usize) -> Self {
        Self {
            has_run: vec![false; (FIRST_NAMES - NEW_NAMES) / divisor],
            new_names: NEW_NAMES / divisor,
            pending: Vec::new(),
            requests: 0,
            random: TestRng::deterministic_rng(RngAlgorithm::XorShift),
        }
    }

    fn start_pass(&mut self) {
        self.has_run.extend(vec![false; self.new_names]);
        self.pending.extend(0..self.has_run.len());
    }

    fn request_next(&mut self, shard: &mut StoredShard) {
        if self.pending.is_empty() {
            return;
        }
        let position = self.random.next_u32() as usize % self.pending.len();
        let name = self.pending.swap_remove(position);
        let has_run = shard.run("import", &format!("file-{name}.csv"));
        let day = (shard.unix_seconds - START) / DAY;
        assert_eq!(has_run, !self.has_run[name], "whether name {name} runs on day {day}");
        self.has_run[name] = true;
        self.requests += 1;
    }
}

fn minute_jobs_of(shard: u32) -> Vec<String> {
    let shards = ShardCount::new(SHARDS).unwrap();
    let keys = (0..300).map(|number| format!("jobs/minute-{number}"));
    keys.filter(|key| shards.shard_of(key) == shard).collect()
}

/// Simulates one shard with the job that runs every 10 s, its share of the other jobs, and the passes.
fn check(has_pass_on: fn(u64) -> bool) {
    let is_full_size = std::env::var_os("TICKETLOCK_TEST_ALL_JOBS").is_some();
    let (days, divisor) = if is_full_size { (43, 1) } else { (8, 10) };
    let minute_jobs = (0..SHARDS).map(minute_jobs_of).max_by_key(Vec::len).unwrap();
    let mut shard = StoredShard::new(divisor);
    let mut importer = Importer::new(divisor);
    let mut runs_max = 0;

    // Each tick lasts `divisor` seconds, which slows the other jobs down by that factor.
    for (tick, second) in (0..days * DAY + DAY / 8).step_by(divisor).enumerate() {
        shard.unix_seconds = START + second;
        if second % DAY == 0 {
            shard.restart();
            runs_max = runs_max.max(shard.shard.runs_below("").map(<[_]>::len).sum());
        }
        if second % DAY == PASS_START && has_pass_on(second / DAY) {
            importer.start_pass();
        }
        for _ in 0..divisor {
            importer.request_next(&mut shard);
        }
        if tick % 60 == 0 {
            for key in &minute_jobs {
                assert!(shard.run(key, &(second / 60).to_string()));
            }
        }
        if tick % 10 == 0 {
            assert!(shard.run("jobs/frequent", &second.to_string()));
        }
        if tick % (SHARDS as usize / 2) == 0 {
            assert!(shard.run(&format!("orders/{second}"), "paid"));
        }
    }

    let minute_jobs = minute_jobs.len();
    eprintln!("{minute_jobs} minute jobs, at most {runs_max} runs");
    assert!(importer.has_run.iter().all(|has_run| *has_run));
    assert_eq!(shard.rewrites, importer.requests - importer.has_run.len());
    let limits = shard.limits;
    assert!(runs_max <= limits.protected_max + limits.ids_max + limits.keys_max);
}

#[test]
fn daily_passes_run_each_name_once() {
    check(|_| true);
}

#[test]
fn weekday_passes_run_each_name_once() {
    check(|day| day % 7 < 5);
}

#[test]
fn weekly_passes_run_each_name_once() {
    check(|day| day % 7 == 0);
}
