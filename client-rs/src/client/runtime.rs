//! The runtime of the client's background tasks. It keeps running whatever the caller does, so that locks are unlocked.
//!
//! The tasks run in the caller's runtime if it is multi-threaded. A current-thread runtime only makes progress while
//! somebody blocks on it, and some programs have no runtime at all. In these cases, the client starts its own thread.

use std::future::Future;

use ticketlock_proto::v1::UnlockRequest;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use crate::Error;
use crate::net::connections::Connections;
use crate::net::connector::TransportOptions;
use crate::platform::Dial;

/// A handle to the runtime of the client's tasks. It keeps the runtime alive if the client has started it.
#[derive(Debug)]
pub(crate) struct Background {
    handle: Handle,
    /// Dropped with the last client, guard or lock future. This ends the client's own thread.
    _thread: Option<oneshot::Sender<()>>,
}

impl Background {
    /// Uses `given` if there is one, then the caller's runtime if it is multi-threaded, and otherwise an own thread.
    pub(crate) fn choose(given: Option<Handle>) -> Result<Self, Error> {
        if let Some(handle) = given {
            return Ok(Self { handle, _thread: None });
        }
        match Handle::try_current() {
            Ok(handle) if handle.runtime_flavor() == RuntimeFlavor::MultiThread => Ok(Self { handle, _thread: None }),
            _ => Self::own_thread(),
        }
    }

    fn own_thread() -> Result<Self, Error> {
        let start_error = |error: std::io::Error| Error::Argument(format!("cannot start the client's thread: {error}"));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(start_error)?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel::<()>();
        std::thread::Builder::new()
            .name("ticketlock".to_owned())
            .spawn(move || {
                // An error is expected: it means that the sender was dropped.
                let _ = runtime.block_on(dropped);
            })
            .map_err(start_error)?;
        Ok(Self {
            handle,
            _thread: Some(alive),
        })
    }

    /// Runs `future` to completion, even if the caller stops waiting.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.handle.spawn(future).await.unwrap_or(Err(Error::Closed))
    }

    /// Starts a task and does not wait for it.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        drop(self.handle.spawn(future));
    }
}

/// The endpoints, and everything else that is necessary to connect to them.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    pub urls: Vec<String>,
    pub transport: TransportOptions,
    pub dial: Option<Dial>,
}

/// Sends unlock requests from a new thread. This is the last resort if the client's runtime is shut down while it still
/// has locks. An injected [`Dial`] stops working together with its runtime, so this function does nothing if there is
/// one.
pub(crate) fn unlock_detached(options: ConnectOptions, requests: Vec<UnlockRequest>) {
    if options.dial.is_some() {
        return;
    }
    let unlock = async move {
        let Ok(connections) = Connections::connect(&options.urls, &options.transport, None).await else {
            return;
        };
        for request in requests {
            if let Ok((channel, _)) = connections.unary_channel() {
                // Nobody waits for the result.
                let _ = LockServiceClient::new(channel).unlock(request).await;
            }
        }
    };
    // If no thread can be started, the locks end with their leases.
    let _ = std::thread::Builder::new()
        .name("ticketlock-unlock".to_owned())
        .spawn(move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                runtime.block_on(unlock);
            }
        });
}
