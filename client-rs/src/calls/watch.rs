//! Watches, which stream changes to all keys under a prefix.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio_stream::Stream;
use tonic::Streaming;

use crate::client::Client;
use crate::client::runtime::Background;
use crate::client::state::ClientState;
use crate::net::connections::CountedChannel;
use crate::types::PartitionScope;
use crate::types::watch_events::WatchEvent;
use crate::{Error, convert};

impl Client {
    /// Streams a snapshot of the keys under `prefix`, followed by their changes. The watch does not reconnect. To track
    /// one key's holders through outages, use [`follow`](Self::follow).
    ///
    /// # Errors
    /// Fails if the prefix is malformed, a limit is reached, or the server does not respond.
    pub async fn watch(&self, prefix: &str) -> Result<Watch, Error> {
        self.run_for(prefix, prefix.to_owned(), Watch::open).await
    }
}

/// A [`Stream`] of changes to the keys under a prefix. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watch {
    events: Streaming<v1::WatchLocksResponse>,
    scope: Option<PartitionScope>,
    pub(super) connection: CountedChannel,
    /// Keeps the client's runtime, and with it the stream, alive after the client is dropped.
    _background: Arc<Background>,
}

impl Watch {
    pub(super) async fn open(client: Arc<ClientState>, prefix: String) -> Result<Self, Error> {
        let call = |channel| {
            let request = v1::WatchLocksRequest {
                prefix: prefix.clone(),
                keepalive: true,
            };
            async move { LockServiceClient::new(channel).watch_locks(request).await }
        };
        let (events, connection) = match client.read_through_socket(&prefix, call).await? {
            Some((events, socket)) => (events, CountedChannel::new(socket)),
            None => client.open_stream(client.call_timeout, call).await?,
        };
        Ok(Self {
            events,
            scope: None,
            connection,
            _background: Arc::clone(&client.background),
        })
    }

    /// Tells you which keys this watch misses if the keyspace is split across servers: it sees only its own server's
    /// partition.
    ///
    /// Returns `None` if the keyspace is not partitioned, or until [`next`](Self::next) has returned the first event.
    /// `next` updates the value when watched keys move to another partition.
    #[must_use]
    pub fn scope(&self) -> Option<&PartitionScope> {
        self.scope.as_ref()
    }

    /// Returns the next event, or `None` after the server has ended the watch normally.
    ///
    /// # Errors
    /// Fails if the connection is lost or the server ends the watch with an error. The watch is then over.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(message) = ready!(Pin::new(&mut self.events).poll_next(context)) {
            let mut message = message?;
            if let Some(scope) = message.scope.take() {
                self.scope = Some(convert::scope(scope));
            }
            // Skip event types that this client version does not recognize.
            if let Some(event) = convert::events::watch_event(message) {
                return Poll::Ready(Some(Ok(event)));
            }
        }
        Poll::Ready(None)
    }
}
