//! Goal: each key has one owner (P1), which only changes when its prefix is unused (P2), and its tokens keep growing (P3).

use proptest::prelude::*;
use ticketlock_core::Config;
use ticketlock_core::partition::{Assignment, MoveRefusal, PrefixOwner};

use crate::harness::ShardHarness;
use crate::manual::lock;

fn assignment(prefixes: &[String]) -> Assignment {
    let mut assignment = Assignment::initial();
    for prefix in prefixes {
        assignment
            .prefixes
            .insert(prefix.clone(), PrefixOwner::new("other".into(), None));
    }
    assignment
}

proptest! {
    #![proptest_config(crate::proptest_config(500))]

    /// The characters include the greatest one, and two whose first byte is the same.
    #[test]
    fn keys_belong_to_their_longest_prefix(
        prefixes in prop::collection::vec("[aäö\u{10ffff}]{0,3}", 0..8),
        keys in prop::collection::vec("[aäö\u{10ffff}]{1,5}", 0..6),
    ) {
        let (assignment, mut harness) = (assignment(&prefixes), ShardHarness::new(Config::default()));
        let longest = |key: &String| assignment.prefixes.keys().filter(|it| key.starts_with(*it)).max_by_key(|it| it.len());
        for key in &keys {
            prop_assert_eq!(assignment.find(key).map(|it| it.0), longest(key).map(String::as_str));
            lock(&mut harness, key, "ann");
        }
        for prefix in assignment.prefixes.keys() {
            let is_used = keys.iter().any(|key| longest(key) == Some(prefix));
            prop_assert_eq!(assignment.is_in_use(prefix, &harness.shard), is_used);
        }
    }
}

#[test]
fn only_the_hand_over_changes_the_owner() {
    let mut assignment = Assignment::initial();
    let owner = |assignment: &Assignment| assignment.find("a/1").unwrap().1.partition.clone();
    assert_eq!(assignment.start_move("a/", "next"), Err(MoveRefusal::UnknownTarget));
    assignment.add_server("next", "http://next", true);
    assert_eq!(assignment.start_move("a/", "next"), Err(MoveRefusal::UnknownOwner));
    assignment.add_server("default", "http://default", true);
    for target in ["next", "default"] {
        assert_eq!(assignment.start_move("a/", target), Ok(()));
    }
    assert_eq!(assignment.prefixes.len(), 1, "a cancelled move leaves nothing behind");
    assignment.hand_over("a/", 7);
    assert_eq!(assignment.start_move("a/", "next"), Ok(()));
    assert_eq!(assignment.start_move("a/b/", "default"), Err(MoveRefusal::InsideOfMove));
    assert_eq!(owner(&assignment), "default");
    assignment.hand_over("a/", 5);
    assert_eq!((owner(&assignment).as_str(), assignment.last_token), ("next", 5));
}

#[test]
fn tokens_continue_after_those_of_the_earlier_owner() {
    let mut harness = ShardHarness::new(Config::default());
    let earlier = harness.shard.last_number() + (1 << 40);
    harness.shard.continue_after(earlier);
    lock(&mut harness, "k", "ann");
    assert!(harness.shard.get("k", 0, None, harness.now).holders[0].token.0 > earlier);
    harness.restart();
    assert!(harness.shard.last_number() > earlier);
}

#[test]
fn runs_follow_a_prefix_over_several_moves() {
    let mut assignment = Assignment::initial();
    for name in ["default", "second", "third"] {
        assignment.add_server(name, name, true);
    }
    for (prefix, target) in [("a/", "second"), ("a/b/", "third")] {
        assert_eq!(assignment.start_move(prefix, target), Ok(()));
        assignment.hand_over(prefix, 1);
    }
    let transfers = assignment.run_transfers.iter();
    let transfers = Vec::from_iter(transfers.map(|it| format!("{} from {} to {}", it.prefix, it.from, it.to)));
    let expected = [
        "a/ from default to second",
        "a/b/ from default to third",
        "a/b/ from second to third",
    ];
    assert_eq!(transfers, expected);
    assert!(assignment.lacks_runs("third", "a/b/1") && !assignment.lacks_runs("third", "a/1"));
}
