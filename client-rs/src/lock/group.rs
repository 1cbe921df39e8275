//! Locks that are acquired one after the other, and that are only of use together.

use std::future::pending;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::Error;
use crate::lock::LockBuilder;
use crate::lock::enclosing::Enclosing;
use crate::lock::guard::Guard;
use crate::types::LostReason;

/// Dropping the group releases its locks.
pub(crate) struct LockGroup {
    pub guards: Vec<Guard>,
    pub losses: Losses,
    /// The locks of the current task, followed by those of the group.
    pub enclosing: Enclosing,
}

impl LockGroup {
    pub(crate) fn new() -> Self {
        Self {
            guards: Vec::new(),
            losses: Losses::default(),
            enclosing: Enclosing::current(),
        }
    }

    /// Waits for a further lock. Fails as soon as an earlier one is lost.
    pub(crate) async fn add(&mut self, mut request: LockBuilder) -> Result<(), Error> {
        let client = Arc::clone(&request.inner);
        self.enclosing.name_in(&mut request.options, &client);
        let guard = tokio::select! {
            biased;
            granted = request => granted?,
            reason = self.losses.first() => return Err(error_of(reason)),
        };

        self.losses.0.push(Box::pin(guard.lost()));
        self.enclosing.push(client, &guard);
        self.guards.push(guard);
        Ok(())
    }

    /// Waits until all locks are certainly held.
    pub(crate) async fn confirm(&mut self) -> Result<(), Error> {
        // Order: the last grant may still need a round trip, during which an earlier lock can be lost.
        for guard in self.guards.iter().rev() {
            guard.confirmed().await.map_err(error_of)?;
        }
        Ok(())
    }
}

fn error_of(reason: LostReason) -> Error {
    match reason {
        LostReason::Closed => Error::Closed,
        _ => Error::Lost(reason),
    }
}

/// Watches the locks of a group.
#[derive(Default)]
pub(crate) struct Losses(FuturesUnordered<BoxFuture<'static, LostReason>>);

impl Losses {
    /// Waits until one of them is lost. Cancel-safe.
    pub(crate) async fn first(&mut self) -> LostReason {
        match self.0.next().await {
            Some(reason) => reason,
            None => pending().await,
        }
    }
}
