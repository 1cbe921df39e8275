//! A server inside of an application process.
//!
//! Its clients are the usual clients, and are connected by in-memory pipes or over loopback. So tests and
//! single-process applications have the same rules, limits and errors as with a separate server.
//! [The crate's page](crate) has an example.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::platform::{self, Dial, Io};
use ticketlock_client::{Client, ClientBuilder};

use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};
use tokio::sync::{mpsc, watch};

use crate::config::values::StoreUrl;
use crate::config::{AdminAccess, ServerConfig};
use crate::grpc::connection::{Accepted, Listen, Peer};
use crate::launch::{Instance, LaunchError, OpenStore, StoreOptions};
use crate::service::Clock;
use crate::store::BoxFuture;

/// Bound: unread bytes per direction of a connection.
const PIPE_BYTES: usize = 256 * 1024;

/// Why an embedded server could not be started. The message describes the problem.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EmbeddedError(StartError);

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    Launch(#[from] LaunchError),
    #[error("cannot use the listener: {0}")]
    Listener(#[from] io::Error),
    #[error(
        "cannot listen on {0}: an embedded server has no TLS or authentication, so it only accepts a loopback address; \
         bind to 127.0.0.1, or run `ticketlock serve` for clients on other hosts"
    )]
    NotLoopback(SocketAddr),
}

/// An embedded server. It runs until [`Embedded::stop`] is called, the tokio runtime in which it was created ends, or
/// this object, its clones and all clients are dropped.
///
/// If that runtime is multi-threaded, the server has its own threads, so it renews locks while the application blocks
/// its workers. In a current-thread runtime, whose time a test can pause, it only runs when that runtime does.
#[derive(Clone)]
pub struct Embedded {
    endpoint: String,
    /// Opens a connection. Holding this closure also keeps the server running.
    dial: Dial,
    control: Arc<ServerControl>,
}

/// The server stops when this is dropped.
struct ServerControl {
    stop: watch::Sender<bool>,
    stopped: watch::Receiver<bool>,
}

/// A runtime that can be dropped from an async task. Dropping it waits for its threads, so that the store's directory
/// is unlocked afterwards.
struct ServerRuntime(Option<Runtime>);

impl Drop for ServerRuntime {
    fn drop(&mut self) {
        // Tokio does not allow a blocking runtime shutdown inside a task, so drop it on another thread.
        let runtime = self.0.take();
        let _ = std::thread::spawn(move || drop(runtime)).join();
    }
}

impl std::fmt::Debug for Embedded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Embedded").finish_non_exhaustive()
    }
}

impl Embedded {
    /// Starts a server with a memory store. All locks are lost when the server stops.
    ///
    /// # Errors
    /// Returns an error if the server cannot be started.
    pub async fn memory() -> Result<Self, EmbeddedError> {
        Self::on_own_threads(Self::start(StoreUrl::Memory, Entrance::pipes())).await
    }

    /// Like [`memory`](Self::memory), but serves `listener`, so that any client on this host can connect to
    /// `http://ADDRESS`. Such connections do not keep the server running, so keep the returned value.
    ///
    /// Other users of this host can connect too, so the server has the same access rules as `ticketlock serve`
    /// without an access file.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    /// let url = format!("http://{}", listener.local_addr()?);
    /// let server = ticketlock::Embedded::listen(listener).await?;
    ///
    /// let client = ticketlock_client::Client::connect(&url).await?;
    /// let _guard = client.lock("jobs/nightly").await?;
    /// let other = server.client().connect().await?;
    /// assert!(other.try_lock("jobs/nightly").await.is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns an error if the listener's address is not a loopback address, or if the server cannot be started.
    pub async fn listen(listener: TcpListener) -> Result<Self, EmbeddedError> {
        // Move the socket to the server's runtime, so that it accepts connections while the application's is blocked.
        let socket = listener.into_std();
        Self::on_own_threads(async { Self::start(StoreUrl::Memory, Entrance::loopback(socket?)?).await }).await
    }

    /// Starts a server with a file store in this directory. Locks are kept after a crash or a restart. Only one process
    /// can use a directory at a time.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be used, or if the server cannot be started.
    pub async fn file(dir: &Path) -> Result<Self, EmbeddedError> {
        Self::on_own_threads(Self::start(StoreUrl::File(dir.to_owned()), Entrance::pipes())).await
    }

