//! The builder that configures a client and connects it.

use std::fmt;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use rustls::ClientConfig;
use ticketlock_input::invitation::Invitation;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::codegen::http::header::{AUTHORIZATION, USER_AGENT};

use crate::Error;
use crate::client::Client;
use crate::client::runtime::Background;
use crate::client::state::ClientState;
use crate::clock::BootClock;
use crate::log;
use crate::net::connections::Connections;
use crate::net::connector::HTTPS;
use crate::net::lookups::Resolver;
use crate::net::options::TransportOptions;
use crate::net::proxy::ProxySettings;
use crate::net::tls::{ClientTls, Encryption};
use crate::net::token::{ClientToken, TokenSource};
use crate::net::token_function::TokenFunction;
use crate::net::{environment, fallback, headers};
use crate::observer::{Observation, Observer};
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
    /// The TLS and access token settings in here are not final until [`connect`](Self::connect).
    transport: TransportOptions,
    tls: ClientTls,
    tls_config: Option<ClientConfig>,
    token_function: Option<TokenSource>,
    call_timeout: Option<Duration>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    dial: Option<Dial>,
    observer: Option<Arc<Observer>>,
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
        let log = log::new();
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
                tls: Arc::new(Encryption::from_files(ClientTls::default(), Arc::clone(&log))),
                token: None,
                headers: Arc::default(),
                resolver: Resolver::System,
                expected_store: Arc::default(),
                endpoint_names: Arc::default(),
                is_reconnect: false,
                proxy: None,
                user_agent: concat!("ticketlock-rust/", env!("CARGO_PKG_VERSION")).to_owned(),
                log,
            },
            tls: ClientTls::default(),
            tls_config: None,
            token_function: None,
            call_timeout: None,
            clock: Arc::new(BootClock),
            random: Arc::new(OsRandom),
            dial: None,
            observer: None,
            handle: None,
            plain_streams: false,
            follows_partitions: false,
            uses_environment: false,
            retry_for: Duration::ZERO,
        }
    }
}

impl ClientBuilder {
    /// Reads any settings not set on this builder from environment variables, like the clients for other languages.
    /// Without this call, the client uses none of them. Empty variables are treated as unset.
    ///
    /// | variables | setting |
    /// |---|---|
    /// | `TICKETLOCK_ENDPOINT` | [`endpoints`](Self::endpoints), separated by commas |
    /// | `TICKETLOCK_TOKEN` | [`token`](Self::token) |
    /// | `TICKETLOCK_TOKEN_FILE` | [`token_file`](Self::token_file), if `TICKETLOCK_TOKEN` is unset |
    /// | `TICKETLOCK_CA`, `TICKETLOCK_CERT`, `TICKETLOCK_CERT_KEY` | the files of [`tls`](Self::tls) |
    /// | `TICKETLOCK_INVITATION` | the endpoints, token and CAs that nothing else sets; ignored unless it lists all your endpoints |
    /// | the first of `grpc_proxy`, `https_proxy`, `HTTPS_PROXY`, `http_proxy` | the URL of an HTTP proxy |
    /// | the first of `no_grpc_proxy`, `no_proxy`, `NO_PROXY` | the names, addresses and ranges that bypass the proxy |
    ///
    /// Proxy URLs have the form `http://[USER:PASSWORD@]HOST[:PORT]`. Loopback addresses always bypass the proxy. If
    /// the proxy fails or does not open a tunnel within 1 s, the client also tries a direct connection.
    ///
    /// [`connect`](Self::connect) returns [`Error::Argument`] if the credentials in a variable are unusable.
    #[must_use]
    pub fn use_environment(mut self) -> Self {
        self.uses_environment = true;
        self.proxy_from_environment()
    }

    /// Adds an endpoint of the form `http://HOST:PORT` or `https://HOST[:PORT]`. HTTPS uses port 443 if you omit the
    /// port. Endpoints are tried in order.
    ///
    /// The default is `http://127.0.0.1:8476`. If `ticketlock join` has set up this machine for another server, or if
    /// `TICKETLOCK_INVITATION` is set, there is no default: pass an endpoint, or call
    /// [`use_environment`](Self::use_environment) with that configuration in the environment.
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

    /// Configures TLS for `https://` endpoints. By default, the client trusts the system's root CAs.
    #[must_use]
    pub fn tls(mut self, tls: ClientTls) -> Self {
        self.tls = tls;
        self
    }

    /// Uses your own rustls 0.23 configuration instead of [`tls`](Self::tls). The client sets ALPN and the server name
    /// itself.
    #[must_use]
    pub fn tls_config(mut self, config: ClientConfig) -> Self {
        self.tls_config = Some(config);
        self
    }

