//! Goal: random requests over many days behave like a reference model of R7, and the memory stays bounded.
//!
//! The model knows which IDs the shard must retain, and when it must reject a new one. It does not predict the
//! evictions that R1 allows, so it takes the answer for an unprotected ID from the shard.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::job::Forget;

use super::protection::{DAY, harness_with, try_job};
use crate::control::Control;
use crate::proptest_config;

const KEYS: usize = 3;
const PINNED_MAX: usize = 4;

#[derive(Clone, Debug)]
enum Operation {
    Request { key: usize, id: usize },
    Forget { key: usize, id: usize },
    Wait { hours: u32 },
    Restart,
}

fn operation(keys: usize, ids: usize) -> impl Strategy<Value = Operation> {
    prop_oneof![
        30 => (0..keys, 0..ids).prop_map(|(key, id)| Operation::Request { key, id }),
        1 => (0..keys, 0..ids).prop_map(|(key, id)| Operation::Forget { key, id }),
        3 => (1..50_u32).prop_map(|hours| Operation::Wait { hours }),
        1 => Just(Operation::Restart),
    ]
}

/// One key. Its days of use are numbered from 1.
#[derive(Default)]
struct ModelKey {
    day: usize,
    day_start: Duration,
    /// The day on which each successful ID was last requested.
    requested: BTreeMap<usize, usize>,
}

impl ModelKey {
    fn note_use(&mut self, now: Duration) {
        if now >= self.day_start + DAY {
            self.day += 1;
            self.day_start = now;
        }
    }

    fn is_protected(&self, id: usize) -> bool {
        self.requested.get(&id).is_some_and(|day| day + 2 >= self.day)
    }
}

proptest! {
    #![proptest_config(proptest_config(2_000))]

    /// The ceilings have room for all IDs here, and no key is idle for 35 days.
    #[test]
    fn protected_ids_never_run_again(operations in proptest::collection::vec(operation(KEYS, 12), 1..300)) {
        let mut harness = harness_with(|limits| limits.ids_max = 0);
        let mut model: [ModelKey; KEYS] = Default::default();
        for operation in operations {
            match operation {
                Operation::Request { key, id } => {
                    let of_key = &mut model[key];
                    let was_protected = of_key.is_protected(id);
                    let has_run = try_job(&mut harness, &key.to_string(), id).unwrap();
                    prop_assert!(!(has_run && was_protected), "a protected ID ran again");
                    prop_assert!(has_run || of_key.requested.contains_key(&id), "a new ID was skipped");
                    of_key.note_use(harness.wall_clock);
                    of_key.requested.insert(id, of_key.day);
                }
                Operation::Forget { key, id } => {
                    Control::Forget(key.to_string().into(), Forget::Once(id.to_string().into())).run(&mut harness);
                    model[key].requested.remove(&id);
                }
                Operation::Wait { hours } => {
                    let later = harness.wall_clock + DAY / 24 * hours;
                    if model.iter().all(|key| key.day == 0 || later < key.day_start + 35 * DAY) {
                        harness.wall_clock = later;
                    }
                }
                Operation::Restart => harness.restart(),
            }
        }
    }

    /// The ceilings are far too low here. A pinned ID must outlast all pressure, and only such IDs cause a rejection.
    #[test]
    fn ceilings_bound_the_memory(operations in proptest::collection::vec(operation(KEYS + 2, 8), 1..300)) {
        let mut harness = harness_with(|limits| {
            limits.ids_max = 2;
            limits.protected_per_key_max = PINNED_MAX;
            limits.protected_max = 2 * PINNED_MAX;
        });
        for operation in operations {
            let before = harness.runs();
            match operation {
                Operation::Request { key, id } => {
                    if try_job(&mut harness, &key.to_string(), id).is_err() {
                        let runs = harness.shard.runs_of(&key.to_string());
                        prop_assert!(runs.iter().any(|run| run.is_pinned), "a key without pinned IDs was rejected");
                    }
                }
                Operation::Forget { key, id } => {
                    Control::Forget(key.to_string().into(), Forget::Once(id.to_string().into())).run(&mut harness);
                }
                Operation::Wait { hours } => harness.wall_clock += DAY / 24 * hours,
                Operation::Restart => harness.restart(),
            }

            let after = harness.runs();
            let now = harness.unix_time().as_secs();
            for run in before.iter().filter(|run| run.has_id() && run.is_pinned && run.is_recent_at(now)) {
                prop_assert!(after.iter().any(|other| other.token == run.token), "a pinned ID was evicted");
            }
            // Each key can retain its latest run and its latest ID, besides the two budgets for IDs.
            prop_assert!(after.len() <= 2 * PINNED_MAX + 2 + 2 * (KEYS + 2), "{} runs", after.len());
        }
    }
}
