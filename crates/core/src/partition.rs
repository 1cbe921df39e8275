//! The assignment of keys to keyspace partitions, and the steps of moving a prefix between them.
//!
//! In this module, a key's *owner* is the partition that serves it.
//!
//! Invariants:
//! - P1: each key has exactly one owner, that of its longest matching prefix in the assignment.
//! - P2: only [`Assignment::hand_over`] changes a key's owner. It is called by the process that most recently took over
//!   the owner's journal, once the prefix accepts no new tickets and has none left.
//! - P3: the new owner's tokens are greater than [`Assignment::last_token`], and therefore than all earlier tokens of
//!   the key.
//! - P4: a key's runs move with it. Until the new owner has copied them, it accepts no request that depends on them.
//! - P5: a key's freezes and pools move with it. Exactly one partition stores them, and the key gets no tickets until
//!   that partition is its owner.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::Shard;
use crate::control::Scope;

/// The partition that initially owns all keys.
pub const DEFAULT_PARTITION: &str = "default";
/// Bound: prefixes in an assignment.
pub const PREFIXES_MAX: usize = 1_000;
/// Bound: server addresses per partition. The addresses of replaced servers eventually drop off the list.
const ADDRESSES_MAX: usize = 5;

/// Maps every key to the partition that owns it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    /// The owner of each prefix. Includes the empty prefix, unless the assignment has not been loaded yet.
    pub prefixes: BTreeMap<String, PrefixOwner>,
    /// Each partition's server addresses, starting with the server that most recently became active.
    pub addresses: BTreeMap<String, Vec<String>>,
    /// An upper bound on the tokens that any partition has issued for keys that it later handed over.
    pub last_token: u64,
    /// The runs that partitions still have to copy from the previous owners of their keys (P4).
    pub run_transfers: BTreeSet<RunTransfer>,
    /// Set before the first freeze or pool is stored. While it is false, a new owner has no definitions to wait for
    /// (P5).
    pub has_definitions: bool,
}

/// A pending copy of the runs under a prefix from one partition to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunTransfer {
    pub to: String,
    pub from: String,
    pub prefix: String,
}

/// The partition that owns the keys of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixOwner {
    pub partition: String,
    /// The target partition while the prefix is being moved. During a move, its keys get no new tickets.
    pub moving_to: Option<String>,
    /// The previous owner, while it still stores the keys' freezes and pools (P5).
    pub definitions_at: Option<String>,
}

impl PrefixOwner {
    #[must_use]
    pub fn new(partition: String, moving_to: Option<String>) -> Self {
        Self {
            partition,
            moving_to,
            definitions_at: None,
        }
    }

    /// Returns the partition that currently stores the keys' freezes and pools (P5).
    #[must_use]
    pub fn keeper(&self) -> &str {
        self.definitions_at.as_ref().unwrap_or(&self.partition)
    }
}

/// Why a move cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRefusal {
    /// No server has ever been started for the target partition.
    UnknownTarget,
    /// No server of the current owner has ever been started as a partition.
    UnknownOwner,
    /// The prefix is nested in a shorter prefix that is being moved.
    InsideOfMove,
    TooManyPrefixes,
}

impl Assignment {
    /// Returns the assignment in which [`DEFAULT_PARTITION`] owns all keys.
    #[must_use]
    pub fn initial() -> Self {
        Self {
            prefixes: [(String::new(), PrefixOwner::new(DEFAULT_PARTITION.into(), None))].into(),
            ..Self::default()
        }
    }

    /// Returns the longest prefix that matches `key`, and its owner (P1).
    #[must_use]
    pub fn find(&self, mut key: &str) -> Option<(&str, &PrefixOwner)> {
        loop {
            let range = (Bound::Unbounded, Bound::Included(key));
            let (prefix, owner) = self.prefixes.range::<str, _>(range).next_back()?;
            if key.starts_with(prefix.as_str()) {
                return Some((prefix, owner));
            }
            // Any matching prefix sorts before `prefix`, so it must lie within the common prefix of `prefix` and the
            // key. Search again with only that part of the key.
            let mut pairs = key.char_indices().zip(prefix.chars());
            let ((common_length, _), _) = pairs.find(|((_, own), other)| own != other)?;
            key = key.get(..common_length)?;
        }
    }

    /// Returns true if a partition owns any key that begins with `prefix`.
    #[must_use]
    pub fn has_keys(&self, partition: &str, prefix: &str) -> bool {
        let scope = Scope::new(prefix, false);
        self.owners(&scope).any(|(_, owner)| owner.partition == partition)
    }

