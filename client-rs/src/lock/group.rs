//! Locks that are acquired one after the other, and that are only of use together.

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
    /// Watches the locks during the wait for a further one. A group with a single lock does not need it.
    losses: Option<FuturesUnordered<BoxFuture<'static, LostReason>>>,
    /// The locks of the current task, followed by those of the group.
    pub enclosing: Enclosing,
}

impl LockGroup {
    pub(crate) fn new() -> Self {
        Self {
            guards: Vec::new(),
            losses: None,
            enclosing: Enclosing::current(),
        }
    }

    /// Waits for a further lock. Fails as soon as an earlier one is lost.
    pub(crate) async fn add(&mut self, mut request: LockBuilder) -> Result<(), Error> {
        let client = Arc::clone(&request.inner);
        self.enclosing.name_in(&mut request.options, &client);
        let guard = match self.guards.last() {
            None => request.await?,
            Some(previous) => {
                let losses = self.losses.get_or_insert_default();
                losses.push(Box::pin(previous.lost()));
                tokio::select! {
                    biased;
                    granted = request => granted?,
                    Some(reason) = losses.next() => return Err(error_of(reason)),
                }
            }
        };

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
