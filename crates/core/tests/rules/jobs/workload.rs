//! Goal: with a restart every day, passes over a list of names run each name once, and no job beside them is rejected
//! (R7, R8).
//!
//! A test simulates a server with 32 shards. A busy one is first filled by 100 jobs with an ID per minute and 500 hourly
//! jobs. `ShardHarness` is not used, because its checks after each step would take too long.
//!
//! By default, the limit, the names and the rates are divided by 200. With `TICKETLOCK_TEST_ALL_JOBS`, they have their full
//! size, which needs `--release`.

use std::sync::Arc;

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use ticketlock_core::command::{Command, Reply, TryReply, Unlock};
use ticketlock_core::job::{Census, HistoryLimits};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, OutcomeStatus, Time};
use ticketlock_core::{Config, Recovery, Shard, Step};

use super::once;
use crate::harness::{request, step_at};
use crate::stored_records::StoredRecords;

const SHARDS: usize = 32;
const DAY: u64 = 24 * 60 * 60;
const START: u64 = 1_799_020_800;
/// The day by which the recurring jobs have filled the server.
const FULL: u64 = 7;

struct Server {
    limits: HistoryLimits,
    shards: Vec<Shard>,
    records: Vec<StoredRecords>,
    unix_seconds: u64,
}

impl Server {
    fn restart(&mut self) {
        let recover = |records: &StoredRecords| {
            let config = Config {
                history: self.limits,
                ..Config::default()
            };
            let recovery = Recovery {
                unix_time: std::time::Duration::from_secs(self.unix_seconds),
                ..Recovery::at(Time::default())
            };
            Shard::recover(config, records.load(), recovery)
        };
        self.shards = self.records.iter().map(recover).collect();
    }

    fn change<T>(&mut self, index: usize, change: impl FnOnce(&mut Shard, &mut Step) -> T) -> T {
        let mut step = step_at(self.unix_seconds);
        let result = change(&mut self.shards[index], &mut step);
        for change in step.take_changes(step.changes.len()) {
            self.records[index].apply(change);
        }
        self.shards[index].release_step(&mut step, Time::default, drop);
        result
    }

    /// Evicts what exceeds the limit, and returns the number of IDs.
    fn trim(&mut self) -> usize {
        let now = self.unix_seconds;
        let mut census = Census {
            limits: self.limits,
            shards: self
                .shards
                .iter_mut()
                .map(|shard| shard.jobs_mut().census(now))
                .collect(),
        };
        while let Some((index, eviction)) = census.next_eviction() {
            self.change(index, |shard, step| shard.trim_history(eviction, Time::default(), step));
            census.shards[index] = self.shards[index].jobs_mut().census(now);
        }
        for (shard, elsewhere) in self.shards.iter_mut().zip(census.elsewhere()) {
            shard.jobs_mut().set_ids_elsewhere(elsewhere);
        }
        census.ids().total
    }

    /// Requests a job and lets it succeed. Returns false if it was skipped, and panics if it is rejected.
    fn run(&mut self, key: &str, id: &str) -> bool {
        let index = ShardCount::new(SHARDS as u32).unwrap().shard_of(key) as usize;
        let mut apply = |command| self.change(index, |shard, step| shard.apply(command, Time::default(), step));
        let mut lock = request(LockSpec::exclusive(key, "o"));
        let mut unlock = Unlock {
            key: key.into(),
            owner: "o".into(),
            ..Unlock::default()
        };
        lock.options.job = Some(Arc::new(once(id)));
        match apply(Command::TryLock(lock)) {
            Reply::TryLock(Ok(TryReply::Granted(granted))) => unlock.token = Some(granted.token),
            Reply::TryLock(Ok(_)) => return false,
            other => panic!("job {id} of {key} was rejected: {other:?}"),
        }
        unlock.outcome.status = OutcomeStatus::Success;
        apply(Command::Unlock(unlock));
        true
    }
}

/// Passes over a growing list of names, in random order.
struct Importer {
    name: String,
    has_run: Vec<bool>,
    period_days: u64,
    has_key_per_name: bool,
    /// On three days, the pass requests only its first two names.
    stops_early: bool,
}