    /// Returns the prefixes that cover keys in `scope`, with their owners.
    pub fn owners<'a>(&'a self, scope: &'a Scope) -> impl Iterator<Item = (&'a str, &'a PrefixOwner)> {
        let is_inside = |prefix: &str| prefix.len() > scope.prefix.len() && scope.contains(prefix);
        let longer = self.prefixes.iter().filter(move |(prefix, _)| is_inside(prefix));
        let longer = longer.map(|(prefix, owner)| (prefix.as_str(), owner));
        self.find(&scope.prefix).into_iter().chain(longer)
    }

    /// Records that a partition has copied the freezes and pools of all its keys (P5).
    pub fn end_definition_transfers(&mut self, partition: &str) {
        for (prefix, mut owner) in self.prefixes.clone() {
            if owner.partition == partition && owner.definitions_at.is_some() {
                owner.definitions_at = None;
                self.set_owner(&prefix, owner);
            }
        }
    }

    /// Registers a server's address for a partition, when the server starts or becomes active.
    pub fn add_server(&mut self, partition: &str, address: &str, is_active: bool) {
        let is_listed = |addresses: &Vec<String>| addresses.iter().any(|listed| listed == address);
        if !is_active && self.addresses.get(partition).is_some_and(is_listed) {
            return;
        }
        for addresses in self.addresses.values_mut() {
            addresses.retain(|listed| listed != address);
        }
        let addresses = self.addresses.entry(partition.into()).or_default();
        // A standby goes second, so that the most recently active server stays first.
        let position = if is_active || addresses.is_empty() { 0 } else { 1 };
        addresses.insert(position, address.into());
        addresses.truncate(ADDRESSES_MAX);
    }

    /// Starts moving a prefix, or changes the target of a move in progress. If `target` is the current owner, this
    /// cancels the move.
    ///
    /// # Errors
    /// Returns why the move was rejected. The assignment is then unchanged.
    pub fn start_move(&mut self, prefix: &str, target: &str) -> Result<(), MoveRefusal> {
        let (found, owner) = self.find(prefix).ok_or(MoveRefusal::UnknownOwner)?;
        if !self.addresses.contains_key(target) {
            return Err(MoveRefusal::UnknownTarget);
        } else if !self.addresses.contains_key(&owner.partition) {
            return Err(MoveRefusal::UnknownOwner);
        } else if found != prefix && owner.moving_to.is_some() {
            return Err(MoveRefusal::InsideOfMove);
        } else if found != prefix && self.prefixes.len() >= PREFIXES_MAX {
            return Err(MoveRefusal::TooManyPrefixes);
        }

        let moving_to = (owner.partition != target).then(|| target.into());
        let owner = PrefixOwner {
            moving_to,
            ..owner.clone()
        };
        self.set_owner(prefix, owner);
        Ok(())
    }

    /// Sets the owner of a prefix. The prefix gets its own entry only if it is being moved, or if its owner differs
    /// from that of the enclosing prefix.
    fn set_owner(&mut self, prefix: &str, owner: PrefixOwner) {
        self.prefixes.remove(prefix);
        if owner.moving_to.is_some() || self.find(prefix).is_none_or(|(_, shorter)| *shorter != owner) {
            self.prefixes.insert(prefix.into(), owner);
        }
    }

    /// Returns true if `shard` has a holder, a waiter or a lock delay on a key whose longest matching prefix is
    /// `prefix`.
    #[must_use]
    pub fn is_in_use(&self, prefix: &str, shard: &Shard) -> bool {
        self.keys_in_use(prefix, shard).next().is_some()
    }

    /// Returns the keys in `shard` whose longest matching prefix is `prefix`, in byte order.
    pub fn keys_in_use<'a>(&'a self, prefix: &'a str, shard: &'a Shard) -> impl Iterator<Item = &'a Arc<str>> {
        let mut after = None::<String>;
        core::iter::from_fn(move || {
            loop {
                let key = shard.next_key(prefix, after.as_deref())?;
                after = Some(String::from(&**key));
                match self.find(key) {
                    // The key belongs to a longer prefix, so skip that prefix's entire range.
                    Some((longer, _)) if longer != prefix => {
                        let end_of_longer = format!("{longer}{}", char::MAX);
                        after = after.take().max(Some(end_of_longer));
                    }
                    _ => return Some(key),
                }
            }
        })
    }

    /// Returns true if `partition` owns `key`, even if the key is being moved away.
    #[must_use]
    pub fn owns(&self, partition: &str, key: &str) -> bool {
        self.find(key).is_some_and(|(_, owner)| owner.partition == partition)
    }

    /// Returns true if `partition` has not yet copied all runs of `key` (P4).
    #[must_use]
    pub fn lacks_runs(&self, partition: &str, key: &str) -> bool {
        let mut transfers = self.run_transfers.iter();
        transfers.any(|transfer| transfer.to == partition && key.starts_with(&transfer.prefix))
    }

    /// Records the runs that `target` must copy when it receives a prefix (P4): the current owner's runs, and those
    /// that the current owner has not copied yet itself.
    fn add_run_transfers(&mut self, prefix: &str, owner: &str, target: &str) {
        let mut added = Vec::new();
        let mut add = |from: &str, prefix: &str| {
            if from != target {
                added.push(RunTransfer {
                    to: target.into(),
                    from: from.into(),
                    prefix: prefix.into(),
                });
            }
        };

        for unfinished in self.run_transfers.iter().filter(|transfer| transfer.to == owner) {
            // If one prefix contains the other, their intersection is the longer prefix.
            if unfinished.prefix.starts_with(prefix) {
                add(&unfinished.from, &unfinished.prefix);
            } else if prefix.starts_with(&unfinished.prefix) {
                add(&unfinished.from, prefix);
            }
        }
        add(owner, prefix);

        self.run_transfers.extend(added);
    }

    /// Updates the assignment for a partition whose journal is being restored from a backup that has the `earlier`
    /// assignment. The partition must copy the runs, freezes and pools of the prefixes that it has received since the
    /// backup (P4, P5). Returns the run transfers for those prefixes.
    pub fn catch_up(&mut self, partition: &str, earlier: &Self) -> Vec<RunTransfer> {
        let unfinished = earlier.run_transfers.iter().filter(|transfer| transfer.to == partition);
        self.run_transfers.extend(unfinished.cloned());

        let prefixes = BTreeSet::from_iter(self.prefixes.keys().chain(earlier.prefixes.keys()).cloned());
        let mut owners = BTreeMap::new();
        let mut received = Vec::new();
        for prefix in prefixes {
            let (Some((_, owner)), Some((_, before))) = (self.find(&prefix), earlier.find(&prefix)) else {
                continue;
            };
            let mut owner = owner.clone();
            if owner.partition == partition && before.partition != partition {
                received.push(RunTransfer {
                    to: partition.into(),
                    from: before.partition.clone(),
                    prefix: prefix.clone(),
                });
            }

            if self.has_definitions
                && owner.keeper() == partition
                && owner.partition == partition
                && before.keeper() != partition
            {
                owner.definitions_at = Some(before.keeper().into());
            }
            owners.insert(prefix, owner);
        }

        // Order: shorter prefixes first, because a longer prefix gets an entry only if it differs from the enclosing
        // one.
        for (prefix, owner) in owners {
            // Skip unchanged prefixes. One that is nested in a prefix being moved must not become a separate move.
            if self.find(&prefix).is_some_and(|(_, present)| *present != owner) {
                self.set_owner(&prefix, owner);
            }
        }

        self.run_transfers.extend(received.iter().cloned());
        received
    }

    /// Schedules the owner of `key` to copy the key's runs from partition `from`, unless `from` is the owner (P4).
    pub fn fetch_runs(&mut self, key: &str, from: &str) {
        if let Some((prefix, owner)) = self.find(key)
            && owner.partition != from
        {
            let transfer = RunTransfer {
                to: owner.partition.clone(),
                from: from.into(),
                prefix: prefix.into(),
            };
            self.run_transfers.insert(transfer);
        }
    }

    /// Completes the move of a prefix (P2). `last_token` is the highest number that the previous owner has issued.
    pub fn hand_over(&mut self, prefix: &str, last_token: u64) {
        if let Some(owner) = self.prefixes.get(prefix).cloned()
            && let Some(target) = owner.moving_to.clone()
        {
            self.add_run_transfers(prefix, &owner.partition, &target);
            let mut next = PrefixOwner::new(target, None);
            if self.has_definitions && owner.keeper() != next.partition {
                next.definitions_at = Some(owner.keeper().into());
            }
            self.set_owner(prefix, next);
            self.last_token = self.last_token.max(last_token);
        }
    }
}
