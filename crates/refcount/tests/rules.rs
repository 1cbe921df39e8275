//! Tests of the reference counting rules: one test for each rule, and a comparison with a simple model for random
//! operations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;
use ticketlock_refcount::{
    Error, MemoryStorage, NODE_ID_BYTES_MAX, Operation, OperationResult, REFERENCES_MAX, RESOURCE_ID_BYTES_MAX,
    RefCountManager, RefCountStorage, ReferenceCount, SkipReason, StorageError,
};

/// Returns a manager with a memory storage that contains these references, as pairs of a resource and a node.
fn counts(references: &[(&str, &str)]) -> RefCountManager<MemoryStorage> {
    let counts = RefCountManager::new(MemoryStorage::new());
    for (resource, node) in references {
        counts
            .update_ref_count(Operation::Pull, resource, node, OperationResult::Success)
            .expect("counted");
    }
    counts
}

fn count(counts: &RefCountManager<impl RefCountStorage>, resource: &str) -> usize {
    counts.get_ref_count(resource).expect("read").count()
}

/// Goal: a pull is skipped exactly while the resource has references, and the reason contains their number.
#[test]
fn pull_is_skipped_while_references_exist() {
    let counts = counts(&[("r", "a"), ("r", "b"), ("other", "a")]);
    let skip = |operation, resource| counts.should_skip_operation(operation, resource).expect("decided");
    assert_eq!(skip(Operation::Pull, "free"), None);
    let reason = skip(Operation::Pull, "r").expect("a reason");
    assert_eq!(reason, SkipReason { references: 2 });
    assert_eq!(reason.to_string(), "already referenced by 2 nodes");
    assert_eq!(skip(Operation::Update, "r"), None, "only pulls are skipped");
    assert_eq!(skip(Operation::Delete, "r"), None, "only pulls are skipped");
}

/// Goal: an update of a resource with references is refused exactly if `update_requires_no_ref` is on.
#[test]
fn update_requires_no_references_if_configured() {
    let strict = counts(&[("r", "a")]).update_requires_no_ref(true);
    let refused = strict
        .can_perform_operation(Operation::Update, "r", "a")
        .expect_err("refused");
    assert!(matches!(refused, Error::Refused(_)), "{refused:?}");
    assert_eq!(
        refused.to_string(),
        "update rejected: still referenced by 1 node(s), including \"a\"; wait until they release the resource, or \
         remove the references of nodes that no longer exist"
    );
    strict
        .can_perform_operation(Operation::Update, "free", "a")
        .expect("no references");
    let default = counts(&[("r", "a"), ("r", "b")]);
    default
        .can_perform_operation(Operation::Update, "r", "c")
        .expect("the option is off");
}

/// Goal: a resource is not deleted while other nodes hold references. The last node that holds one can delete it, which
/// removes the record.
#[test]
fn last_reference_holder_can_delete() {
    let counts = counts(&[("r", "a"), ("r", "b")]);
    let refused = counts
        .can_perform_operation(Operation::Delete, "r", "a")
        .expect_err("b holds a reference");
    assert!(refused.to_string().contains("\"b\""), "{refused}");
    let update = |node| counts.update_ref_count(Operation::Delete, "r", node, OperationResult::Success);
    assert!(
        matches!(update("a"), Err(Error::Refused(_))),
        "the update must check the rules again"
    );
    assert_eq!(count(&counts, "r"), 2, "nothing has changed");
    assert_eq!(counts.release("r", "b").expect("released").count(), 1);
    counts
        .can_perform_operation(Operation::Delete, "r", "a")
        .expect("only a holds a reference");
    assert!(update("a").expect("deleted").is_empty());
    assert_eq!(count(&counts, "r"), 0);
    counts
        .can_perform_operation(Operation::Delete, "r", "a")
        .expect("deleting a resource without references is allowed");
}

/// Goal: failed operations do not change the count, and repeated ones count once.
#[test]
fn failures_and_repeats_do_not_change_the_count() {
    let counts = counts(&[("r", "a")]);
    for operation in [Operation::Pull, Operation::Update, Operation::Delete] {
        for node in ["a", "b"] {
            let after = counts
                .update_ref_count(operation, "r", node, OperationResult::Failure)
                .expect("nothing to do");
            assert_eq!(after.nodes().collect::<Vec<_>>(), ["a"], "{operation} by {node} failed");
        }
    }
    counts
        .update_ref_count(Operation::Update, "r", "b", OperationResult::Success)
        .expect("counted");
    counts
        .update_ref_count(Operation::Pull, "r", "a", OperationResult::Success)
        .expect("counted");
    assert_eq!(count(&counts, "r"), 1);
}

