//! Opens connections to the host that accepts writes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ticketlock_input::credentials::{Credentials, PasswordBytes};
use ticketlock_input::lookup::{KnownStore, Lookup, RememberedAddress};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::{AsyncMessage, Client, Config};

use crate::backend::Backend;
use crate::credentials::load_credentials;
use crate::error::{ConnectError, ConnectErrorKind, InvalidSetting, invalid};
use crate::race::first_success;
use crate::settings::{Host, Settings};
use crate::tls::{ALTERNATIVES, Tls};

/// Opens connections to a database with one or more hosts.
pub struct Connector {
    /// The settings that all hosts have in common.
    config: Config,
    credentials: Arc<Credentials>,
    tls: Tls,
    hosts: Vec<Host>,
    /// The index of the host of the latest connection. It is tried first, even if a former primary has come back.
    latest: AtomicUsize,
    /// True if logins start with the password in the file instead of the last accepted one.
    prefers_password_file: bool,
}

/// An open connection. It belongs to the runtime in which it was opened.
pub struct Connection {
    /// Sends statements. Dropping it closes the connection.
    pub client: Client,
    /// Describes the host in messages.
    pub host: String,
    /// Notices and notifications, except those of the login. A notice arrives before the result of its statement. Read them, or close
    /// the receiver.
    pub messages: mpsc::UnboundedReceiver<AsyncMessage>,
    /// Set if the connection was opened without an answer from DNS.
    remembered: Option<RememberedAddress>,
    backend: Backend,
}

impl Connection {
    /// Returns false if the connection is closed, or if its host name has turned out to lead elsewhere.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        !self.client.is_closed() && !self.remembered.as_ref().is_some_and(RememberedAddress::is_outdated)
    }

    /// Returns true if a different PostgreSQL process answers than at the first call, which reveals a pooler in
    /// transaction or statement mode. Returns false if the database does not tell.
    pub async fn has_changed_backend(&self) -> bool {
        self.backend.has_changed(&self.client).await
    }
}

impl Connector {
    /// Checks the settings, and reads the files that they name. Regular files are read again for each connection.
    ///
    /// # Errors
    /// If a value is not supported, or a file cannot be used.
    pub fn new(settings: &Settings) -> Result<Self, InvalidSetting> {
        Self::with_credentials(settings, Arc::new(load_credentials(settings, None)?))
    }

    /// As [`new`](Self::new), with the result of [`load_credentials`] for the same settings.
    pub fn with_credentials(settings: &Settings, credentials: Arc<Credentials>) -> Result<Self, InvalidSetting> {
        let hosts = settings.hosts()?;
        let tls = Tls::new(settings, &credentials)?;
        let mut config = Config::new();
        if let Some(user) = settings.text("user") {
            config.user(user);
        }
        if let Some(database) = settings.text("dbname") {
            config.dbname(database);
        }
        if let Some(options) = settings.text("options") {
            config.options(options);
        }
        if let Some(name) = settings.text("application_name") {
            config.application_name(name);
        }
        settings.choice("gssencmode", &["disable", "prefer"])?;
        // Locks need the primary, whichever of these the URL asks for.
        settings.choice(
            "target_session_attrs",
            &["read-write", "primary", "any", "prefer-standby", "read-only"],
        )?;
        if settings.choice("sslnegotiation", &["postgres", "direct"])? == "direct" {
            if tls.mode == SslMode::Prefer {
                return Err(invalid(
                    "sslnegotiation=direct requires sslmode=verify-full, verify-ca or require",
                ));
            }
            config.ssl_negotiation(SslNegotiation::Direct);
        }
        let binding = match settings.choice("channel_binding", &["prefer", "disable", "require"])? {
            "prefer" => ChannelBinding::Prefer,
            "disable" => ChannelBinding::Disable,
            _ => ChannelBinding::Require,
        };
        config
            .ssl_mode(tls.mode)
            .channel_binding(binding)
            .target_session_attrs(TargetSessionAttrs::ReadWrite)
            .tcp_user_timeout(Duration::from_secs(4))
            .keepalives_idle(Duration::from_secs(2))
            .keepalives_interval(Duration::from_secs(1))
            .keepalives_retries(3);
        let latest = AtomicUsize::new(0);
        Ok(Self {
            config,
            credentials,
            tls,
            hosts,
            latest,
            prefers_password_file: false,
        })
    }

