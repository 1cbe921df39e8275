//! Keeps the same freezes in all shards.
//!
//! Order: the first shard commits each change before the others copy it, and the operator gets the response after all of them have. If
//! the server fails in between, the copies are made later.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use ticketlock_core::control::{ActiveFreeze, Freeze, Notice, Scope};

use super::ControlError;
use crate::service::shard::Priority;
use crate::service::{Service, ServiceError};
use crate::system::clock::unix_time;

/// Bound: freezes of a server.
pub(crate) const FREEZES_MAX: usize = 1_000;
/// The pause before the copies are made again, if a shard was not available.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The result of [`Service::thaw`].
pub(crate) struct Thawed {
    /// True if the scope had a freeze.
    pub is_found: bool,
    /// The other freezes that overlap the scope.
    pub remaining: Vec<ActiveFreeze>,
}

impl Service {
    /// Freezes a scope from now on, instead of an earlier freeze of the same one.
    pub(crate) async fn freeze(
        &self,
        scope: &Scope,
        notice: Notice,
        duration: Duration,
    ) -> Result<ActiveFreeze, ControlError> {
        let work = async {
            let mut freeze = Freeze::default();
            freeze.scope = scope.clone();
            freeze.notice = notice;
            freeze.duration = duration;
            let start = unix_time();
            freeze.unix_time = start;
            let added = ActiveFreeze::new(Arc::new(freeze), start, self.clock().now());
            let edited = self.edit_freezes(|all| {
                let has_room = all.len() < FREEZES_MAX || all.iter().any(|active| active.freeze.scope == *scope);
                if !has_room {
                    return Err(ControlError::TooManyFreezes);
                }
                // Of two freezes of the same scope, the shards keep the later one in the list.
                all.push(added.clone());
                Ok(added)
            });
            edited.await?
        };
        self.change_definitions(scope, work).await
    }

    /// Ends the freeze of a scope.
    pub(crate) async fn thaw(&self, scope: &Scope) -> Result<Thawed, ControlError> {
        let thawed = self.edit_freezes(|all| {
            let count_before = all.len();
            all.retain(|active| active.freeze.scope != *scope);
            Thawed {
                is_found: all.len() < count_before,
                remaining: self.relevant_freezes(all.clone(), scope),
            }
        });
        self.change_definitions(scope, async { Ok(thawed.await?) }).await
    }

    /// Returns the freezes that overlap a scope, in the order of their scopes.
    pub(crate) async fn freezes(&self, scope: &Scope) -> Result<Vec<ActiveFreeze>, ServiceError> {
        self.check_definitions_present(scope)?;
        let first_shard = self.shards.get(0);
        let read = first_shard.read_and_wait(Priority::Normal, |rules, _| Vec::from_iter(rules.freezes().cloned()));
        let all = read.await?;
        self.pace_reads(all.len() / 16).await;
        Ok(self.relevant_freezes(all, scope))
    }

    /// Keeps the freezes that overlap the scope and apply to some keys of this partition.
    fn relevant_freezes(&self, mut all: Vec<ActiveFreeze>, scope: &Scope) -> Vec<ActiveFreeze> {
        all.retain(|active| active.freeze.scope.overlaps(scope) && self.owns_any(&active.freeze.scope));
        all
    }

    /// Changes the freezes of all shards. The caller holds the mutex of the definitions.
    pub(super) async fn edit_freezes<T>(
        &self,
        edit: impl FnOnce(&mut Vec<ActiveFreeze>) -> T,
    ) -> Result<T, ServiceError> {
        // The caller may fail or be dropped before all shards have their copies.
        self.shards.context.freezes_changed.notify_one();
        self.edit_and_copy(edit).await
    }

    /// Lets `edit` change the freezes of the first shard that have not ended, and then copies the result to all other shards.
    async fn edit_and_copy<T>(&self, edit: impl FnOnce(&mut Vec<ActiveFreeze>) -> T) -> Result<T, ServiceError> {
        let edited = self.shards.get(0).change_and_wait(|rules, now, steps| {
            let mut all = Vec::from_iter(rules.freezes().filter(|active| active.end > now).cloned());
            let result = edit(&mut all);
            rules.set_freezes(&all, now, steps);
            (all, result)
        });
        let (all, result) = edited.await?;
        let others = self.shards.iter().skip(1);
        let copies = others.map(|shard| shard.change_and_wait(|rules, now, steps| rules.set_freezes(&all, now, steps)));
        try_join_all(Vec::from_iter(copies)).await?;
        Ok(result)
    }

    /// Makes the copies after a failed change, and after a shard with freezes was opened. Runs until the service is closed.
    pub(in crate::service) async fn keep_freezes_equal(self) {
        let context = &self.shards.context;
        let mut closed = context.closed.subscribe();
        loop {
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                () = context.freezes_changed.notified() => {}
            }
            while self.copy_if_different().await.is_err() && self.check_active().is_ok() {
                self.clock().sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Copies the freezes of the first shard to all others, unless all have the same ones already.
    async fn copy_if_different(&self) -> Result<(), ServiceError> {
        let _turn = self.shards.context.definitions.lock().await;
        let first_shard = self.shards.get(0);
        let originals = first_shard.peek(|rules| Vec::from_iter(rules.freezes().cloned()))?;
        for shard in self.shards.iter() {
            let is_equal = shard.peek(|rules| {
                let copies = rules.freezes().map(|active| &active.freeze);
                copies.eq(originals.iter().map(|active| &active.freeze))
            })?;
            if !is_equal {
                return self.edit_and_copy(|_| ()).await;
            }
        }
        Ok(())
    }
}