/// Goal: joining adds a reference only if the resource already has one.
#[test]
fn joining_requires_an_existing_reference() {
    let counts = counts(&[("r", "a")]);
    let joined = counts.join("r", "b").expect("joined").expect("a holds a reference");
    assert_eq!(joined.nodes().collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(counts.join("free", "b").expect("decided"), None);
    assert_eq!(count(&counts, "free"), 0, "nothing was added");
}

/// Goal: names and reference counts over their limits are rejected. The error contains the field, the actual length and
/// the limit.
#[test]
fn limits_are_enforced() {
    let counts = counts(&[]);
    let long = |length: usize| "x".repeat(length);
    let pull =
        |resource: &str, node: &str| counts.update_ref_count(Operation::Pull, resource, node, OperationResult::Success);
    pull(&long(RESOURCE_ID_BYTES_MAX), &long(NODE_ID_BYTES_MAX)).expect("at the limit");
    let message = |result: Result<ReferenceCount, Error>| result.expect_err("refused").to_string();
    assert_eq!(
        message(pull(&long(RESOURCE_ID_BYTES_MAX + 1), "a")),
        "resource_id: expected 1 to 4096 bytes, got 4097"
    );
    assert_eq!(
        message(pull("r", &long(NODE_ID_BYTES_MAX + 1))),
        "node_id: expected 1 to 256 bytes, got 257"
    );
    assert_eq!(message(pull("", "a")), "resource_id: expected 1 to 4096 bytes, got 0");
    let many: ReferenceCount = (0..REFERENCES_MAX).map(|it| it.to_string()).collect();
    let storage = MemoryStorage::new();
    storage.set_ref_count("r", &ReferenceCount::new(), &many).expect("set");
    let counts = RefCountManager::new(storage);
    assert!(matches!(counts.join("r", "one more"), Err(Error::Full { .. })));
    counts.join("r", "0").expect("the node already holds a reference");
}

/// Goal: if another node changes the record at the same time, the update is repeated with the current record, and no
/// change is lost.
#[test]
fn concurrent_change_is_not_lost() {
    /// Adds a reference for the node `other` immediately before the first change.
    struct InterferingStorage {
        storage: MemoryStorage,
        has_interfered: AtomicBool,
    }

    impl InterferingStorage {
        fn interfere(&self, id: &str) {
            if !self.has_interfered.swap(true, Ordering::SeqCst) {
                let before = self.storage.get_ref_count(id).expect("read");
                self.storage
                    .set_ref_count(id, &before, &before.with("other"))
                    .expect("no other thread changes the record");
            }
        }
    }

    impl RefCountStorage for InterferingStorage {
        fn get_ref_count(&self, id: &str) -> Result<ReferenceCount, StorageError> {
            self.storage.get_ref_count(id)
        }

        fn set_ref_count(&self, id: &str, old: &ReferenceCount, new: &ReferenceCount) -> Result<(), StorageError> {
            self.interfere(id);
            self.storage.set_ref_count(id, old, new)
        }

        fn delete_ref_count(&self, id: &str, old: &ReferenceCount) -> Result<(), StorageError> {
            self.interfere(id);
            self.storage.delete_ref_count(id, old)
        }
    }

    let interfering = |nodes: &[&str]| {
        let storage = MemoryStorage::new();
        let nodes = nodes.iter().copied().collect();
        storage.set_ref_count("r", &ReferenceCount::new(), &nodes).expect("set");
        RefCountManager::new(InterferingStorage {
            storage,
            has_interfered: AtomicBool::new(false),
        })
    };
    let counts = interfering(&[]);
    let pulled = counts
        .update_ref_count(Operation::Pull, "r", "a", OperationResult::Success)
        .expect("counted");
    assert_eq!(pulled.nodes().collect::<Vec<_>>(), ["a", "other"]);
    let counts = interfering(&["a"]);
    let deleted = counts.update_ref_count(Operation::Delete, "r", "a", OperationResult::Success);
    assert!(
        matches!(deleted, Err(Error::Refused(_))),
        "a delete must not remove the reference of another node: {deleted:?}"
    );
    assert_eq!(counts.get_ref_count("r").expect("read").count(), 2);
}

/// Goal: a call gives up after a limited number of attempts if the storage always reports a conflict.
#[test]
fn number_of_conflicts_is_limited() {
    struct AlwaysConflictingStorage;

    impl RefCountStorage for AlwaysConflictingStorage {
        fn get_ref_count(&self, _: &str) -> Result<ReferenceCount, StorageError> {
            Ok(ReferenceCount::new())
        }

        fn set_ref_count(&self, _: &str, _: &ReferenceCount, _: &ReferenceCount) -> Result<(), StorageError> {
            Err(StorageError::Conflict)
        }

        fn delete_ref_count(&self, _: &str, _: &ReferenceCount) -> Result<(), StorageError> {
            Err(StorageError::Conflict)
        }
    }

    let pulled = RefCountManager::new(AlwaysConflictingStorage).update_ref_count(
        Operation::Pull,
        "r",
        "a",
        OperationResult::Success,
    );
    assert!(matches!(pulled, Err(Error::Contended { limit: 1_000 })), "{pulled:?}");
}

/// A call of [`RefCountManager`] by one node.
#[derive(Clone, Debug)]
enum Step {
    Update(Operation, OperationResult),
    Join,
    Release,
}

fn step() -> impl Strategy<Value = Step> {
    let operation = prop_oneof![Just(Operation::Pull), Just(Operation::Update), Just(Operation::Delete)];
    let result = prop_oneof![3 => Just(OperationResult::Success), 1 => Just(OperationResult::Failure)];
    prop_oneof![
        4 => (operation, result).prop_map(|(operation, result)| Step::Update(operation, result)),
        1 => Just(Step::Join),
        1 => Just(Step::Release),
    ]
}

type Model = BTreeMap<String, BTreeSet<String>>;

/// Applies the step to the model. Returns false if the rules must refuse it.
fn apply_to_model(model: &mut Model, step: &Step, resource: &str, node: &str) -> bool {
    let nodes = model.entry(resource.to_owned()).or_default();
    match step {
        Step::Update(Operation::Delete, OperationResult::Success) if nodes.iter().any(|it| it != node) => return false,
        Step::Update(Operation::Delete, OperationResult::Success) => nodes.clear(),
        Step::Update(Operation::Pull, OperationResult::Success) => drop(nodes.insert(node.to_owned())),
        Step::Join if nodes.is_empty() => {}
        Step::Join => drop(nodes.insert(node.to_owned())),
        Step::Release => drop(nodes.remove(node)),
        Step::Update(..) => {}
    }
    true
}

proptest! {
    /// Goal: after any sequence of operations, counts and decisions are equal to those of the model.
    #[test]
    fn operations_agree_with_model(
        steps in proptest::collection::vec((step(), "[rs]", "[abc]"), 1..60),
        strict in any::<bool>(),
    ) {
        let counts = RefCountManager::new(MemoryStorage::new()).update_requires_no_ref(strict);
        let mut model = Model::new();
        for (step, resource, node) in steps {
            let allowed = apply_to_model(&mut model, &step, &resource, &node);
            let done = match &step {
                Step::Update(operation, result) => counts.update_ref_count(*operation, &resource, &node, *result).map(drop),
                Step::Join => counts.join(&resource, &node).map(drop),
                Step::Release => counts.release(&resource, &node).map(drop),
            };
            prop_assert_eq!(done.is_ok(), allowed, "{:?} of {} by {}: {:?}", step, resource, node, done);
            let nodes = model.get(&resource).cloned().unwrap_or_default();
            let count = counts.get_ref_count(&resource).expect("read");
            prop_assert!(count.nodes().eq(nodes.iter().map(String::as_str)), "{:?}, not {:?}", count, nodes);
            let skip = counts.should_skip_operation(Operation::Pull, &resource).expect("decided");
            prop_assert_eq!(skip.map(|it| it.references).unwrap_or_default(), nodes.len());
            let may = |operation| counts.can_perform_operation(operation, &resource, &node).is_ok();
            prop_assert!(may(Operation::Pull));
            prop_assert_eq!(may(Operation::Update), !strict || nodes.is_empty());
            prop_assert_eq!(may(Operation::Delete), nodes.iter().all(|it| *it == node));
        }
    }
}
