//! The builder that configures a client and connects it.

use std::fmt;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use rustls::ClientConfig;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::codegen::http::header::{AUTHORIZATION, USER_AGENT};

use crate::Error;
use crate::client::Client;
use crate::client::runtime::Background;
use crate::client::state::ClientState;
use crate::clock::BootClock;
use crate::net::connections::Connections;
use crate::net::connector::HTTPS;
use crate::net::lookups::Resolver;
use crate::net::options::TransportOptions;
use crate::net::proxy::ProxySettings;
use crate::net::tls::{ClientTls, Encryption};
use crate::net::token::{ClientToken, TokenSource};
use crate::net::token_function::TokenFunction;
use crate::net::{environment, fallback, headers};
use crate::platform::{Clock, Dial, OsRandom, Random, Resolve};
use crate::session::Session;

/// Configures a [`Client`].
///
/// ```no_run
/// # async fn f() -> Result<(), ticketlock_client::Error> {
/// let client = ticketlock_client::Client::builder()
///     .endpoints(["http://lock-a:8476", "http://lock-b:8476"])
///     .owner("node-7")
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
pub struct ClientBuilder {
    endpoints: Vec<String>,
    owner: Option<String>,
    /// [`connect`](Self::connect) completes its credentials.
    transport: TransportOptions,
    tls: ClientTls,
    tls_config: Option<ClientConfig>,
    token_function: Option<TokenSource>,
    call_timeout: Option<Duration>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    dial: Option<Dial>,
    handle: Option<Handle>,
    plain_streams: bool,
    follows_partitions: bool,
    uses_environment: bool,
    retry_for: Duration,
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            owner: None,
            transport: TransportOptions {
                keepalive_interval: Duration::from_secs(10),
                keepalive_timeout: Duration::from_secs(5),
                connect_timeout: Duration::from_secs(5),
                lookup_timeout: LOOKUP_TIMEOUT,
                accepts_standby: false,
                reads_as_operator: false,
                tls: Arc::default(),
                token: None,
                headers: Arc::default(),
                resolver: Resolver::System,
                expected_store: Arc::default(),
                proxy: None,
                user_agent: concat!("ticketlock-rust/", env!("CARGO_PKG_VERSION")).to_owned(),
            },
            tls: ClientTls::default(),
            tls_config: None,
            token_function: None,
            call_timeout: None,
            clock: Arc::new(BootClock),
            random: Arc::new(OsRandom),
            dial: None,
            handle: None,
            plain_streams: false,
            follows_partitions: false,
            uses_environment: false,
            retry_for: Duration::ZERO,
        }
    }
}

impl ClientBuilder {
    /// Takes the settings that this builder does not get otherwise from the environment, as the clients for other
    /// languages do. By default, the client reads none of these variables. An empty variable counts as missing.
    ///
    /// | variables | setting |
    /// |---|---|
    /// | `TICKETLOCK_ENDPOINT` | [`endpoints`](Self::endpoints), separated by commas |
    /// | `TICKETLOCK_TOKEN` | [`token`](Self::token) |
    /// | `TICKETLOCK_TOKEN_FILE` | [`token_file`](Self::token_file), if `TICKETLOCK_TOKEN` is missing |
    /// | `TICKETLOCK_CA`, `TICKETLOCK_CERT`, `TICKETLOCK_CERT_KEY` | the files of [`tls`](Self::tls) |
    /// | the first of `grpc_proxy`, `https_proxy`, `HTTPS_PROXY`, `http_proxy` | the URL of an HTTP proxy |
    /// | the first of `no_grpc_proxy`, `no_proxy`, `NO_PROXY` | the names, addresses and ranges that need no proxy |
    ///
    /// The URL of a proxy has the form `http://[USER:PASSWORD@]HOST[:PORT]`. Loopback never needs a proxy.
    ///
    /// If the proxy fails, or has not opened a tunnel within a second, the client also tries to reach the server
    /// directly. [`connect`](Self::connect) returns [`Error::Argument`] if a variable with credentials cannot be used.
    #[must_use]
    pub fn use_environment(mut self) -> Self {
        self.uses_environment = true;
        self.proxy_from_environment()
    }

