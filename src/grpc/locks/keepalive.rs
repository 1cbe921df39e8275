//! Tells a stream when it has to send an empty message, because proxies end streams without data.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::service::Clock;

/// Measures for how long a stream has had nothing to send. The default timer never expires.
#[derive(Default)]
pub(super) struct QuietTimer {
    limit: Option<(Clock, Duration)>,
    /// Started when the stream has to wait.
    sleep: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl QuietTimer {
    pub(super) fn new(clock: Clock, limit: Duration) -> Self {
        Self {
            limit: Some((clock, limit)),
            sleep: None,
        }
    }

    /// Returns the next item of the stream, or an empty message if `next` has been pending for too long.
    pub(super) fn or_empty<T: Default, E>(
        &mut self,
        next: Poll<Option<Result<T, E>>>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<T, E>>> {
        let (Poll::Pending, Some((clock, limit))) = (&next, self.limit) else {
            self.sleep = None;
            return next;
        };
        let sleep = self
            .sleep
            .get_or_insert_with(|| Box::pin(async move { clock.sleep(limit).await }));
        ready!(sleep.as_mut().poll(context));
        self.sleep = None;
        Poll::Ready(Some(Ok(T::default())))
    }
}
