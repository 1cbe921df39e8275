//! The rules for operations on shared resources, as pure functions of a record.
//!
//! | operation | skipped | refused | references after success |
//! |---|---|---|---|
//! | Pull | if any node holds a reference | never | the node's reference is added |
//! | Update | never | if [`update_requires_no_ref`] is on and any node holds a reference | unchanged |
//! | Delete | never | if any *other* node holds a reference | none: the record is removed |
//!
//! The last node that holds a reference may delete the resource, which also removes its reference. If other nodes hold
//! references, too, a node gives up its own reference with [`release`], which does not change the content.
//!
//! [`update_requires_no_ref`]: crate::RefCountManager::update_requires_no_ref
//! [`release`]: crate::RefCountManager::release

use std::fmt;

use crate::ReferenceCount;

/// An operation that a node can perform on a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Make the content of the resource available on the node.
    Pull,
    /// Replace the content of the resource.
    Update,
    /// Remove the resource and its content.
    Delete,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pull => "pull",
            Self::Update => "update",
            Self::Delete => "delete",
        })
    }
}

/// The result of an operation that a node has performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperationResult {
    /// The operation succeeded, and the count is updated.
    Success,
    /// The operation failed, and the count does not change.
    Failure,
}

/// The reason why an operation is not necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SkipReason {
    /// The number of nodes that hold a reference to the resource, at least 1.
    pub references: usize,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.references {
            1 => f.write_str("already referenced by 1 node"),
            many => write!(f, "already referenced by {many} nodes"),
        }
    }
}

/// The error for an operation that is not allowed because of existing references.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error(
    "{operation} rejected: still referenced by {references} node(s), including {example:?}; wait until they release \
     the resource, or remove the references of nodes that no longer exist"
)]
pub struct Refused {
    /// The operation that was refused.
    pub operation: Operation,
    /// The number of references that prevent the operation, at least 1.
    pub references: usize,
    /// The id of one node that holds such a reference.
    pub example: String,
}

/// Returns the reason if the operation is not necessary.
pub(crate) fn should_skip(operation: Operation, count: &ReferenceCount) -> Option<SkipReason> {
    let references = count.count();
    (operation == Operation::Pull && references > 0).then_some(SkipReason { references })
}

/// Returns an error if the rules do not allow `node_id` to perform the operation.
pub(crate) fn can_perform(
    operation: Operation,
    node_id: &str,
    count: &ReferenceCount,
    update_requires_no_ref: bool,
) -> Result<(), Refused> {
    let prevents_operation = |node: &&str| match operation {
        Operation::Pull => false,
        Operation::Update => update_requires_no_ref,
        Operation::Delete => *node != node_id,
    };
    let mut nodes = count.nodes().filter(prevents_operation);
    let Some(example) = nodes.next() else { return Ok(()) };
    Err(Refused {
        operation,
        references: 1 + nodes.count(),
        example: example.to_owned(),
    })
}

/// Returns the record as it is after `node_id` has performed the operation.
pub(crate) fn updated_count(
    operation: Operation,
    node_id: &str,
    result: OperationResult,
    count: &ReferenceCount,
) -> ReferenceCount {
    match (operation, result) {
        (Operation::Pull, OperationResult::Success) => count.with(node_id),
        (Operation::Delete, OperationResult::Success) => count.without(node_id),
        (Operation::Update, _) | (_, OperationResult::Failure) => count.clone(),
    }
}