    /// Adds an endpoint of the form `http://HOST:PORT` or `https://HOST[:PORT]`, whose default port is 443. Endpoints
    /// are tried in order. Default: `http://127.0.0.1:8476`.
    #[must_use]
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.endpoints.push(endpoint.into());
        self
    }

    /// Adds several endpoints, which are tried in order.
    #[must_use]
    pub fn endpoints<I: IntoIterator<Item = S>, S: Into<String>>(mut self, endpoints: I) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Changes the settings for endpoints of the form `https://HOST:PORT`. By default, the certificates of the
    /// operating system are trusted.
    #[must_use]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.tls = tls;
        self
    }

    /// Encrypts with the application's own settings of rustls 0.23, instead of the files of [`tls`](Self::tls). The
    /// client sets ALPN and the name of the server itself.
    #[must_use]
    pub fn tls_config(mut self, config: ClientConfig) -> Self {
        self.tls_config = Some(config);
        self
    }

    /// Identifies this client with a token. It is only sent over encrypted connections, or to this machine.
    ///
    /// # Errors
    /// [`Error::Argument`] if the token contains invalid characters.
    pub fn token(mut self, token: &str) -> Result<Self, Error> {
        self.transport.token = Some(TokenSource::Stored(ClientToken::new(token)?));
        Ok(self)
    }

    /// Same as [`token`](Self::token), with a file that contains the token. The file can be replaced at any time.
    ///
    /// # Errors
    /// [`Error::Argument`] if the file cannot be read.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Result<Self, Error> {
        self.transport.token = Some(TokenSource::Stored(ClientToken::from_file(path.into())?));
        Ok(self)
    }

    /// Gets the token from a function, instead of [`token`](Self::token) or [`token_file`](Self::token_file).
    ///
    /// The function is called for each call and each new stream, so it should cache its token. It runs in the runtime
    /// that renews the locks, so it must not block its thread. If it fails, or needs more than half a second, the
    /// client uses the previous token. It drops a call after 10 s. The client never shows the function's error, which
    /// can contain secrets, so log it in the function.
    ///
    /// ```no_run
    /// # async fn ask_vault() -> std::io::Result<String> { Ok(String::new()) }
    /// let builder = ticketlock_client::Client::builder().token_function(|| async { ask_vault().await });
    /// ```
    #[must_use]
    pub fn token_function<F, E>(mut self, function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
    {
        let function = TokenFunction::new(Box::new(move || {
            let token = function();
            Box::pin(async move { token.await.ok() })
        }));
        self.token_function = Some(TokenSource::Function(Arc::new(function)));
        self
    }

    /// Adds a header to all calls and streams, for example for a gateway. Unlike a token, it is also sent to an
    /// endpoint without encryption. A later header replaces an earlier one with the same name. A `user-agent` is
    /// appended to that of the client.
    ///
    /// # Errors
    /// [`Error::Argument`] if the name or the value is invalid, or if HTTP/2 or gRPC reserves the name.
    pub fn header(mut self, name: &str, value: &str) -> Result<Self, Error> {
        let parsed_name = headers::parse_name(name)?;
        let value = headers::parse_value(name, value)?;
        Arc::make_mut(&mut self.transport.headers).insert(parsed_name, value);
        Ok(self)
    }

    /// Sets the owner name, which is shown to everyone who waits for the same lock. Default: the host name, the process
    /// id and a random part.
    #[must_use]
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Sets the time after which a silent connection is pinged, and the timeout for the response. Default: 10 s and 5
    /// s.
    #[must_use]
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.transport.keepalive_interval = interval;
        self.transport.keepalive_timeout = timeout;
        self
    }

    /// Limits the time to find a server. It is divided among the endpoints. A server that accepts the connection but
    /// does not respond counts as down. Default: 5 s, or up to 13 s if the lookup of a host name is slow.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.transport.connect_timeout = timeout;
        self.transport.lookup_timeout = timeout;
        self
    }

    /// Waits for slow lookups as by default, despite an earlier [`connect_timeout`](Self::connect_timeout), but not
    /// beyond `limit`. The command `ticketlock` has timeouts that its user has not stated.
    #[doc(hidden)]
    #[must_use]
    pub fn wait_for_lookups(mut self, limit: Option<Duration>) -> Self {
        self.transport.lookup_timeout = limit
            .unwrap_or(LOOKUP_TIMEOUT)
            .clamp(LOOKUP_TIMEOUT_MIN, LOOKUP_TIMEOUT);
        self
    }

    /// Also connects to a standby server, instead of searching for the active one. It only accepts calls about itself,
    /// such as [`Client::drain`]. Default: false.
    #[must_use]
    pub fn accept_standby(mut self, accept: bool) -> Self {
        self.transport.accepts_standby = accept;
        self
    }

    /// On the machine of the server, lets root and the server's user read keys without the permission `inspect`. Such
    /// queries use the socket for operators. Each query on that machine then costs a further call. Default: false.
    #[must_use]
    pub fn read_as_operator(mut self, is_enabled: bool) -> Self {
        self.transport.reads_as_operator = is_enabled;
        self
    }

    /// Lets [`connect`](Self::connect) retry for this long if no server can be reached. Default: no retries.
    #[must_use]
    pub fn retry_for(mut self, duration: Duration) -> Self {
        self.retry_for = duration;
        self
    }

    /// Limits the time of each call that does not wait in a queue. Default: 5 s, without the wait for a slow lookup.
    #[must_use]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = Some(timeout);
        self
    }

    /// Uses one stream for each lock instead of one session for all locks. Use this for proxies that do not support
    /// long bidirectional streams. It costs about ten times as much per lock.
    #[must_use]
    pub fn plain_streams(mut self, plain: bool) -> Self {
        self.plain_streams = plain;
        self
    }

    /// Sends calls for the keys of other partitions to the servers that `WRONG_PARTITION` names, so that a prefix can
    /// be moved without a new configuration. They receive the same credentials, but an encrypted client never follows
    /// to a plain address. Lists and watches still cover only one partition. Default: false.
    #[must_use]
    pub fn follow_partitions(mut self, follow: bool) -> Self {
        self.follows_partitions = follow;
        self
    }

    /// Uses the proxy that the environment names, but no other variables. The command `ticketlock` reads those itself.
    #[doc(hidden)]
    #[must_use]
    pub fn proxy_from_environment(mut self) -> Self {
        self.transport.proxy = ProxySettings::from_environment();
        self
    }

    /// Replaces the name and the version with which the client introduces itself.
    #[doc(hidden)]
    #[must_use]
    pub fn user_agent(mut self, user_agent: &str) -> Self {
        user_agent.clone_into(&mut self.transport.user_agent);
        self
    }

    /// Replaces the clock, for example in a simulation.
    #[doc(hidden)]
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Replaces the source of random numbers.
    #[doc(hidden)]
    #[must_use]
    pub fn random(mut self, random: Arc<dyn Random>) -> Self {
        self.random = random;
        self
    }

    /// Replaces the function that opens connections. It receives host names, unless [`resolve`](Self::resolve) is
    /// called afterwards.
    #[doc(hidden)]
    #[must_use]
    pub fn dial(mut self, dial: Dial) -> Self {
        self.dial = Some(dial);
        self.transport.resolver = Resolver::Dial;
        self
    }

    /// As [`dial`](Self::dial), but the client looks up host names, and the function receives addresses.
    #[doc(hidden)]
    #[must_use]
    pub fn dial_addresses(mut self, dial: Dial) -> Self {
        self.dial = Some(dial);
        self
    }

    /// Replaces the function that finds the addresses of a host name.
    #[doc(hidden)]
    #[must_use]
    pub fn resolve(mut self, resolve: Resolve) -> Self {
        self.transport.resolver = Resolver::Function(resolve);
        self
    }

    /// Runs all of the client's tasks in this runtime, instead of on a thread of the client. This saves two switches
    /// between threads for each call. The runtime needs timers and I/O.
    ///
    /// Locks are then only renewed while that runtime makes progress. A single task that blocks its thread for two
    /// thirds of a lease can lose them, even if other workers are idle. If the runtime ends, the client is closed.
    ///
    /// ```no_run
    /// # async fn f() -> Result<(), ticketlock_client::Error> {
    /// let runtime = tokio::runtime::Handle::current();
    /// let client = ticketlock_client::Client::builder().runtime(runtime).connect().await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn runtime(mut self, handle: Handle) -> Self {
        self.handle = Some(handle);
        self
    }

    /// Connects to the first endpoint that responds. The client gets a thread outside of the caller's
    /// [`runtime`](Self::runtime), so that it can always renew and unlock its locks.
    ///
    /// # Errors
    /// [`Error::Connect`] if no server responds, [`Error::Argument`] if an endpoint, the owner or a certificate is
    /// invalid, or if two settings exclude each other.
    pub async fn connect(mut self) -> Result<Client, Error> {
        let owner = self.complete_settings()?;
        let background = Background::choose(self.handle.take())?;
        let urls = self.endpoints.clone();
        let connecting = connect_with_retries(urls, self.transport.clone(), self.dial.clone(), self.retry_for);
        let connections = background.run(connecting).await?;
        Ok(self.into_client(owner, background, connections))
    }

    /// Returns a client that connects with its first call, so that a service can start while no server responds. Until
    /// one does, calls behave as during any outage.
    ///
    /// # Errors
    /// [`Error::Argument`], as for [`connect`](Self::connect).
    pub fn connect_lazy(mut self) -> Result<Client, Error> {
        let owner = self.complete_settings()?;
        let background = Background::choose(self.handle.take())?;
        let connections = Connections::new(&self.endpoints, &self.transport, self.dial.clone())?;
        Ok(self.into_client(owner, background, connections))
    }

    /// Adds the environment and the defaults to the settings, and checks them. Returns the owner.
    fn complete_settings(&mut self) -> Result<String, Error> {
        if self.uses_environment && self.endpoints.is_empty() {
            self.endpoints = environment::endpoints();
        }
        self.choose_token()?;
        self.choose_encryption()?;
        if let Some(own) = Arc::make_mut(&mut self.transport.headers).remove(USER_AGENT) {
            self.transport.user_agent.push(' ');
            self.transport.user_agent.push_str(own.to_str().unwrap_or_default());
        }

        if self.endpoints.is_empty() {
            self.endpoints.push(fallback::ENDPOINT.to_owned());
            fallback::warn_of_unused_server(self.uses_environment);
        }
        let owner = self.owner.take().unwrap_or_else(|| default_owner(self.random.as_ref()));
        check_owner(&owner)?;
        Ok(owner)
    }

    fn into_client(self, owner: String, background: Arc<Background>, connections: Connections) -> Client {
        let connections = Arc::new(connections);
        if !self.transport.accepts_standby {
            background.spawn(Connections::watch_server(Arc::downgrade(&connections)));
        }

        Client {
            inner: Arc::new(ClientState {
                connections,
                unused_request_ids: Mutex::new(Vec::new()),
                plain_streams: self.plain_streams,
                session: Session::new(Arc::clone(&self.clock), Arc::clone(&self.random), self.plain_streams),
                plain_sessions: Mutex::default(),
                routes: self.follows_partitions.then(Mutex::default),
                owner,
                background,
                clock: self.clock,
                random: self.random,
                transport: self.transport,
                dial: self.dial,
                call_timeout: self.call_timeout.unwrap_or(CALL_TIMEOUT),
                is_call_timeout_stated: self.call_timeout.is_some(),
                unfinished_unlocks: watch::Sender::new(0),
                closing: Arc::default(),
                last_attach_number: AtomicU64::new(0),
            }),
        }
    }

    fn choose_token(&mut self) -> Result<(), Error> {
        if let Some(function) = self.token_function.take() {
            if self.transport.token.is_some() {
                return Err(conflict("token_function", "token or token_file"));
            }
            self.transport.token = Some(function);
        }
        if self.uses_environment && self.transport.token.is_none() {
            self.transport.token = environment::token()?;
        }
        if self.transport.token.is_some() && self.transport.headers.contains_key(AUTHORIZATION) {
            return Err(conflict("the header authorization", "a token"));
        }
        Ok(())
    }

    fn choose_encryption(&mut self) -> Result<(), Error> {
        if let Some(config) = self.tls_config.take() {
            if self.tls.has_files() {
                return Err(conflict("tls_config", "the files of tls"));
            }
            self.transport.tls = Arc::new(Encryption::from_config(config));
            return Ok(());
        }
        let mut files = self.tls.clone();
        if self.uses_environment {
            files = files.or(environment::tls_files()?);
        }
        self.transport.tls = Arc::new(Encryption::from_files(files));
        // A program without encrypted endpoints can inherit variables with files that it may not read.
        let is_encrypted = self.endpoints.iter().any(|url| url.trim().starts_with(HTTPS));
        if is_encrypted || self.tls.has_files() {
            self.transport.tls.check_files()?;
        }
        Ok(())
    }
}

