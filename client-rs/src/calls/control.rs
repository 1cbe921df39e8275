//! Operator calls that control which requests are granted: freezes, pools, promotions and job corrections. Calls that
//! change state use the server's admin socket, or fall back to the client's access token. All of them are safe to
//! retry.

use std::time::Duration;

use ticketlock_proto::v1;

use crate::client::Client;
use crate::net::channel::Channel;
use crate::types::PartitionScope;
use crate::types::control::{Frozen, Pool, PoolMember, PoolSize, Promoted, Thawed};
use crate::types::freeze::{Freeze, FreezeScope};
use crate::types::job_record::{Forget, Forgotten};
use crate::{Error, convert};

const FREEZE: &str = "/ticketlock.v1.ControlService/Freeze";
const THAW: &str = "/ticketlock.v1.ControlService/Thaw";
const SET_POOL: &str = "/ticketlock.v1.ControlService/SetPool";
const SET_MEMBER: &str = "/ticketlock.v1.ControlService/SetMember";
const REMOVE_POOL: &str = "/ticketlock.v1.ControlService/RemovePool";
const PROMOTE: &str = "/ticketlock.v1.ControlService/Promote";
const FORGET: &str = "/ticketlock.v1.ControlService/Forget";

impl Client {
    /// Freezes a key or prefix: the server grants no new locks on it for `duration` (at most 30 days). Use this to
    /// pause deployments, for example.
    ///
    /// Current holders keep their locks. Waiters see `reason` and the operator name `by`. If a freeze with the same
    /// `scope`, `reason` and `by` exists, this call updates it. All other freezes stay as they are.
    ///
    /// If the keyspace is partitioned across servers, only the connected server's keys are frozen. [`Frozen::scope`]
    /// lists the other partitions.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond.
    ///
    /// Fails with `WOULD_SHORTEN_FREEZE` if the update would make your freeze expire earlier. Use
    /// [`freeze_at_least`](Self::freeze_at_least) to keep its expiry, or [`shorten_freeze`](Self::shorten_freeze) to
    /// shorten it.
    pub async fn freeze(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<Frozen, Error> {
        let request = v1::FreezeRequest {
            duration: Some(convert::duration_to_wire(duration)),
            ..freeze_request(scope, reason, by)
        };
        self.send_freeze(scope, request).await
    }

    /// Blocks new grants on a key or prefix for `duration`, like [`freeze`](Self::freeze), even if your existing block
    /// (a freeze) then ends earlier. No lock is granted in between.
    ///
    /// # Errors
    /// The same errors as `freeze`, except for `WOULD_SHORTEN_FREEZE`. If another freeze of `scope` outlasts yours, the
    /// call sets your freeze and then fails with `STILL_FROZEN`.
    pub async fn shorten_freeze(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<Frozen, Error> {
        let request = v1::FreezeRequest {
            shorten: true,
            duration: Some(convert::duration_to_wire(duration)),
            ..freeze_request(scope, reason, by)
        };
        self.send_freeze(scope, request).await
    }

    /// Blocks new grants on a key or prefix for at least `duration`, without shortening an existing block (a freeze).
    ///
    /// If your freeze with the same `scope` and `reason` lasts longer, it stays as it is. Otherwise, this works like
    /// [`freeze`](Self::freeze).
    ///
    /// # Errors
    /// The same errors as [`thaw_by_id`](Self::thaw_by_id).
    pub async fn freeze_at_least(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<Frozen, Error> {
        let request = v1::FreezeRequest {
            at_least: Some(convert::duration_to_wire(duration)),
            ..freeze_request(scope, reason, by)
        };
        self.send_freeze(scope, request).await
    }

    async fn send_freeze(&self, scope: &FreezeScope, request: v1::FreezeRequest) -> Result<Frozen, Error> {
        Ok(convert::control::frozen(
            self.operate(FREEZE, scope.text(), request).await?,
        ))
    }

    /// Lifts your [freeze](Freeze), a temporary block on new grants, before it expires.
    ///
    /// `scope` must be exactly the key or prefix that was frozen, and `by` the name that froze it. Other freezes that
    /// cover the same keys stay in place.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond.
    ///
    /// Fails with `FREEZE_ID_REQUIRED` if `scope` has freezes, but none or several of them are yours. Use
    /// [`thaw_by_id`](Self::thaw_by_id) to select one.
    pub async fn thaw(&self, scope: &FreezeScope, reason: &str, by: &str) -> Result<Thawed, Error> {
        self.send_thaw(scope, None, reason, by).await
    }

    /// Lifts the [freeze](Freeze) of `scope` that has this [`id`](Freeze::id), whichever operator set it.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond.
    pub async fn thaw_by_id(&self, scope: &FreezeScope, id: &str, reason: &str, by: &str) -> Result<Thawed, Error> {
        self.send_thaw(scope, Some(id), reason, by).await
    }

    async fn send_thaw(&self, scope: &FreezeScope, id: Option<&str>, reason: &str, by: &str) -> Result<Thawed, Error> {
        let request = v1::ThawRequest {
            prefix: Some(scope.text().to_owned()),
            is_exact: matches!(scope, FreezeScope::Key(_)),
            reason: reason.to_owned(),
            by: by.to_owned(),
            id: id.map(str::to_owned),
        };
        Ok(convert::control::thawed(
            self.operate(THAW, scope.text(), request).await?,
        ))
    }

    /// Returns the [freezes](Freeze) that block grants on any key under `prefix`.
    ///
    /// # Errors
    /// Fails if the client lacks the `inspect` permission for the prefix, or the server does not respond.
    pub async fn freezes(&self, prefix: &str) -> Result<(Vec<Freeze>, Option<PartitionScope>), Error> {
        let mut all = Vec::new();
        loop {
            let offset = offset_after(&all);
            let request = v1::ListFreezesRequest {
                prefix: prefix.to_owned(),
                offset,
                only_permitted: false,
            };
            let call = |channel: Channel, request| channel.unary("/ticketlock.v1.ControlService/ListFreezes", request);
            let page: v1::ListFreezesResponse = self.query(prefix, request, call).await?;
            all.extend(page.freezes.into_iter().map(convert::keys::freeze));
            if is_complete(&all, offset, page.total) {
                return Ok((all, page.scope.map(convert::scope)));
            }
        }
    }

    /// Creates or updates the pool (a semaphore with named permits) on `key`, even while it is in use. Returns the pool
    /// with its first 20 members.
    ///
    /// # Errors
    /// The same errors as [`thaw_by_id`](Self::thaw_by_id).
    pub async fn set_pool(&self, key: &str, size: PoolSize, reason: &str, by: &str) -> Result<Pool, Error> {
        let (members, capacity) = match size {
            PoolSize::Members(names) => (names, 0),
            PoolSize::Capacity(capacity) => (Vec::new(), capacity),
        };
        let request = v1::SetPoolRequest {
            key: key.to_owned(),
            members,
            capacity,
            reason: reason.to_owned(),
            by: by.to_owned(),
            expected_version: None,
        };
        let answer: v1::SetPoolResponse = self.operate(SET_POOL, key, request).await?;
        Ok(convert::control::pool(answer.pool.unwrap_or_default()))
    }

    /// Takes a pool member out of service (`is_out` is true), for example for maintenance, or puts it back (`is_out` is
    /// false). Returns the member, or `None` if it does not exist.
    ///
    /// A pool is a semaphore with named permits, called members. A member that is out of service is not granted to
    /// anyone new.
    ///
    /// # Errors
    /// The same errors as [`thaw_by_id`](Self::thaw_by_id).
    pub async fn set_member(
        &self,
        key: &str,
        member: &str,
        is_out: bool,
        reason: &str,
        by: &str,
    ) -> Result<Option<PoolMember>, Error> {
        let request = v1::SetMemberRequest {
            key: key.to_owned(),
            member: member.to_owned(),
            is_out: Some(is_out),
            reason: reason.to_owned(),
            by: by.to_owned(),
            expected_version: None,
        };
        let answer: v1::SetMemberResponse = self.operate(SET_MEMBER, key, request).await?;
        Ok(answer.member.map(convert::control::pool_member))
    }

    /// Deletes the [pool](Pool) (a semaphore with named permits) on `key`. Returns false if the key has no pool.
    ///
    /// # Errors
    /// `POOL_IN_USE` if a client holds or is waiting for its permits, and the same errors as [`thaw_by_id`](Self::thaw_by_id).
    pub async fn remove_pool(&self, key: &str, reason: &str, by: &str) -> Result<bool, Error> {
        let request = v1::RemovePoolRequest {
            key: key.to_owned(),
            reason: reason.to_owned(),
            by: by.to_owned(),
            expected_version: None,
        };
        let answer: v1::RemovePoolResponse = self.operate(REMOVE_POOL, key, request).await?;
        Ok(answer.removed)
    }

    /// Returns the pool of a key with all its members, or `None` if it has none. A pool is a semaphore with named
    /// permits, called members.
    ///
    /// # Errors
    /// The same errors as [`freezes`](Self::freezes).
    pub async fn pool(&self, key: &str) -> Result<Option<Pool>, Error> {
        let mut members = Vec::new();
        loop {
            let offset = offset_after(&members);
            let request = v1::GetPoolRequest {
                key: key.to_owned(),
                offset,
            };
            let call = |channel: Channel, request| channel.unary("/ticketlock.v1.ControlService/GetPool", request);
            let answer: v1::GetPoolResponse = self.query(key, request, call).await?;
            let Some(mut page) = answer.pool else { return Ok(None) };
            members.append(&mut page.members);
            if is_complete(&members, offset, page.members_total) {
                return Ok(Some(convert::control::pool(v1::Pool { members, ..page })));
            }
        }
    }

    /// Returns the pools of the keys with this prefix, each with its first 20 members. A pool is a semaphore with named
    /// permits, called members.
    ///
    /// # Errors
    /// The same errors as [`freezes`](Self::freezes).
    pub async fn pools(&self, prefix: &str) -> Result<(Vec<Pool>, Option<PartitionScope>), Error> {
        let mut all = Vec::new();
        loop {
            let offset = offset_after(&all);
            let request = v1::ListPoolsRequest {
                prefix: prefix.to_owned(),
                offset,
                only_permitted: false,
            };
            let call = |channel: Channel, request| channel.unary("/ticketlock.v1.ControlService/ListPools", request);
            let page: v1::ListPoolsResponse = self.query(prefix, request, call).await?;
            all.extend(page.pools.into_iter().map(convert::control::pool));
            if is_complete(&all, offset, page.total) {
                return Ok((all, page.scope.map(convert::scope)));
            }
        }
    }

    /// Moves an urgent request, such as a hotfix, to the front of its queue. It can then get the lock even if an
    /// operator has [blocked new grants](Freeze) for the key.
    ///
    /// `ticket` is the request's ticket number, as listed by [`get`](Self::get). Returns a record of the move and the
    /// requests that were overtaken, which stay queued, or `None` if `ticket` is not waiting for `key`.
    ///
    /// # Errors
    /// The same errors as [`thaw_by_id`](Self::thaw_by_id).
    pub async fn promote(&self, key: &str, ticket: u64, reason: &str, by: &str) -> Result<Option<Promoted>, Error> {
        let request = promote_request(key, ticket, reason, by);
        Ok(convert::control::promoted(self.operate(PROMOTE, key, request).await?))
    }

    /// Moves a request to the front of its queue, like [`promote`](Self::promote), and cancels the first 1,000 requests
    /// that it overtakes. This also requires the `cancel` permission.
    ///
    /// # Errors
    /// The same errors as `promote`.
    pub async fn promote_skip_overtaken(
        &self,
        key: &str,
        ticket: u64,
        reason: &str,
        by: &str,
    ) -> Result<Option<Promoted>, Error> {
        let request = v1::PromoteRequest {
            skip_overtaken: true,
            ..promote_request(key, ticket, reason, by)
        };
        Ok(convert::control::promoted(self.operate(PROMOTE, key, request).await?))
    }

    /// Lets a job run again although the server has recorded a success that would make it skip the job.
    ///
    /// `what` selects a [`once`](crate::LockBuilder::once) ID to clear, or a lower
    /// [`sequence`](crate::LockBuilder::sequence) number to allow. The original run stays in the history, annotated
    /// with `reason` and the operator name `by`.
    ///
    /// # Errors
    /// The same errors as [`thaw_by_id`](Self::thaw_by_id). It is not an error if no success matches.
    pub async fn forget(&self, key: &str, what: &Forget, reason: &str, by: &str) -> Result<Forgotten, Error> {
        let (once, lower_to) = match what {
            Forget::Once(id) => (Some(id.clone()), None),
            Forget::LowerTo(number) => (None, Some(*number)),
        };
        let request = v1::ForgetRequest {
            key: key.to_owned(),
            once,
            lower_to,
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::ForgetResponse = self.operate(FORGET, key, request).await?;
        Ok(Forgotten {
            corrected: answer.corrected.map(convert::jobs::summary),
            jobs: answer.jobs.map(convert::jobs::record).unwrap_or_default(),
        })
    }
}

/// Builds a freeze request without a duration. The caller sets `duration` or `at_least`.
fn freeze_request(scope: &FreezeScope, reason: &str, by: &str) -> v1::FreezeRequest {
    v1::FreezeRequest {
        prefix: Some(scope.text().to_owned()),
        is_exact: matches!(scope, FreezeScope::Key(_)),
        reason: reason.to_owned(),
        by: by.to_owned(),
        ..v1::FreezeRequest::default()
    }
}

fn promote_request(key: &str, ticket: u64, reason: &str, by: &str) -> v1::PromoteRequest {
    v1::PromoteRequest {
        key: key.to_owned(),
        ticket,
        reason: reason.to_owned(),
        by: by.to_owned(),
        skip_overtaken: false,
    }
}

/// Returns the offset of the next page, given the items read so far.
fn offset_after<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).unwrap_or(u32::MAX)
}

/// Returns true if the page just read at `offset` and appended to `items` was the last. An empty page also counts as
/// the last, because the list can shrink between pages.
fn is_complete<T>(items: &[T], offset: u32, total: u32) -> bool {
    let next_offset = offset_after(items);
    let was_page_empty = next_offset == offset;
    next_offset >= total || was_page_empty
}