    /// Starts each login with the password in the file, in order to test it.
    pub fn prefer_password_file(&mut self) {
        self.prefers_password_file = true;
    }

    /// Returns a connector with the same settings, for a [`snapshot`](Credentials::snapshot) of this one's credentials.
    #[must_use]
    pub fn for_snapshot(&self, credentials: Credentials) -> Self {
        Self {
            config: self.config.clone(),
            credentials: Arc::new(credentials),
            tls: self.tls.clone(),
            hosts: self.hosts.clone(),
            latest: AtomicUsize::new(self.latest.load(Ordering::Relaxed)),
            prefers_password_file: false,
        }
    }

    /// Also connects to a host that only allows reads.
    pub fn accept_replicas(&mut self) {
        self.config.target_session_attrs(TargetSessionAttrs::Any);
    }

    /// Returns true if connections over the network are always encrypted, and the certificate is checked.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        self.config.get_ssl_mode() == SslMode::Require
    }

    /// Returns the hosts and ports, for messages.
    #[must_use]
    pub fn hosts(&self) -> String {
        let labels: Vec<_> = self.hosts.iter().map(|host| host.label.as_str()).collect();
        labels.join(", ")
    }

    /// Opens a connection, and runs the statements `setup` on it.
    ///
    /// # Errors
    /// If each host has failed, or has not responded within `timeout`.
    pub fn connect<'a>(&'a self, setup: &'a str, timeout: Duration) -> BoxFuture<'a, Result<Connection, ConnectError>> {
        self.connect_to_store(None, setup, timeout)
    }

    /// As [`connect`](Self::connect), but if DNS is slow or fails, this uses a remembered address that shows `store`.
    pub fn connect_to_store<'a>(
        &'a self,
        store: Option<&'a KnownStore>,
        setup: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Connection, ConnectError>> {
        Box::pin(async move {
            let first = self.latest.load(Ordering::Relaxed);
            // Also refresh the other hosts' addresses now, because DNS may be slow by the time they are needed.
            for (number, host) in self.hosts.iter().enumerate() {
                if number != first
                    && let Some(name) = &host.dns_name
                {
                    name.look_up();
                }
            }

            let deadline = Instant::now() + timeout;
            let attempt = |host| self.connect_to_host(host, store, setup, deadline);
            match first_success(&self.hosts, first, deadline, attempt).await {
                Ok((number, connection)) => {
                    self.latest.store(number, Ordering::Relaxed);
                    Ok(connection)
                }
                Err(mut errors) => {
                    for (error, host) in errors.iter_mut().zip(&self.hosts) {
                        error.problem = format!("{}: {}", host.label, error.problem);
                    }
                    Err(ConnectError::join(errors))
                }
            }
        })
    }

    /// Connects to the first address of a host that accepts the connection.
    async fn connect_to_host(
        &self,
        host: &Host,
        store: Option<&KnownStore>,
        setup: &str,
        deadline: Instant,
    ) -> Result<Connection, ConnectError> {
        let Some(name) = &host.dns_name else {
            let address = host.address.or(host.name.parse().ok());
            return self.connect_to_address(host, address, setup).await;
        };

        let lookup = name.look_up();
        if let Some(store) = store
            && let Some(reason) = store.reason_to_fall_back(&lookup).await
        {
            let connected = self.connect_to_remembered(host, &lookup, store, setup, deadline).await;
            // Report even a rejected login as temporary, because the remembered address may belong to another database.
            return connected
                .map_err(|error| ConnectError::unavailable(format!("{reason}; at the cached address: {error}")));
        }

        let _ = timeout_at(deadline, lookup.finished()).await;
        let addresses = lookup.result().map_err(ConnectError::unavailable)?;
        let attempt = |address: &IpAddr| self.connect_to_address(host, Some(*address), setup);
        let connected = first_success(&addresses, 0, deadline, attempt).await;
        let (_, connection) = connected.map_err(ConnectError::join)?;
        Ok(connection)
    }

    /// Connects to the first remembered address whose database holds the expected store.
    async fn connect_to_remembered(
        &self,
        host: &Host,
        lookup: &Lookup,
        store: &KnownStore,
        setup: &str,
        deadline: Instant,
    ) -> Result<Connection, ConnectError> {
        let attempt = |&address: &IpAddr| async move {
            let mut connection = self.connect_to_address(host, Some(address), setup).await?;
            let rows = connection.client.query_typed(&store.request, &[]).await;
            let mut entries = rows.iter().flatten().filter_map(|row| row.try_get(0).ok());
            if !entries.any(|entry| store.owns(entry)) {
                return Err(ConnectError::unavailable(
                    "could not find the expected store in the database",
                ));
            }
            connection.remembered = Some(RememberedAddress::new(lookup.clone(), address));
            Ok(connection)
        };
        let connected = first_success(&lookup.remembered(), 0, deadline, attempt).await;
        let (_, connection) = connected.map_err(ConnectError::join)?;
        Ok(connection)
    }

    /// Connects to one address of the host, or to its Unix socket if `address` is `None`.
    async fn connect_to_address(
        &self,
        host: &Host,
        address: Option<IpAddr>,
        setup: &str,
    ) -> Result<Connection, ConnectError> {
        let attempt = |password| self.connect_with_password(host, address, password);
        let is_rejection = |error: &ConnectError| error.is_login_rejected;
        let password = &self.credentials.password;
        let login = if self.prefers_password_file {
            password.log_in(attempt, is_rejection).await
        } else {
            password.log_in_accepted_first(attempt, is_rejection).await
        };
        let mut connection = login.map_err(|error| error.with_password_hint(password))?;

        connection.client.batch_execute(setup).await?;
        // Discard the notices of the login and of the setup.
        while connection.messages.try_recv().is_ok() {}
        Ok(connection)
    }

    async fn connect_with_password(
        &self,
        host: &Host,
        address: Option<IpAddr>,
        password: PasswordBytes,
    ) -> Result<Connection, ConnectError> {
        let tls = self
            .tls
            .configure(&self.credentials)
            .map_err(ConnectError::unavailable)?;
        let mut config = self.config.clone();
        if let Some(password) = password {
            config.password(password);
        }
        config.host(&host.name).port(host.port);
        match address {
            Some(address) => config.hostaddr(address),
            None => config.ssl_mode(SslMode::Disable),
        };
        let (client, mut connection) = match config.connect(tls.clone()).await {
            // With `sslmode=prefer`, retry without TLS as psql does: the handshake can fail, and `pg_hba.conf` can
            // reject TLS.
            Err(error) if config.get_ssl_mode() == SslMode::Prefer && may_work_without_tls(&error) => {
                let plain = config.ssl_mode(SslMode::Disable).connect(tls).await;
                let error = ConnectError::from(error);
                let plain = plain.map_err(|second| error.clone().join_fallback(second.into()))?;
                warn_about_plain_connection(&host.label, &error);
                plain
            }
            // The library only reveals the kind of an error in its text.
            Err(error) if self.tls.is_required_by_default && error.to_string().contains("TLS handshake") => {
                let mut error = ConnectError::from(error);
                if error.kind == ConnectErrorKind::Incompatible {
                    error.problem += ALTERNATIVES;
                }
                return Err(error);
            }
            connected => connected?,
        };
        let (sender, messages) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Ok(message)) = std::future::poll_fn(|context| connection.poll_message(context)).await {
                // An error means that the caller does not need the messages.
                let _ = sender.send(message);
            }
        });
        let host = host.label.clone();
        Ok(Connection {
            client,
            host,
            messages,
            remembered: None,
            backend: Backend::default(),
        })
    }
}

/// Warns once for each host, because a program opens many connections.
fn warn_about_plain_connection(host: &str, error: &ConnectError) {
    static HOSTS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if HOSTS.lock().is_ok_and(|mut hosts| hosts.insert(host.to_owned())) {
        tracing::warn!(
            "the connection to PostgreSQL at {host} is unencrypted because the TLS attempt failed: {error}; \
             set sslmode=verify-full to require TLS, or sslmode=disable to connect without TLS"
        );
    }
}

/// Returns true if an attempt that has failed with this error is worth repeating without encryption.
fn may_work_without_tls(error: &tokio_postgres::Error) -> bool {
    let io = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<std::io::Error>());
    match error.code() {
        Some(code) => [
            SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
            SqlState::PROTOCOL_VIOLATION,
        ]
        .contains(code),
        // tokio-postgres reports a read-only replica as `PermissionDenied`, and plaintext would not change that.
        None => io.is_none_or(|io| io.kind() != std::io::ErrorKind::PermissionDenied),
    }
}
