//! The assignment of keys to partitions, and the steps in which a prefix is moved.
//!
//! Invariants:
//! - P1: each key has exactly one owner, that of its longest prefix in the assignment.
//! - P2: only [`Assignment::hand_over`] changes the owner of a key. Whoever has taken over the journal of the owner
//!   last calls this, when the prefix accepts no new tickets and has none left.
//! - P3: the tokens of the new owner are greater than [`Assignment::last_token`], and so than all earlier tokens of the
//!   key.
//! - P4: the runs of a key follow it. Until its owner has copied them, it accepts no request that depends on them.
//! - P5: the freezes and pools of a key follow it. Exactly one partition keeps them, and until that is its owner, the
//!   key gets no tickets.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Bound;

use crate::Shard;
use crate::control::Scope;

/// The partition that owns all keys at first.
pub const DEFAULT_PARTITION: &str = "default";
/// Bound: prefixes in an assignment.
pub const PREFIXES_MAX: usize = 1_000;
/// Bound: addresses of a partition. Those of servers that were replaced are dropped in the end.
const ADDRESSES_MAX: usize = 5;

/// The owners of all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assignment {
    /// Contains the empty prefix, unless the assignment was not read yet.
    pub prefixes: BTreeMap<String, PrefixOwner>,
    /// The addresses of the servers of each partition, beginning with the one that became active last.
    pub addresses: BTreeMap<String, Vec<String>>,
    /// No partition has assigned a greater token to a key that it has handed over.
    pub last_token: u64,
    /// The runs that partitions still have to copy from the earlier owners of their keys (P4).
    pub run_transfers: BTreeSet<RunTransfer>,
    /// Set before the first freeze or pool is stored. Until then, a new owner need not wait for any (P5).
    pub has_definitions: bool,
}

/// The runs of the keys with a prefix, on their way to another partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct RunTransfer {
    pub to: String,
    pub from: String,
    pub prefix: String,
}

/// The partition that owns the keys of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrefixOwner {
    pub partition: String,
    /// The next owner. Until then, the keys get no new tickets.
    pub moving_to: Option<String>,
    /// The earlier owner that still keeps the freezes and pools of the keys (P5).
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

    /// Returns the partition that keeps the freezes and pools of the keys (P5).
    #[must_use]
    pub fn keeper(&self) -> &str {
        self.definitions_at.as_ref().unwrap_or(&self.partition)
    }
}

/// The reason why a move cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MoveRefusal {
    /// No server of the next owner was ever started.
    UnknownTarget,
    /// No server of the present owner was ever started as a partition.
    UnknownOwner,
    /// The prefix is a part of a shorter one that is being moved.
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

    /// Returns the longest prefix of a key, and its owner (P1).
    #[must_use]
    pub fn find(&self, mut key: &str) -> Option<(&str, &PrefixOwner)> {
        loop {
            let range = (Bound::Unbounded, Bound::Included(key));
            let (prefix, owner) = self.prefixes.range::<str, _>(range).next_back()?;
            if key.starts_with(prefix.as_str()) {
                return Some((prefix, owner));
            }
            // A matching prefix comes before this one, so it is a part of what this one has in common with the key.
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

    /// Returns the prefixes that have keys in a scope, with their owners.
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

    /// Records a server of a partition that has started, or has become active.
    pub fn add_server(&mut self, partition: &str, address: &str, is_active: bool) {
        let is_listed = |addresses: &Vec<String>| addresses.iter().any(|listed| listed == address);
        if !is_active && self.addresses.get(partition).is_some_and(is_listed) {
            return;
        }
        for addresses in self.addresses.values_mut() {
            addresses.retain(|listed| listed != address);
        }
        let addresses = self.addresses.entry(partition.into()).or_default();
        // The server that became active last stays in front of a standby.
        let position = if is_active || addresses.is_empty() { 0 } else { 1 };
        addresses.insert(position, address.into());
        addresses.truncate(ADDRESSES_MAX);
    }

    /// Starts to move a prefix, or changes the target of its move. If the target is its owner, this cancels the move.
    ///
    /// # Errors
    /// The reason why nothing was changed.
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

    /// Sets the owner of a prefix. The prefix is only listed if it is being moved, or if its owner differs from that of
    /// the next shorter one.
    fn set_owner(&mut self, prefix: &str, owner: PrefixOwner) {
        self.prefixes.remove(prefix);
        if owner.moving_to.is_some() || self.find(prefix).is_none_or(|(_, shorter)| *shorter != owner) {
            self.prefixes.insert(prefix.into(), owner);
        }
    }

    /// Returns true if a shard has a holder, a waiter or a lock delay whose longest prefix is `prefix`.
    #[must_use]
    pub fn is_in_use(&self, prefix: &str, shard: &Shard) -> bool {
        self.keys_in_use(prefix, shard).next().is_some()
    }

    /// Returns the keys of a shard whose longest prefix is `prefix`, in byte order.
    pub fn keys_in_use<'a>(&'a self, prefix: &'a str, shard: &'a Shard) -> impl Iterator<Item = &'a Arc<str>> {
        let mut after = None::<String>;
        core::iter::from_fn(move || {
            loop {
                let key = shard.next_key(prefix, after.as_deref())?;
                after = Some(String::from(&**key));
                match self.find(key) {
                    // Skips the other keys of the longer prefix.
                    Some((longer, _)) if longer != prefix => {
                        let end_of_longer = format!("{longer}{}", char::MAX);
                        after = after.take().max(Some(end_of_longer));
                    }
                    _ => return Some(key),
                }
            }
        })
    }

    /// Returns true if a key belongs to this partition, even if it is being moved away.
    #[must_use]
    pub fn owns(&self, partition: &str, key: &str) -> bool {
        self.find(key).is_some_and(|(_, owner)| owner.partition == partition)
    }

    /// Returns true if a partition does not have all runs of a key yet (P4).
    #[must_use]
    pub fn lacks_runs(&self, partition: &str, key: &str) -> bool {
        let mut transfers = self.run_transfers.iter();
        transfers.any(|transfer| transfer.to == partition && key.starts_with(&transfer.prefix))
    }

    /// Records which runs `target` has to copy when it receives a prefix (P4): those of the present owner, and those
    /// that the present owner has not copied yet.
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
            // If one prefix contains the other, the keys that they have in common are those of the longer one.
            if unfinished.prefix.starts_with(prefix) {
                add(&unfinished.from, &unfinished.prefix);
            } else if prefix.starts_with(&unfinished.prefix) {
                add(&unfinished.from, prefix);
            }
        }
        add(owner, prefix);

        self.run_transfers.extend(added);
    }

    /// Prepares a partition whose journal is restored from a backup with an `earlier` assignment. It has to copy the
    /// runs, freezes and pools of the prefixes that it has received since then (P4, P5). Returns these transfers.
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

        // Order: shorter prefixes come first, because a longer one is only listed if it differs from them.
        for (prefix, owner) in owners {
            // An unchanged prefix inside of one that is being moved must not become a move of its own.
            if self.find(&prefix).is_some_and(|(_, present)| *present != owner) {
                self.set_owner(&prefix, owner);
            }
        }

        self.run_transfers.extend(received.iter().cloned());
        received
    }

    /// Lets the owner of a key copy its runs from the partition `from`, unless that is its owner (P4).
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

    /// Completes the move of a prefix (P2). `last_token` is the greatest number that its owner has assigned.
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
