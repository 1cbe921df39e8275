//! Goal: a survey that calls itself exact has the longest holds and waits, however few keys it may read.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use ticketlock_core::Config;

use crate::harness::ShardHarness;
use crate::manual::{lock, take_by_hand};
use crate::proptest_config;

const LIMIT: usize = 3;

fn longest(times: impl Iterator<Item = Duration>) -> Vec<Duration> {
    BTreeSet::from_iter(times).into_iter().rev().take(LIMIT).collect()
}

proptest! {
    #![proptest_config(proptest_config(200))]

    #[test]
    fn exact_lists_match_all_keys(keys in vec("[ab][a-z]", 0..60), prefix in "[abc]?", keys_max in LIMIT..12) {
        let mut harness = ShardHarness::new(Config::default());
        take_by_hand(&mut harness, "aa", "ops", Duration::from_secs(3600));
        for (number, key) in keys.iter().enumerate() {
            harness.advance(Duration::from_millis(1), |_, _, _| {});
            lock(&mut harness, key, &number.to_string());
        }

        let (shard, now) = (&harness.shard, harness.now);
        let names = BTreeSet::from_iter(keys.iter().map(String::as_str).chain(["aa"]).filter(|key| key.starts_with(&prefix)));
        let views: Vec<_> = names.iter().map(|key| shard.get(key, 1, None, now)).collect();
        let survey = shard.survey(&prefix, LIMIT, keys_max, now);

        prop_assert_eq!(survey.manual.len(), usize::from(names.contains("aa")));
        prop_assert!(survey.holds.iter().chain(&survey.waits).all(|(_, key)| names.contains(&**key)));
        prop_assert!(names.len() > keys_max || prefix.is_empty() || survey.are_lists_exact && survey.are_totals_exact);
        if survey.are_totals_exact {
            prop_assert_eq!(survey.totals.waiters, views.iter().map(|it| it.waiters_total).sum::<u64>());
        }
        if survey.are_lists_exact {
            let holds = views.iter().map(|it| &it.holders[0]).filter(|it| !it.spec.is_manual);
            prop_assert_eq!(longest(survey.holds.iter().map(|it| it.0)), longest(holds.map(|it| it.held)));
            let waits = views.iter().flat_map(|it| &it.waiters);
            prop_assert_eq!(longest(survey.waits.iter().map(|it| it.0)), longest(waits.map(|it| it.waited)));
        }
    }
}