impl Importer {
    fn pass(&mut self, server: &mut Server, day: u64, random: &mut TestRng) {
        self.has_run.extend(vec![false; self.has_run.len().div_ceil(500)]);
        let mut pending = Vec::from_iter(0..self.has_run.len());
        if self.stops_early && (12..15).contains(&day) {
            pending.truncate(2);
        }
        while !pending.is_empty() {
            let name = pending.swap_remove(random.next_u32() as usize % pending.len());
            let has_run = match self.has_key_per_name {
                true => server.run(&format!("{}/{name}", self.name), "done"),
                false => server.run(&self.name, &format!("file-{name}.csv")),
            };
            assert_eq!(
                has_run, !self.has_run[name],
                "whether {} runs name {name} on day {day}",
                self.name
            );
            self.has_run[name] = true;
        }
    }
}

/// Simulates daily, weekly and monthly passes over 5,000 and 50,000 names. `clock_error` returns the days by which the
/// wall clock is wrong on a day.
fn check(is_busy: bool, has_key_per_name: bool, clock_error: fn(u64) -> i64) {
    let divisor = if std::env::var_os("TICKETLOCK_TEST_ALL_JOBS").is_some() {
        1
    } else {
        200
    };
    let mut limits = HistoryLimits::default().for_one_of(SHARDS);
    limits.ids_max /= divisor;
    if divisor > 1 {
        limits.keys_max = 1;
        limits.runs_per_key_max = 1;
    }
    let mut server = Server {
        limits,
        shards: Vec::new(),
        records: Vec::from_iter((0..SHARDS).map(|_| StoredRecords::default())),
        unix_seconds: START,
    };

    let mut importers = Vec::new();
    for (period_days, stops_early) in [(1, false), (1, true), (7, false), (31, false)] {
        for names in [5_000, 50_000] {
            importers.push(Importer {
                name: format!("import-{}", importers.len()),
                has_run: vec![false; names / divisor],
                period_days,
                has_key_per_name,
                stops_early,
            });
        }
    }

    let mut random = TestRng::deterministic_rng(RngAlgorithm::XorShift);
    let mut ids = 0;
    for day in 0..=FULL + 31 {
        let midnight = (START + day * DAY).saturating_add_signed(clock_error(day) * DAY as i64);
        server.unix_seconds = midnight;
        server.restart();
        for minute in 0..24 * 60 {
            server.unix_seconds = midnight + minute * 60;
            let id = (day * 24 * 60 + minute).to_string();
            if is_busy {
                for job in (0..100).filter(|job| (minute as usize + job).is_multiple_of(divisor)) {
                    assert!(server.run(&format!("jobs/minute-{job}"), &id));
                }
                for job in (0..500_usize.div_ceil(divisor)).filter(|_| minute % 60 == 0) {
                    assert!(server.run(&format!("jobs/hour-{job}"), &id));
                }
            }
            for importer in importers.iter_mut().filter(|_| minute == 120 && day >= FULL) {
                if (day - FULL).is_multiple_of(importer.period_days) {
                    importer.pass(&mut server, day, &mut random);
                }
            }
            if minute % 60 == 0 {
                ids = server.trim();
            }
        }
    }
    server.shards.iter().for_each(Shard::check_invariants);
    assert_eq!(ids == limits.ids_max, is_busy, "{ids} IDs");
}

fn jumping(day: u64) -> i64 {
    match day {
        9..11 | 25..28 => 2,
        17..20 => -2,
        _ => 0,
    }
}

#[test]
fn passes_on_an_empty_server_run_each_name_once() {
    check(false, false, |_| 0);
    check(false, true, jumping);
}

#[test]
fn passes_on_a_full_server_run_each_name_once() {
    check(true, false, |_| 0);
}

#[test]
fn passes_with_a_key_per_name_run_each_name_once() {
    check(true, true, |_| 0);
}

#[test]
fn passes_run_each_name_once_although_the_clock_jumps() {
    check(true, false, jumping);
    check(true, true, jumping);
}
