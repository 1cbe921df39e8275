//! Follows the assignment of keys to partitions, and hands over the prefixes that an operator moves to another one.

use std::sync::Arc;
use std::time::Duration;

use super::context::error::PREFIX_MOVING;
use super::{Service, ServiceError};
use crate::store::journal::Partition;

/// The interval at which the active server reads the assignment.
const READ_INTERVAL: Duration = Duration::from_millis(400);

impl Service {
    pub(super) async fn follow_assignment(self) {
        let mut earlier = None;
        while let Some(partition) = self.store().partition().filter(|_| !self.shards.context.is_closed()) {
            if self.check_active().is_ok()
                && let Err(error) = self.hand_over_unused(partition).await
            {
                tracing::debug!(%error, "the assignment of the partitions is read again later");
            }
            let known = Arc::clone(&partition.known());
            if earlier
                .replace(Arc::clone(&known))
                .is_none_or(|it| !Arc::ptr_eq(&it, &known))
            {
                let is_moved =
                    |prefix: &str| !prefix.is_empty() && !known.assignment.has_keys(partition.name(), prefix);
                // Each shard knows all watches.
                self.shards
                    .get(0)
                    .end_watches(is_moved, &ServiceError::limit(PREFIX_MOVING, 0));
            }
            self.clock().sleep(READ_INTERVAL).await;
        }
    }

    /// Order: the shards refuse new tickets as soon as the move was read, and are checked after that. The hand-over fails if the assignment
    /// has changed in the meantime, for example because the move was cancelled, or another server has taken over (P2).
    async fn hand_over_unused(&self, partition: &Partition) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let read = partition.read().await?;
        let (mut next, mut moved) = (read.assignment.clone(), Vec::new());
        for (prefix, owner) in &read.assignment.prefixes {
            let Some(target) = owner.moving_to.as_ref().filter(|_| owner.partition == partition.name()) else {
                continue;
            };
            let shards =
                self.read_shards(|_, rules, _| (read.assignment.is_in_use(prefix, rules), rules.last_number()));
            // A pair with `true` is greater than all others.
            if let Some((false, last_token)) = shards.await?.into_iter().max() {
                next.hand_over(prefix, last_token);
                moved.push((prefix, target));
            }
        }
        if !moved.is_empty() {
            partition.replace(&read, next).await?;
        }
        for (prefix, target) in moved {
            tracing::info!(
                prefix,
                partition = target,
                "the prefix belongs to another partition now"
            );
        }
        Ok(())
    }
}