    /// Authenticates with an access token. The token is sent only over TLS or to the local machine.
    ///
    /// # Errors
    /// [`Error::Argument`] if the token contains invalid characters.
    pub fn token(mut self, token: &str) -> Result<Self, Error> {
        self.transport.token = Some(TokenSource::Stored(ClientToken::new(token)?));
        Ok(self)
    }

    /// Authenticates with an access [`token`](Self::token) read from a file. You can rotate the file at any time.
    ///
    /// # Errors
    /// [`Error::Argument`] if the file cannot be read.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Result<Self, Error> {
        self.transport.token = Some(TokenSource::Stored(ClientToken::from_file(path.into())?));
        Ok(self)
    }

    /// Fetches the access token from an async function, instead of [`token`](Self::token) or
    /// [`token_file`](Self::token_file).
    ///
    /// The function is called for every RPC and new stream, so it should cache the token. It must not block, because it
    /// runs on the runtime that renews leases. If it fails or takes longer than 500 ms, the client uses the previous
    /// token. Its future is dropped after 10 s. Its errors may contain secrets, so the client never exposes them: log
    /// them in the function.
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
        let function = TokenFunction::new(
            Arc::clone(&self.transport.log),
            Box::new(move || {
                let token = function();
                Box::pin(async move { token.await.ok() })
            }),
        );
        self.token_function = Some(TokenSource::Function(Arc::new(function)));
        self
    }

    /// Adds a header to every RPC and stream, for example for a gateway.
    ///
    /// Unlike the access token, headers are also sent over plaintext connections. Setting the same name again replaces
    /// the value. A `user-agent` value is appended to the client's own.
    ///
    /// # Errors
    /// [`Error::Argument`] if the name or the value is invalid, or if HTTP/2 or gRPC reserves the name.
    pub fn header(mut self, name: &str, value: &str) -> Result<Self, Error> {
        let parsed_name = headers::parse_name(name)?;
        let value = headers::parse_value(name, value)?;
        Arc::make_mut(&mut self.transport.headers).insert(parsed_name, value);
        Ok(self)
    }

    /// Sets the owner name, which identifies this client to others waiting for the same lock. Default: the hostname,
    /// the process ID and a random suffix.
    #[must_use]
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// Sets how long a connection can be idle before a keepalive ping (`interval`, default 10 s), and how long to wait
    /// for the reply (`timeout`, default 5 s).
    #[must_use]
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.transport.keepalive_interval = interval;
        self.transport.keepalive_timeout = timeout;
        self
    }

    /// Sets the total timeout for connecting, which is split among the endpoints.
    ///
    /// The default is 5 s, or up to 13 s if DNS resolution is slow. A server that accepts the connection but does not
    /// respond is treated as down.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.transport.connect_timeout = timeout;
        self.transport.lookup_timeout = timeout;
        self
    }

    /// Allows extra time for slow DNS resolution, up to `limit`, even after a call to
    /// [`connect_timeout`](Self::connect_timeout). The CLI uses this when its user has not chosen a timeout.
    #[doc(hidden)]
    #[must_use]
    pub fn wait_for_lookups(mut self, limit: Option<Duration>) -> Self {
        self.transport.lookup_timeout = limit
            .unwrap_or(LOOKUP_TIMEOUT)
            .clamp(LOOKUP_TIMEOUT_MIN, LOOKUP_TIMEOUT);
        self
    }

    /// Allows connecting to a standby server, for example to shut it down with [`Client::drain`]. Default: false, so
    /// the client searches its endpoints for the active server.
    ///
    /// A standby grants no locks, and accepts only calls about itself.
    #[must_use]
    pub fn accept_standby(mut self, accept: bool) -> Self {
        self.transport.accepts_standby = accept;
        self
    }

    /// Skips the comparison of the endpoints' stores. This is for the CLI, which creates a second client to release the
    /// lock of a process that has died.
    #[doc(hidden)]
    pub fn skip_store_check(mut self) -> Self {
        self.transport.is_reconnect = true;
        self
    }

    /// Lets an admin tool on the server's machine query locks even if its credentials lack the `inspect` permission.
    /// Default: false.
    ///
    /// Such queries use the server's Unix admin socket, so the process must run as root or as the server's OS user.
    /// Each query costs one extra RPC to check the permission. The option has no effect on other machines.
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

    /// Sets the timeout for each call that does not wait in a lock queue. Default: 5 s, not counting slow DNS
    /// resolution.
    #[must_use]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = Some(timeout);
        self
    }

    /// Opens one stream per lock instead of multiplexing all locks over one session. Use this for proxies that do not
    /// support long-lived bidirectional streams. It costs about ten times as much per lock.
    ///
    /// If the network delivers a waiting request's resends but drops all responses, that request can block its key until
    /// the outage ends. A wait timeout limits this.
    #[must_use]
    pub fn plain_streams(mut self, plain: bool) -> Self {
        self.plain_streams = plain;
        self
    }

    /// Redirects requests to the servers that own their key, instead of failing with `WRONG_PARTITION`. Default: false.
    ///
    /// Use this if the keyspace is split into partitions on different servers, so that keys can move without
    /// reconfiguring the client.
    ///
    /// The other partition's servers receive the same credentials, but a TLS client never follows a redirect to a
    /// plaintext address. Lists and watches still cover only one partition.
    #[must_use]
    pub fn follow_partitions(mut self, follow: bool) -> Self {
        self.follows_partitions = follow;
        self
    }

    /// Calls `observer` when a lock request starts, is granted or refused, and when its lock is released or lost. Use
    /// it for metrics, and to add a trace ID to each request. It replaces any earlier observer.
    ///
    /// It runs on the caller's task, inside the lock's [span](crate#spans), so blocking in it delays that call but no
    /// renewal. Its panics are caught. It must not take locks with this client.
    #[must_use]
    pub fn observer(mut self, observer: impl Fn(&mut Observation) + Send + Sync + 'static) -> Self {
        self.observer = Some(Arc::new(Observer::new(observer)));
        self
    }

    /// Reads only the proxy settings from the environment. This is for the CLI, which reads the other variables itself.
    #[doc(hidden)]
    #[must_use]
    pub fn proxy_from_environment(mut self) -> Self {
        self.transport.proxy = ProxySettings::from_environment();
        self
    }

    /// Replaces the client name and version in the `user-agent` header.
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

    /// Sets a custom function for opening connections. It receives unresolved hostnames. To give it IP addresses
    /// instead, call [`resolve`](Self::resolve) after this method.
    #[doc(hidden)]
    #[must_use]
    pub fn dial(mut self, dial: Dial) -> Self {
        self.dial = Some(dial);
        self.transport.resolver = Resolver::Dial;
        self
    }

    /// Sets a custom function for opening connections, like [`dial`](Self::dial). The client resolves hostnames first,
    /// so the function receives IP addresses.
    #[doc(hidden)]
    #[must_use]
    pub fn dial_addresses(mut self, dial: Dial) -> Self {
        self.dial = Some(dial);
        self
    }

    /// Replaces the DNS resolver.
    #[doc(hidden)]
    #[must_use]
    pub fn resolve(mut self, resolve: Resolve) -> Self {
        self.transport.resolver = Resolver::Function(resolve);
        self
    }

    /// Runs the client's background tasks on this runtime instead of a dedicated thread, which saves two thread
    /// switches per call. The runtime must have timers and I/O enabled.
    ///
    /// Leases are then renewed only while that runtime makes progress. A single task that blocks its thread for two
    /// thirds of the lease TTL can cause lock loss, even if other workers are idle. Shutting down the runtime closes
    /// the client.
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

    /// Connects to the first endpoint that responds. Unless you set [`runtime`](Self::runtime), the client renews and
    /// releases locks on its own thread, independently of your runtime.
    ///
    /// # Errors
    /// [`Error::Connect`] if no server responds. [`Error::Argument`] if an endpoint, the owner or a certificate is
    /// invalid, if a required [`endpoint`](Self::endpoint) is missing, or if two settings conflict. [`Error::Failed`]
    /// with the reason `DIFFERENT_STORES` if two endpoints lead to independent servers, which could both grant the same
    /// lock.
    /// Fails with `SERVER_TOO_OLD`, without retrying, if the active server is older than 0.12.0.
    pub async fn connect(mut self) -> Result<Client, Error> {
        let owner = self.complete_settings()?;
        let background = Background::choose(self.handle.take())?;
        let urls = self.endpoints.clone();
        let connecting = connect_with_retries(urls, self.transport.clone(), self.dial.clone(), self.retry_for);
        let connections = background.run(connecting).await?;
        Ok(self.into_client(owner, background, connections))
    }

    /// Creates a client that connects on first use, so that your service can start while the server is down. Until a
    /// server responds, calls behave as in any other outage.
    ///
    /// # Errors
    /// [`Error::Argument`], as for [`connect`](Self::connect).
    pub fn connect_lazy(mut self) -> Result<Client, Error> {
        let owner = self.complete_settings()?;
        let background = Background::choose(self.handle.take())?;
        let connections = Connections::new(&self.endpoints, &self.transport, self.dial.clone())?;
        Ok(self.into_client(owner, background, connections))
    }

    /// Applies environment variables and defaults, and validates the settings. Returns the owner name.
    fn complete_settings(&mut self) -> Result<String, Error> {
        let invitation = self.choose_endpoints()?;
        self.choose_token(invitation.as_ref())?;
        self.choose_encryption(invitation.as_ref())?;
        if let Some(own) = Arc::make_mut(&mut self.transport.headers).remove(USER_AGENT) {
            self.transport.user_agent.push(' ');
            self.transport.user_agent.push_str(own.to_str().unwrap_or_default());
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
                observer: self.observer,
                call_timeout: self.call_timeout.unwrap_or(CALL_TIMEOUT),
                is_call_timeout_explicit: self.call_timeout.is_some(),
                unfinished_unlocks: Arc::default(),
                closing: Arc::default(),
                last_attach_number: AtomicU64::new(0),
            }),
        }
    }

    /// Returns the invitation that applies to the chosen endpoints.
    fn choose_endpoints(&mut self) -> Result<Option<Invitation>, Error> {
        let mut invitation = None;
        if self.uses_environment {
            if self.endpoints.is_empty() {
                self.endpoints = environment::endpoints();
            }
            invitation = environment::invitation(&self.endpoints)?;
        }
        if self.endpoints.is_empty() {
            self.endpoints = match &invitation {
                Some(invitation) => invitation.endpoints.clone(),
                None => vec![fallback::endpoint(self.uses_environment)?],
            };
        }
        Ok(invitation)
    }

    fn choose_token(&mut self, invitation: Option<&Invitation>) -> Result<(), Error> {
        if let Some(function) = self.token_function.take() {
            if self.transport.token.is_some() {
                return Err(conflict("token_function", "token or token_file"));
            }
            self.transport.token = Some(function);
        }
        if self.uses_environment && self.transport.token.is_none() {
            self.transport.token = environment::token()?;
        }

        let has_header = self.transport.headers.contains_key(AUTHORIZATION);
        match (&self.transport.token, invitation) {
            (Some(_), _) if has_header => return Err(conflict("the authorization header", "an access token")),
            (None, Some(invitation)) if !has_header => {
                self.transport.token = Some(TokenSource::Stored(ClientToken::new(&invitation.token)?));
            }
            _ => {}
        }
        Ok(())
    }

    fn choose_encryption(&mut self, invitation: Option<&Invitation>) -> Result<(), Error> {
        let log = Arc::clone(&self.transport.log);
        if let Some(config) = self.tls_config.take() {
            if self.tls.has_files() {
                return Err(conflict("tls_config", "the tls option's certificate files"));
            }
            self.transport.tls = Arc::new(Encryption::from_config(config, log));
            return Ok(());
        }
        let mut files = self.tls.clone();
        if self.uses_environment {
            files = files.or(environment::tls_files()?);
        }
        if let Some(invitation) = invitation {
            files = files.or_invited(invitation);
        }
        self.transport.tls = Arc::new(Encryption::from_files(files, log));
        // Only check the TLS files if they are needed or were set explicitly. An application with only plaintext
        // endpoints may inherit environment variables that point to files it cannot read.
        let is_encrypted = self.endpoints.iter().any(|url| url.trim().starts_with(HTTPS));
        if is_encrypted || self.tls.has_files() {
            self.transport.tls.check_files()?;
        }
        Ok(())
    }
}

/// Connects to a server, retrying for up to `retry_for` as long as the error is retryable.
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
            sleep(RETRY_DELAY).await;
            connections = Connections::connect(&urls, &transport, dial.clone()).await;
        }
    };
    // The deadline only interrupts the retries, so the first attempt always completes.
    select(pin!(retries), pin!(deadline)).await;
    connections
}

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The default DNS timeout. Long enough to resolve both a standby and the active server if an unreachable DNS server
/// delays each lookup by 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(13);
/// The minimum for `wait_for_lookups`. Long enough for a healthy but distant DNS server.
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The server's limit for the length of an owner name.
const OWNER_BYTES_MAX: usize = 256;

fn conflict(first: &str, second: &str) -> Error {
    Error::Argument(format!("{first} cannot be combined with {second}; remove one of them"))
}

/// Validates the owner name up front, because an invalid one would make the server reject the whole session.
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

/// Returns the hostname, sanitized for use in an owner name.
fn host_name() -> String {
    let name = gethostname::gethostname();
    let host = name.to_string_lossy();
    // An owner name must not contain control characters, and its length is limited.
    host.chars().filter(|letter| !letter.is_control()).take(64).collect()
}