    /// Runs `starting`, and thus all tasks of the server, in a new runtime if the current one is multi-threaded.
    async fn on_own_threads(
        starting: impl Future<Output = Result<Self, StartError>> + Send + 'static,
    ) -> Result<Self, EmbeddedError> {
        let application = Handle::current();
        if application.runtime_flavor() != RuntimeFlavor::MultiThread {
            return starting.await.map_err(EmbeddedError);
        }

        let built = Builder::new_multi_thread()
            .worker_threads(application.metrics().num_workers())
            .thread_name("ticketlock-server")
            .enable_all()
            .build();
        let runtime = match built {
            Ok(runtime) => runtime,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to start the embedded server's threads; using the application's runtime instead"
                );
                return starting.await.map_err(EmbeddedError);
            }
        };

        let starting = runtime.spawn(starting);
        let runtime = ServerRuntime(Some(runtime));
        let server = match starting.await {
            Ok(started) => started.map_err(EmbeddedError)?,
            // Nothing cancels the task while its runtime exists.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };

        // This task owns the server's runtime. If the application's runtime shuts down, it drops the task, which stops
        // the server too.
        let mut stopped = server.control.stopped.clone();
        application.spawn(async move {
            let _ = stopped.wait_for(|stopped| *stopped).await;
            drop(runtime);
        });
        Ok(server)
    }

    async fn start(store: StoreUrl, entrance: Entrance) -> Result<Self, StartError> {
        let Entrance {
            listener,
            endpoint,
            dial,
            admin,
        } = entrance;
        let config = ServerConfig {
            metrics: false,
            admin,
            ..ServerConfig::default()
        };
        let store = OpenStore::open(StoreOptions::new(store)).await?;
        let instance = Instance::start(store, config).await?;

        let (stop, mut stop_requested) = watch::channel(false);
        let (done, stopped) = watch::channel(false);
        tokio::spawn(async move {
            // This returns an error when the server and all clients were dropped.
            let shutdown = async move { drop(stop_requested.wait_for(|stop| *stop).await) };
            match instance.run(listener, Vec::new(), Box::pin(shutdown)).await {
                Ok(()) => {}
                Err(LaunchError::StoreFailed(error)) => {
                    tracing::error!(error, "the embedded server stopped because its store failed");
                }
                Err(error) => tracing::error!(%error, "the embedded server stopped because of an error"),
            }
            done.send_replace(true);
        });

        let control = Arc::new(ServerControl { stop, stopped });
        let keeps_running = Arc::clone(&control);
        let dial: Dial = Arc::new(move |host, port| {
            // Capture `control`, so that each client keeps the server running for as long as it holds this closure.
            let _keeps_running = &keeps_running;
            dial(host, port)
        });
        Ok(Self {
            endpoint,
            dial,
            control,
        })
    }

    /// Returns a builder for a client of this server. The endpoint is already set, and other endpoints have no effect.
    #[must_use]
    pub fn client(&self) -> ClientBuilder {
        Client::builder().endpoint(&self.endpoint).dial(Arc::clone(&self.dial))
    }

    /// Like [`client`](Self::client), for a test that pauses Tokio's clock, as `#[tokio::test(start_paused = true)]`
    /// does. The client runs on the current runtime and measures leases with its clock.
    ///
    /// A paused clock jumps ahead whenever the runtime is idle. An ordinary client, which has its own thread and uses
    /// the system clock, cannot keep up with it, and loses locks at random.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    #[must_use]
    pub fn paused_time_client(&self) -> ClientBuilder {
        let clock = RuntimeClock(Clock::new());
        self.client().clock(Arc::new(clock)).runtime(Handle::current())
    }

    /// True if the server has stopped: by [`Embedded::stop`], after a failure, or with its runtime.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        let stopped = &self.control.stopped;
        *stopped.borrow() || stopped.has_changed().is_err()
    }

    /// Shuts the server down, and waits until this is complete. Calls in progress are completed, and clients are
    /// notified.
    pub async fn stop(&self) {
        self.control.stop.send_replace(true);
        // This returns an error if the task has ended with its runtime.
        let _ = self.control.stopped.clone().wait_for(|stopped| *stopped).await;
    }
}

/// How clients reach an embedded server.
struct Entrance {
    listener: Box<dyn Listen>,
    endpoint: String,
    dial: Dial,
    admin: AdminAccess,
}

impl Entrance {
    fn pipes() -> Self {
        let (connect, connections) = mpsc::unbounded_channel();
        let dial: Dial = Arc::new(move |_, _| {
            let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
            let connected = match connect.send(server_end) {
                Ok(()) => Ok(Box::new(client_end) as Box<dyn Io>),
                Err(_) => Err(io::Error::new(
                    io::ErrorKind::ConnectionRefused,
                    "the embedded server has stopped",
                )),
            };
            Box::pin(std::future::ready(connected))
        });
        Self {
            listener: Box::new(PipeListener(connections)),
            endpoint: "http://embedded:8476".to_owned(),
            dial,
            admin: AdminAccess::AllClients,
        }
    }

    fn loopback(socket: std::net::TcpListener) -> Result<Self, StartError> {
        let listener = TcpListener::from_std(socket)?;
        let address = listener.local_addr()?;
        if !listener.has_loopback_address() {
            return Err(StartError::NotLoopback(address));
        }

        let dial: Dial = Arc::new(move |_, _| {
            Box::pin(async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream) as Box<dyn Io>)
            })
        });
        Ok(Self {
            listener: Box::new(listener),
            endpoint: format!("http://{address}"),
            dial,
            admin: AdminAccess::UserSocket,
        })
    }
}

/// Gives a client the server's clock, which follows the runtime's clock in a test that pauses it.
struct RuntimeClock(Clock);

impl platform::Clock for RuntimeClock {
    fn now(&self) -> Duration {
        self.0.uptime()
    }
}

/// Accepts the in-memory connections of the clients.
struct PipeListener(mpsc::UnboundedReceiver<DuplexStream>);

impl Listen for PipeListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            match self.0.recv().await {
                Some(pipe) => Ok((Box::new(pipe) as _, Peer::Unknown)),
                // The server and all clients were dropped, so the server stops soon.
                None => std::future::pending().await,
            }
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "an embedded server has no network address",
        ))
    }
}
