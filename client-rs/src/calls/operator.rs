//! Operator calls on locks, such as revoking, cancelling and manual holds. They use the server's Unix admin socket, or
//! fall back to the client's access token.

use std::time::{Duration, SystemTime};

use prost::Message;
use ticketlock_proto::v1;

use crate::client::Client;
use crate::client::state::ClientState;
use crate::net::channel::Channel;
use crate::types::ForceUnlockResult;
use crate::{Error, convert};

/// A manual hold: a lock that an operator takes for a fixed time, with no client renewing it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ManualHold {
    /// The ticket number that identifies the hold in [`Client::extend_hold`] and [`Client::release_hold`].
    pub ticket: u64,
    /// True if the lock was granted, or false if the request is queued because the key is in use.
    pub is_held: bool,
    /// When the hold expires, whether granted or still queued, on the server's clock.
    pub until: SystemTime,
    /// True if the key has a pool (a semaphore with named permits), so you can [`reserve`](Client::reserve) single
    /// permits instead of the whole key.
    pub has_pool: bool,
}

/// The result of [`Client::extend_hold`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExtendedHold {
    /// The new expiry time, on the server's clock.
    pub until: SystemTime,
    /// Set if you extended a lock that another operator had taken with [`Client::hold`] or [`Client::reserve`].
    pub foreign: Option<ForeignHold>,
}

/// The result of [`Client::release_hold`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReleasedHold {
    /// Set if you released a lock that another operator had taken with [`Client::hold`] or [`Client::reserve`].
    pub foreign: Option<ForeignHold>,
}

/// Another operator's [manual hold](ManualHold), as it was before this client extended or released it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForeignHold {
    /// The ticket number of the other operator's lock. To learn who took it and why, look up this number in a
    /// [`Client::get`] result from before your change.
    pub ticket: u64,
    /// The original expiry time, on the server's clock.
    pub until: SystemTime,
    /// How long the other operator's lock had left before this client extended or released it.
    pub left: Duration,
    /// The number of reserved pool members, or `None` if the hold covers the whole key. A pool is a semaphore with
    /// named permits, called members.
    pub permits: Option<u32>,
}

impl ForeignHold {
    fn new(wire: v1::ForeignHold) -> Self {
        Self {
            ticket: wire.ticket,
            until: convert::time(wire.until),
            left: wire.time_left.map(convert::duration).unwrap_or_default(),
            permits: (wire.permits > 0).then_some(wire.permits),
        }
    }
}

/// A scheduled revocation: the holder loses the lock at a deadline unless it releases it first.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingRevoke {
    /// The holder's fencing token.
    pub fencing_token: u64,
    /// The name of the operator who requested the revocation.
    pub by: String,
    /// The time left until the lock is revoked.
    pub left: Duration,
}

const FORCE_UNLOCK: &str = "/ticketlock.v1.OperatorService/ForceUnlock";
const CANCEL_TICKET: &str = "/ticketlock.v1.OperatorService/CancelTicket";
const HOLD: &str = "/ticketlock.v1.OperatorService/Hold";
const EXTEND_HOLD: &str = "/ticketlock.v1.OperatorService/ExtendHold";
const RELEASE_HOLD: &str = "/ticketlock.v1.OperatorService/ReleaseHold";
const END_PAUSE: &str = "/ticketlock.v1.ControlService/EndPause";
const FORGET_SERVER: &str = "/ticketlock.v1.ControlService/ForgetServer";

impl ClientState {
    /// Sends an operator RPC without retries, so that it takes effect at most once.
    async fn operate<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let info = self.get_server_info().await?;
        let channel = match self.admin_channel(&info).await {
            Ok(channel) => channel,
            // The socket is unavailable, but the access token may permit the call on the client port.
            Err(_) if self.transport.token.is_some() => self.connections.unary_channel()?.0,
            Err(error) => return Err(error),
        };
        Ok(channel.unary(path, self.with_timeout(request)).await?.into_inner())
    }
}

