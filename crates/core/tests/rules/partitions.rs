//! Goal: each key has one owner (P1), which only changes when its prefix is unused (P2), and its tokens keep growing
//! (P3).

use proptest::prelude::*;
use ticketlock_core::Config;
use ticketlock_core::partition::{Assignment, MoveRefusal, PrefixOwner, RunTransfer};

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

fn three_partitions() -> Assignment {
    let mut assignment = Assignment::initial();
    for name in ["default", "second", "third"] {
        assignment.add_server(name, name, true);
    }
    assignment
}

fn move_prefix(assignment: &mut Assignment, prefix: &str, target: &str) {
    assert_eq!(assignment.start_move(prefix, target), Ok(()));
    assignment.hand_over(prefix, 1);
}

/// As `move_prefix`, after which the target copies the runs, freezes and pools.
fn complete_move(assignment: &mut Assignment, prefix: &str, target: &str) {
    move_prefix(assignment, prefix, target);
    assignment.run_transfers.clear();
    assignment.end_definition_transfers(target);
}

fn describe<'a>(transfers: impl IntoIterator<Item = &'a RunTransfer>) -> Vec<String> {
    let text = |transfer: &RunTransfer| format!("{} from {} to {}", transfer.prefix, transfer.from, transfer.to);
    transfers.into_iter().map(text).collect()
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
    let mut assignment = three_partitions();
    move_prefix(&mut assignment, "a/", "second");
    move_prefix(&mut assignment, "a/b/", "third");
    let expected = [
        "a/ from default to second",
        "a/b/ from default to third",
        "a/b/ from second to third",
    ];
    assert_eq!(describe(&assignment.run_transfers), expected);
    assert!(assignment.lacks_runs("third", "a/b/1") && !assignment.lacks_runs("third", "a/1"));
}

#[test]
fn a_restored_partition_copies_what_it_has_received_since_its_backup() {
    let mut assignment = three_partitions();
    assignment.has_definitions = true;
    complete_move(&mut assignment, "a/own/", "second");
    complete_move(&mut assignment, "a/other/", "third");
    let backup = assignment.clone();
    complete_move(&mut assignment, "a/", "second");
    complete_move(&mut assignment, "a/other/", "second");
    complete_move(&mut assignment, "b/", "third");

    let received = assignment.catch_up("second", &backup);
    assert_eq!(
        describe(&received),
        ["a/ from default to second", "a/other/ from third to second"]
    );
    assert_eq!(describe(&assignment.run_transfers), describe(&received));
    for (key, keeper) in [
        ("a/1", "default"),
        ("a/other/1", "third"),
        ("a/own/1", "second"),
        ("b/1", "third"),
    ] {
        assert_eq!(assignment.find(key).unwrap().1.keeper(), keeper, "{key}");
    }
    assignment.end_definition_transfers("second");
    assert_eq!(assignment.find("a/other/1").unwrap().1.keeper(), "second");
}

#[test]
fn a_restored_partition_repeats_the_transfers_that_its_backup_had_not_finished() {
    let mut backup = three_partitions();
    backup.has_definitions = true;
    move_prefix(&mut backup, "a/", "second");
    let mut assignment = backup.clone();
    assignment.run_transfers.clear();
    assignment.end_definition_transfers("second");
    assignment.catch_up("second", &backup);
    assert_eq!(assignment, backup);
}

#[test]
fn a_restore_splits_no_move() {
    let mut assignment = three_partitions();
    complete_move(&mut assignment, "a/b/", "second");
    let backup = assignment.clone();
    complete_move(&mut assignment, "a/b/", "default");
    assert_eq!(assignment.start_move("a/", "third"), Ok(()));
    let before = assignment.clone();
    assert_eq!(assignment.catch_up("second", &backup), []);
    assert_eq!(assignment, before);
}

#[test]
fn only_another_partition_fetches_runs() {
    let mut assignment = three_partitions();
    complete_move(&mut assignment, "a/", "second");
    for key in ["a/1", "a/2", "b/1"] {
        assignment.fetch_runs(key, "default");
    }
    assert_eq!(describe(&assignment.run_transfers), ["a/ from default to second"]);
}