/// Connects to a server. Repeats the attempt for `retry_for` while a retry can help.
async fn connect_with_retries(
    urls: Vec<String>,
    transport: TransportOptions,
    dial: Option<Dial>,
    retry_for: Duration,
) -> Result<Connections, Error> {
    let deadline = sleep(retry_for);
    let mut connections = Connections::connect(&urls, &transport, dial.clone()).await;

    let retries = async {
        while connections.as_ref().is_err_and(Error::is_retryable) {
            sleep(RETRY_PAUSE).await;
            connections = Connections::connect(&urls, &transport, dial.clone()).await;
        }
    };
    // The deadline only interrupts the retries, so the first attempt always completes.
    select(pin!(retries), pin!(deadline)).await;
    connections
}

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Suffices for the names of a standby and of the active server, if a DNS server that is down delays each by 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(13);
/// Suffices for a distant DNS server that works.
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The pause between two attempts to connect.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The server's limit for the length of an owner name.
const OWNER_BYTES_MAX: usize = 256;

fn conflict(first: &str, second: &str) -> Error {
    Error::Argument(format!("{first} cannot be combined with {second}"))
}

/// Checks the owner name, because the server would reject the whole session if it is invalid.
fn check_owner(owner: &str) -> Result<(), Error> {
    let problem = if owner.is_empty() {
        "missing".to_owned()
    } else if owner.len() > OWNER_BYTES_MAX {
        format!("{} bytes", owner.len())
    } else if owner.contains(char::is_control) {
        "contains a control character, such as a line break".to_owned()
    } else {
        return Ok(());
    };
    let limit = "expected 1 to 256 bytes without control characters";
    Err(Error::Argument(format!("owner: {problem}; {limit}")))
}

fn default_owner(random: &dyn Random) -> String {
    let mut bytes = [0; 4];
    random.fill(&mut bytes);
    format!(
        "{}-{}-{:08x}",
        host_name(),
        std::process::id(),
        u32::from_le_bytes(bytes)
    )
}

/// The name of this machine, in a form that is valid in an owner name.
fn host_name() -> String {
    let name = gethostname::gethostname();
    let host = name.to_string_lossy();
    // An owner name must not contain control characters, and its length is limited.
    host.chars().filter(|letter| !letter.is_control()).take(64).collect()
}
