//! Operator calls that control which requests are granted: freezes, pools, promotions and job corrections. Calls that
//! change state use the server's admin socket, or fall back to the client's access token. All of them are safe to
//! retry.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::v1;

use crate::calls::operator::CallPaths;
use crate::client::Client;
use crate::client::state::ClientState;
use crate::net::channel::Channel;
use crate::types::PartitionScope;
use crate::types::control::{
    Freeze, FreezeScope, Frozen, FrozenKeys, KeyQueue, Pool, PoolMember, PoolSize, Promoted, Promotion, Thawed,
};
use crate::types::job_record::{Forget, Forgotten, JobRecord, JobSummary};
use crate::{Error, convert};

const FREEZE: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/Freeze");
const THAW: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/Thaw");
const SET_POOL: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/SetPool");
const SET_MEMBER: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/SetMember");
const REMOVE_POOL: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/RemovePool");
const PROMOTE: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/Promote");
const FORGET: CallPaths = CallPaths::same("/ticketlock.v1.ControlService/Forget");

impl Client {
    /// Freezes a key or prefix: the server grants no new locks on it for `duration` (at most 30 days). Use this to
    /// pause deployments, for example.
    ///
    /// Current holders keep their locks. Waiters see `reason` and the operator name `by`. The result describes the new
    /// freeze, the keys it covers, and any earlier freeze of `scope` that it replaced.
    ///
    /// If the keyspace is partitioned across servers, only the connected server's keys are frozen. [`Frozen::scope`]
    /// lists the other partitions.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond or does not support the
    /// call. With `no_replace`, also fails with `ALREADY_FROZEN` if the same scope is frozen with a different operator
    /// or reason, or with `UNIMPLEMENTED` if the server is too old for that option.
    ///
    /// Fails with `WOULD_SHORTEN_FREEZE` if `scope` is already frozen for longer. Use
    /// [`freeze_at_least`](Self::freeze_at_least) to keep that freeze, or [`shorten_freeze`](Self::shorten_freeze) to
    /// replace it.
    pub async fn freeze_and_report(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        no_replace: bool,
        reason: &str,
        by: &str,
    ) -> Result<Frozen, Error> {
        let request = v1::FreezeRequest {
            no_replace,
            duration: Some(convert::duration_to_wire(duration)),
            ..freeze_request(scope, reason, by)
        };
        self.send_freeze(scope, request).await
    }

    /// Blocks new grants on a key or prefix for `duration`, like [`freeze_and_report`](Self::freeze_and_report), even if
    /// that ends an existing block (a freeze) earlier. No lock is granted in between.
    ///
    /// # Errors
    /// The same errors as `freeze_and_report`, except for `WOULD_SHORTEN_FREEZE`.
    pub async fn shorten_freeze(
        &self,
        scope: &FreezeScope,
        duration: Duration,
        no_replace: bool,
        reason: &str,
        by: &str,
    ) -> Result<Frozen, Error> {
        let request = v1::FreezeRequest {
            no_replace,
            shorten: true,
            duration: Some(convert::duration_to_wire(duration)),
            ..freeze_request(scope, reason, by)
        };
        self.send_freeze(scope, request).await
    }

