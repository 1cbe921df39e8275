//! Locks that are acquired in a fixed order, and that are only of use together.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use std::vec;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::Error;
use crate::client::state::ClientState;
use crate::lock::LockBuilder;
use crate::lock::chain::{self, MemberEnd};
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::types::LostReason;

/// Says from when the time limit of each request counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitStart {
    Call,
    PreviousGrant,
}

/// Dropping the group releases its locks.
pub(crate) struct LockGroup<'a> {
    client: &'a ClientState,
    pub guards: Vec<Guard>,
    /// Watches the first locks during the wait for a further one. A group with a single lock does not need it.
    losses: Option<FuturesUnordered<BoxFuture<'static, LostReason>>>,
    /// The locks of the current task, followed by those of the group.
    pub enclosing: Enclosing,
    /// The requests that are not granted yet.
    missing: vec::IntoIter<LockBuilder>,
    wait_start: WaitStart,
    /// The start of the next request's time limit, on the client's clock.
    wait_began: Duration,
    /// False after a chain has ended irregularly.
    uses_chains: bool,
}

impl<'a> LockGroup<'a> {
    pub(crate) fn new(client: &'a ClientState, requests: Vec<LockBuilder>, wait_start: WaitStart) -> Self {
        Self {
            client,
            guards: Vec::with_capacity(requests.len()),
            losses: None,
            enclosing: Enclosing::current(),
            missing: requests.into_iter(),
            wait_start,
            wait_began: client.clock.now(),
            uses_chains: true,
        }
    }

    /// Waits until all locks are certainly held. Fails as soon as one is lost.
    ///
    /// If a key had to wait, `after_wait` can change each request that is still missing.
    pub(crate) async fn acquire(&mut self, after_wait: impl Fn(&mut LockBuilder)) -> Result<(), Error> {
        let mut seen_guards = 0;
        loop {
            let mut new_guards = self.guards.iter().skip(seen_guards);
            if new_guards.any(|guard| !guard.waited().is_zero()) {
                self.missing.as_mut_slice().iter_mut().for_each(&after_wait);
            }
            seen_guards = self.guards.len();

            // Boxed, because the future of each single lock would otherwise have room for it.
            if self.uses_chains && self.missing.len() > 1 && Box::pin(self.add_chain()).await? {
                continue;
            }

            let Some(mut request) = self.missing.next() else { break };
            let client = Arc::clone(&request.inner);
            if request.options.wait_limit().is_some() {
                let now = self.client.clock.now();
                request.options().count_wait_from(self.wait_began, now);
            }
            self.enclosing.name_in(&mut request.options, &client);
            let guard = if self.guards.is_empty() {
                request.await?
            } else {
                self.unless_lost(request.into_future()).await?
            };
            self.push(client, guard);
        }

        // Order: the last grant may still need a round trip, during which an earlier lock can be lost.
        for guard in self.guards.iter().rev() {
            guard.confirmed().await.map_err(error_of)?;
        }
        Ok(())
    }

    /// Sends the next requests as a chain, and adds those that are granted. Returns false if they cannot form one.
    async fn add_chain(&mut self) -> Result<bool, Error> {
        let sent_at = self.client.clock.now();
        let members = chain::send(self.missing.as_slice(), &self.enclosing, self.wait_began);
        if members.is_empty() {
            return Ok(false);
        }

        // Order: no key is requested again before all members have ended, because a later one may still be held.
        for member in members {
            match self.unless_lost(chain::end_of(member, sent_at)).await? {
                MemberEnd::Granted(guard) => {
                    if let Some(request) = self.missing.next() {
                        self.push(request.inner, *guard);
                    }
                }
                MemberEnd::LostPlace => {
                    if let Some(request) = self.missing.as_mut_slice().first_mut() {
                        request.options().has_queued_again = true;
                    }
                }
                MemberEnd::LeftOut => {}
                MemberEnd::Irregular => self.uses_chains = false,
            }
        }
        Ok(true)
    }

    /// Adds a lock that was requested through `client`.
    fn push(&mut self, client: Arc<ClientState>, guard: Guard) {
        self.enclosing.push(client, &guard);
        self.guards.push(guard);
        if self.wait_start == WaitStart::PreviousGrant {
            self.wait_began = self.client.clock.now();
        }
    }

    /// Waits for `answer`, unless a lock of the group is lost before.
    async fn unless_lost<T>(&mut self, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::select! {
            biased;
            answer = answer => answer,
            reason = self.first_loss() => Err(error_of(reason)),
        }
    }

    async fn first_loss(&mut self) -> LostReason {
        let losses = self.losses.get_or_insert_default();
        for guard in self.guards.iter().skip(losses.len()) {
            losses.push(Box::pin(guard.lost()));
        }
        match losses.next().await {
            Some(reason) => reason,
            None => pending().await,
        }
    }
}

fn error_of(reason: LostReason) -> Error {
    match reason {
        LostReason::Closed => Error::Closed,
        _ => Error::Lost(reason),
    }
}
