//! Builds the `PartitionScope` that tells list and watch clients which other partitions own some of the requested keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_proto::v1;

use crate::service::Service;
use crate::service::prefix_set::PrefixSet;
use crate::store::journal::AssignmentVersion;

/// Bound: names of other partitions in a response.
const OTHERS_MAX: usize = 100;

/// Returns the partition of this server, and the others that own keys with this prefix. `None` if the store has no
/// partitions.
pub(in crate::grpc) fn of_prefix(service: &Service, prefix: &str) -> Option<v1::PartitionScope> {
    of_prefixes(service, &PrefixSet::new(vec![prefix.to_owned()]))
}

/// Like [`of_prefix`], for several prefixes.
pub(in crate::grpc) fn of_prefixes(service: &Service, prefixes: &PrefixSet) -> Option<v1::PartitionScope> {
    let partition = service.store().info().partition()?;
    let assignment = &partition.known().assignment;
    let scopes = prefixes.scopes();
    let mut others: BTreeSet<&str> = scopes
        .iter()
        .flat_map(|scope| assignment.owners(scope))
        .map(|(_, owner)| owner.partition.as_str())
        .collect();
    others.remove(partition.name());

    let other_partitions = Vec::from_iter(others.into_iter().take(OTHERS_MAX).map(str::to_owned));
    let other_servers = other_partitions.iter().map(|name| v1::PartitionServers {
        partition: name.clone(),
        endpoints: assignment.addresses.get(name).cloned().unwrap_or_default(),
    });
    Some(v1::PartitionScope {
        partition: partition.name().to_owned(),
        other_servers: other_servers.collect(),
        other_partitions,
    })
}

/// Like [`of_prefix`], for a single key that is known to belong to this partition.
pub(in crate::grpc) fn of_own_key(service: &Service) -> Option<v1::PartitionScope> {
    service.store().info().partition().map(|partition| v1::PartitionScope {
        partition: partition.name().to_owned(),
        ..v1::PartitionScope::default()
    })
}

/// Tracks a watch's `PartitionScope`, which can change when some of its keys move between partitions.
pub(super) struct WatchedScope {
    service: Service,
    prefix: Arc<str>,
    /// The assignment that `sent` was last checked against.
    checked: Option<Arc<AssignmentVersion>>,
    sent: Option<v1::PartitionScope>,
}

impl WatchedScope {
    pub(super) fn new(service: Service, prefix: Arc<str>) -> Self {
        Self {
            service,
            prefix,
            checked: None,
            sent: None,
        }
    }

    /// Returns the scope on the first call, and afterwards only when it has changed.
    pub(super) fn take_change(&mut self) -> Option<v1::PartitionScope> {
        let known = self.service.store().info().partition()?.known();
        if self
            .checked
            .as_ref()
            .is_some_and(|checked| Arc::ptr_eq(checked, &known))
        {
            return None;
        }
        self.checked = Some(Arc::clone(&known));
        let scope = of_prefix(&self.service, &self.prefix)?;
        if self.sent.as_ref() == Some(&scope) {
            return None;
        }
        self.sent = Some(scope.clone());
        Some(scope)
    }
}