    /// Blocks new grants on a key or prefix for at least `duration`, without shortening an existing block (a freeze).
    ///
    /// If `scope` is already frozen for longer, that freeze stays in place. Otherwise, this works like
    /// [`freeze_and_report`](Self::freeze_and_report).
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw), and `UNIMPLEMENTED` if the server is too old to support this call.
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
        match self.send_freeze(scope, request).await {
            // A server only complains about the unset `duration` field if it does not support `at_least`.
            Err(error) if error.metadata("field") == Some("duration") => {
                Err(Error::too_old_for("the at_least option (--at-least)"))
            }
            result => result,
        }
    }

    async fn send_freeze(&self, scope: &FreezeScope, request: v1::FreezeRequest) -> Result<Frozen, Error> {
        if request.no_replace {
            self.check_control_option(scope.text(), "the no_replace option (--no-replace)")
                .await?;
        }

        let answer: v1::FreezeResponse = self.operate(FREEZE, scope.text(), request).await?;
        Ok(Frozen {
            freeze: Freeze::new(answer.freeze.unwrap_or_default()),
            is_kept: answer.is_kept,
            replaced: answer.replaced.map(Freeze::new),
            covered: answer.covered.map(FrozenKeys::new),
            scope: answer.scope.map(convert::scope),
        })
    }

    /// Lifts a [freeze](Freeze), an operator's temporary block on new grants, before it expires.
    ///
    /// `scope` must be exactly the key or prefix that was frozen. Other freezes that cover the same keys stay in place.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond or does not support the
    /// call.
    pub async fn thaw(&self, scope: &FreezeScope, reason: &str, by: &str) -> Result<Thawed, Error> {
        let request = v1::ThawRequest {
            prefix: Some(scope.text().to_owned()),
            is_exact: matches!(scope, FreezeScope::Key(_)),
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::ThawResponse = self.operate(THAW, scope.text(), request).await?;
        Ok(Thawed {
            was_frozen: answer.thawed,
            ended: answer.ended.into_iter().map(Freeze::new).collect(),
            remaining: answer.remaining.into_iter().map(Freeze::new).collect(),
            scope: answer.scope.map(convert::scope),
            waiters_total: answer.waiters_total,
            keys_total: answer.keys_total,
            queues: answer.queues.into_iter().map(KeyQueue::new).collect(),
        })
    }

    /// Returns the [freezes](Freeze) that block grants on any key under `prefix`.
    ///
    /// # Errors
    /// Fails if the client lacks the `inspect` permission for the prefix, or the server does not respond or does not
    /// support the call.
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
            all.extend(page.freezes.into_iter().map(Freeze::new));
            if is_complete(&all, offset, page.total) {
                return Ok((all, page.scope.map(convert::scope)));
            }
        }
    }

    /// Creates or updates the pool (a semaphore with named permits) on `key`, even while it is in use. Returns the pool
    /// with its first 20 members.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw).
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
        };
        let answer: v1::SetPoolResponse = self.operate(SET_POOL, key, request).await?;
        Ok(Pool::new(answer.pool.unwrap_or_default()))
    }

    /// Takes a pool member out of service (`is_out` is true), for example for maintenance, or puts it back (`is_out` is
    /// false). Returns the member, or `None` if it does not exist.
    ///
    /// A pool is a semaphore with named permits, called members. A member that is out of service is not granted to
    /// anyone new.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw).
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
        };
        let answer: v1::SetMemberResponse = self.operate(SET_MEMBER, key, request).await?;
        Ok(answer.member.map(PoolMember::new))
    }

    /// Deletes the [pool](Pool) (a semaphore with named permits) on `key`. Returns false if the key has no pool.
    ///
    /// # Errors
    /// `POOL_IN_USE` if a client holds or is waiting for its permits, and the same errors as [`thaw`](Self::thaw).
    pub async fn remove_pool(&self, key: &str, reason: &str, by: &str) -> Result<bool, Error> {
        let request = v1::RemovePoolRequest {
            key: key.to_owned(),
            reason: reason.to_owned(),
            by: by.to_owned(),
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
                return Ok(Some(Pool::new(v1::Pool { members, ..page })));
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
            all.extend(page.pools.into_iter().map(Pool::new));
            if is_complete(&all, offset, page.total) {
                return Ok((all, page.scope.map(convert::scope)));
            }
        }
    }

    /// Moves an urgent request, such as a hotfix, to the front of its queue. It can then get the lock even if an
    /// operator has [blocked new grants](Freeze) for the key.
    ///
    /// `ticket` is the request's ticket number, as listed by [`get`](Self::get). Returns a record of the move and the
    /// requests that were overtaken, or `None` if `ticket` is not waiting for `key`.
    ///
    /// With `skip_overtaken`, the server removes the first 1,000 overtaken requests from the queue. This also requires
    /// the `cancel` permission.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw), and `UNIMPLEMENTED` if the server is too old for `skip_overtaken`.
    pub async fn promote_and_report(
        &self,
        key: &str,
        ticket: u64,
        skip_overtaken: bool,
        reason: &str,
        by: &str,
    ) -> Result<Option<Promoted>, Error> {
        if skip_overtaken {
            self.check_control_option(key, "the skip_overtaken option").await?;
        }

        let request = v1::PromoteRequest {
            skip_overtaken,
            key: key.to_owned(),
            ticket,
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::PromoteResponse = self.operate(PROMOTE, key, request).await?;

        let Some(promotion) = answer.promotion else {
            return Ok(None);
        };
        let waiter = |wire| convert::waiter(wire, convert::UNKNOWN_CAPACITY);
        Ok(Some(Promoted {
            promotion: Promotion::new(promotion),
            is_held: answer.is_held,
            overtaken: answer.overtaken.into_iter().map(waiter).collect(),
            overtaken_total: answer.overtaken_total,
            skipped_total: answer.skipped_total,
            queue: answer.lock.map(KeyQueue::new),
            key_freeze: answer.key_freeze.map(Freeze::new),
        }))
    }

    /// Lets a job run again although the server has recorded a success that would make it skip the job.
    ///
    /// `what` selects a [`once`](crate::LockBuilder::once) ID to clear, or a lower
    /// [`sequence`](crate::LockBuilder::sequence) number to allow. The original run stays in the history, annotated
    /// with `reason` and the operator name `by`.
    ///
    /// # Errors
    /// The same errors as [`thaw`](Self::thaw). It is not an error if no success matches.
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
            corrected: answer.corrected.map(JobSummary::new),
            jobs: answer.jobs.map(JobRecord::new).unwrap_or_default(),
        })
    }

    /// Fails if the server is too old for `no_replace` and `skip_overtaken`, which it would silently ignore. `option`
    /// names the option in the error.
    async fn check_control_option(&self, key: &str, option: &str) -> Result<(), Error> {
        let get_info = |inner: Arc<ClientState>, ()| async move { inner.get_server_info().await };
        let info = self.run_for(key, (), get_info).await?;
        if !may_lack_control_options(&info.version) {
            return Ok(());
        }
        // Probe with an empty `Forget` request, since servers that support these options also support that RPC. They
        // reject the missing key before they check permissions or write an audit record, although they do log the
        // rejection. Every other RPC that could serve as a probe requires the `inspect` permission.
        let answer: Result<v1::ForgetResponse, Error> = self.operate(FORGET, key, v1::ForgetRequest::default()).await;
        match answer {
            Err(error) if error.reason() == "UNIMPLEMENTED" => Err(Error::too_old_for(option)),
            Err(error) if error.reason() != "INVALID_KEY" => Err(error),
            _ => Ok(()),
        }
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

/// Returns true if a server of this version may not support `no_replace` and `skip_overtaken`.
fn may_lack_control_options(version: &str) -> bool {
    ["0.1.", "0.2.", "0.3."].iter().any(|start| version.starts_with(start))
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

#[cfg(test)]
mod tests {
    use super::may_lack_control_options;

    /// Goal: servers newer than 0.3 are not probed, because they would log the probe as a rejected request.
    #[test]
    fn only_old_versions_are_probed() {
        for (version, is_probed) in [("0.3.0", true), ("0.4.0", false), ("0.30.0", false), ("1.0.3", false)] {
            assert_eq!(may_lack_control_options(version), is_probed, "{version}");
        }
    }
}
