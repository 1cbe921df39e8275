//! The runtime for the client's background tasks. By default it has its own thread, so that renewals and unlocks
//! proceed whatever the application does. In the application's runtime, even one blocked worker can stall all timers
//! and socket I/O.

use std::cell::Cell;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use ticketlock_proto::v1::UnlockRequest;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Sleep, sleep};

use crate::Error;
use crate::net::connections::Connections;
use crate::net::options::TransportOptions;
use crate::platform::Dial;

/// Bound: the number of background threads across all clients in a process. Additional clients share existing threads.
const THREADS_MAX: usize = 16;

thread_local! {
    /// True on the threads of client-owned runtimes. Checking the thread name is not enough, because an application
    /// could use the same name.
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// All client-owned runtimes in this process.
static STARTED: Mutex<Vec<Weak<Background>>> = Mutex::new(Vec::new());

/// The runtime for a client's background tasks. It lives as long as any client, guard, lock future or stream uses it.
#[derive(Debug)]
pub(crate) struct Background {
    handle: Handle,
    /// `None` if the runtime belongs to the application.
    owned: Option<Runtime>,
}

impl Background {
    /// Uses the application's runtime if one is `given`. Otherwise starts a dedicated runtime, or shares the least used
    /// one if there are already `THREADS_MAX`.
    pub(crate) fn choose(given: Option<Handle>) -> Result<Arc<Self>, Error> {
        if let Some(handle) = given {
            return Ok(Arc::new(Self { handle, owned: None }));
        }

        let mut started = STARTED.lock().unwrap_or_else(PoisonError::into_inner);
        started.retain(|background| background.strong_count() > 0);
        if started.len() >= THREADS_MAX
            && let Some(least_used) = started.iter().min_by_key(|background| background.strong_count())
            && let Some(background) = least_used.upgrade()
        {
            return Ok(background);
        }

        let background = Arc::new(Self::start()?);
        started.push(Arc::downgrade(&background));
        Ok(background)
    }

    fn start() -> Result<Self, Error> {
        // Use a multi-thread runtime with one worker. Unlike a current-thread runtime, it lets the application's
        // callbacks call `block_in_place`.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("ticketlock")
            .on_thread_start(|| IS_CLIENT_THREAD.set(true))
            .enable_all()
            .build()
            .map_err(|error| Error::Argument(format!("failed to start the client's background thread: {error}")))?;
        Ok(Self {
            handle: runtime.handle().clone(),
            owned: Some(runtime),
        })
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs `future` to completion, even if the caller stops waiting.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        future: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.handle.spawn(future).await.unwrap_or(Err(Error::Closed))
    }

    /// Returns a timer that any task can await, even if its own runtime has no timers.
    pub(crate) fn timer(&self, duration: Duration) -> Sleep {
        let _entered = self.handle.enter();
        sleep(duration)
    }

    /// Spawns a task without waiting for it.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        drop(self.handle.spawn(future));
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.owned.take() {
            // Do not wait for the worker thread: this drop can run inside an async task, even one on this runtime.
            runtime.shutdown_background();
        }
    }
}

/// Returns true on the thread of a client-owned runtime, for example inside an `on_queued` callback.
pub(crate) fn is_client_thread() -> bool {
    IS_CLIENT_THREAD.get()
}

/// The endpoints and the settings needed to connect to them.
#[derive(Clone)]
pub(crate) struct ConnectOptions {
    pub urls: Vec<String>,
    pub transport: TransportOptions,
    pub dial: Option<Dial>,
}

/// Sends unlock requests from a new thread, as a last resort when the client's runtime shuts down while locks are still
/// held. Does nothing with a custom [`Dial`], which stops working when its runtime shuts down.
pub(crate) fn unlock_on_new_thread(mut options: ConnectOptions, requests: Vec<UnlockRequest>) {
    if options.dial.is_some() {
        return;
    }
    options.transport.is_reconnect = true;
    let unlock = async move {
        let Ok(connections) = Connections::connect(&options.urls, &options.transport, None).await else {
            return;
        };
        for request in requests {
            if let Ok((channel, _)) = connections.unary_channel() {
                // Best effort: no caller is waiting for the result.
                let _ = LockServiceClient::new(channel).unlock(request).await;
            }
        }
    };
    // If the thread cannot be spawned, the locks expire with their leases.
    let _ = std::thread::Builder::new()
        .name("ticketlock-unlock".to_owned())
        .spawn(move || {
            if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
                runtime.block_on(unlock);
            }
        });
}