impl Client {
    /// Sends an operator RPC to the partition that owns `key`, which can also be a prefix.
    pub(crate) async fn operate<Q, A>(&self, path: &'static str, key: &str, request: Q) -> Result<A, Error>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.run_for(key, request, move |inner, request| async move {
            inner.operate(path, request).await
        })
        .await
    }

    /// Makes the connected server grant locks again, ending the safety [pause](crate::ServerInfo::paused_for) that
    /// follows possible data loss. Returns the time that the pause had left, or `None` if there was no pause.
    ///
    /// The server may have forgotten locks that clients are still using. Stop those clients first, or two clients may
    /// hold the same lock.
    ///
    /// # Errors
    /// Fails if `reason` is empty, the client lacks permission to revoke locks on all keys, or the server does not
    /// respond.
    pub async fn end_pause(&self, reason: &str, by: &str) -> Result<Option<Duration>, Error> {
        let request = v1::EndPauseRequest {
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let ended = self.run(move |inner| async move { inner.operate(END_PAUSE, request).await });
        let answer: v1::EndPauseResponse = ended.await?;
        Ok(answer.pause_left.and_then(|left| left.try_into().ok()))
    }

    /// Removes the stopped or missing servers with this host or address from [`ServerInfo::servers`], and returns their
    /// hosts.
    ///
    /// [`ServerInfo::servers`]: crate::ServerInfo::servers
    ///
    /// # Errors
    /// Fails if the client lacks permission to revoke locks on all keys, or the server does not respond.
    pub async fn forget_server(&self, server: &str, by: &str) -> Result<Vec<String>, Error> {
        let request = v1::ForgetServerRequest {
            server: server.to_owned(),
            by: by.to_owned(),
        };
        let forgotten = self.run(move |inner| async move { inner.operate(FORGET_SERVER, request).await });
        let answer: v1::ForgetServerResponse = forgotten.await?;
        Ok(answer.hosts)
    }

    /// Removes a request from the queue and returns its owner name, or `None` if `ticket` is not waiting for `key`. The
    /// waiter receives `reason` and the operator name `by`.
    ///
    /// # Errors
    /// Fails if an argument is malformed or the server does not respond.
    pub async fn cancel_ticket(&self, key: &str, ticket: u64, reason: &str, by: &str) -> Result<Option<String>, Error> {
        let request = v1::CancelTicketRequest {
            key: key.to_owned(),
            ticket,
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::CancelTicketResponse = self.operate(CANCEL_TICKET, key, request).await?;
        Ok(answer.cancelled.then_some(answer.owner))
    }

    /// Immediately revokes the lock with this fencing token. The holder receives `reason` and the operator name `by`.
    ///
    /// # Errors
    /// Fails if an argument is malformed or the server does not respond. It is not an error if the key is held with
    /// another token.
    pub async fn force_unlock(
        &self,
        key: &str,
        token: u64,
        reason: &str,
        by: &str,
    ) -> Result<ForceUnlockResult, Error> {
        self.revoke(key, token, reason, by, Duration::ZERO).await
    }

    /// Asks a holder to release its lock within the given time, and then revokes it like
    /// [`force_unlock`](Self::force_unlock). The holder receives
    /// [`GuardEvent::ReleaseRequested`](crate::GuardEvent::ReleaseRequested).
    ///
    /// # Errors
    /// The same errors as `force_unlock`.
    pub async fn revoke(
        &self,
        key: &str,
        token: u64,
        reason: &str,
        by: &str,
        within: Duration,
    ) -> Result<ForceUnlockResult, Error> {
        let request = v1::ForceUnlockRequest {
            key: key.to_owned(),
            fencing_token: token,
            reason: reason.to_owned(),
            by: by.to_owned(),
            within: Some(convert::duration_to_wire(within)),
        };
        convert::force_unlock(self.operate(FORCE_UNLOCK, key, request).await?)
    }

    /// Returns the holders of `key` that an operator has asked to unlock with [`revoke`](Self::revoke), and how long
    /// each has left. Only the first 100 holders are checked.
    ///
    /// # Errors
    /// Fails if the key is malformed, the client may not inspect it, or the server does not respond.
    pub async fn pending_revokes(&self, key: &str) -> Result<Vec<PendingRevoke>, Error> {
        let request = v1::GetKeyReportRequest { key: key.to_owned() };
        let call = |channel: Channel, request| channel.unary("/ticketlock.v1.OperatorService/GetKeyReport", request);
        let report: v1::GetKeyReportResponse = self.query(key, request, call).await?;
        let pending = report.revokes.into_iter().map(|revoke| PendingRevoke {
            fencing_token: revoke.fencing_token,
            by: revoke.by,
            left: revoke.left.map(convert::duration).unwrap_or_default(),
        });
        Ok(pending.collect())
    }

    /// Locks `key` exclusively for an operator, for example during maintenance. This *manual hold* needs no renewal,
    /// and expires `duration` from now (at most 30 days).
    ///
    /// If the key is in use, the request is queued. Waiters see `reason` and the operator name `by`.
    ///
    /// # Errors
    /// Fails if an argument is invalid, permission is denied, or the server does not respond.
    pub async fn hold(&self, key: &str, duration: Duration, reason: &str, by: &str) -> Result<ManualHold, Error> {
        self.send_hold(key, 0, duration, reason, by).await
    }

    /// Reserves `permits` members of the key's pool (a semaphore with named permits) with a manual
    /// [`hold`](Self::hold). Call [`pool`](Self::pool) to see which members were assigned.
    ///
    /// # Errors
    /// The same errors as `hold`. Also fails if the key has no pool with at least `permits` members.
    pub async fn reserve(
        &self,
        key: &str,
        permits: u32,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<ManualHold, Error> {
        if permits == 0 {
            return Err(Error::Argument("permits: expected at least 1, got 0".to_owned()));
        }
        self.send_hold(key, permits, duration, reason, by).await
    }

    async fn send_hold(
        &self,
        key: &str,
        permits: u32,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<ManualHold, Error> {
        let request = v1::HoldRequest {
            permits,
            key: key.to_owned(),
            duration: Some(convert::duration_to_wire(duration)),
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::HoldResponse = self.operate(HOLD, key, request).await?;
        Ok(ManualHold {
            ticket: answer.ticket,
            is_held: answer.is_held,
            has_pool: answer.has_pool,
            until: convert::time(answer.until),
        })
    }

    /// Makes a lock taken with [`hold`](Self::hold) or [`reserve`](Self::reserve) expire `duration` from now. Returns
    /// the new expiry time, or `None` if the lock was not found.
    ///
    /// `ticket` is the lock's [`ManualHold::ticket`]. You can pass `None` if it is the only such lock that `by` has on
    /// the key.
    ///
    /// # Errors
    /// The same errors as [`hold`](Self::hold).
    pub async fn extend_hold(
        &self,
        key: &str,
        ticket: Option<u64>,
        duration: Duration,
        reason: &str,
        by: &str,
    ) -> Result<Option<ExtendedHold>, Error> {
        let request = v1::ExtendHoldRequest {
            key: key.to_owned(),
            ticket: ticket.unwrap_or_default(),
            duration: Some(convert::duration_to_wire(duration)),
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::ExtendHoldResponse = self.operate(EXTEND_HOLD, key, request).await?;
        Ok(answer.until.map(|until| ExtendedHold {
            until: convert::time(Some(until)),
            foreign: answer.foreign.map(ForeignHold::new),
        }))
    }

    /// Releases a lock taken with [`hold`](Self::hold) or [`reserve`](Self::reserve), or cancels it if it is still
    /// queued. Returns `None` if the lock was not found.
    ///
    /// `ticket` is the lock's [`ManualHold::ticket`]. You can pass `None` if it is the only such lock that `by` has on
    /// the key.
    ///
    /// # Errors
    /// The same errors as [`hold`](Self::hold).
    pub async fn release_hold(
        &self,
        key: &str,
        ticket: Option<u64>,
        reason: &str,
        by: &str,
    ) -> Result<Option<ReleasedHold>, Error> {
        let request = v1::ReleaseHoldRequest {
            key: key.to_owned(),
            ticket: ticket.unwrap_or_default(),
            reason: reason.to_owned(),
            by: by.to_owned(),
        };
        let answer: v1::ReleaseHoldResponse = self.operate(RELEASE_HOLD, key, request).await?;
        let foreign = answer.foreign.map(ForeignHold::new);
        Ok(answer.released.then_some(ReleasedHold { foreign }))
    }
}
