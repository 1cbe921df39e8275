//! Goal: random requests over many days behave like a reference model of R7.
//!
//! The model knows which IDs the shard must retain. It takes the answer for other IDs from the shard.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::job::Forget;

use super::protection::{DAY, harness_with, try_job};
use crate::control::Control;
use crate::proptest_config;

const KEYS: usize = 3;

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

    /// The limit has room for only half of the IDs here, and no key is idle for 35 days.
    #[test]
    fn protected_ids_never_run_again(operations in proptest::collection::vec(operation(KEYS, 12), 1..300)) {
        let mut harness = harness_with(|limits| limits.ids_max = 18);
        let mut model: [ModelKey; KEYS] = Default::default();
        for operation in operations {
            match operation {
                Operation::Request { key, id } => {
                    let of_key = &mut model[key];
                    let was_protected = of_key.is_protected(id);
                    let Ok(has_run) = try_job(&mut harness, &key.to_string(), id) else {
                        prop_assert!(!was_protected, "a protected ID was rejected");
                        if harness.shard.jobs().ids_of(&key.to_string()).next().is_some() {
                            of_key.note_use(harness.wall_clock);
                        }
                        continue;
                    };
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

    /// Many keys compete for far too little room, and can become idle.
    #[test]
    fn the_limits_bound_the_store(operations in proptest::collection::vec(operation(KEYS + 5, 8), 1..300)) {
        const IDS_MAX: usize = 20;
        let mut harness = harness_with(|limits| {
            limits.ids_max = IDS_MAX;
            limits.idle_seconds = 3 * 24 * 3600;
        });
        for operation in operations {
            match operation {
                Operation::Request { key, id } => drop(try_job(&mut harness, &key.to_string(), id)),
                Operation::Forget { key, id } => {
                    Control::Forget(key.to_string().into(), Forget::Once(id.to_string().into())).run(&mut harness);
                }
                Operation::Wait { hours } => harness.wall_clock += DAY / 24 * hours,
                Operation::Restart => harness.restart(),
            }
            harness.trim_history();

            // Besides the IDs, two keys with conditions keep the details of their latest run.
            let runs = harness.runs().len();
            prop_assert!(runs <= IDS_MAX + 2, "{runs} runs");
        }
    }
}
