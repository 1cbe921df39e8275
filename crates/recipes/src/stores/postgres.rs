//! A store that keeps its locks in PostgreSQL. The crate's `DATABASES.md` describes the format.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use ticketlock_postgres::{
    ConnectErrorKind, Connection, Connector, InvalidSetting, Settings, load_credentials, warn_about_second_table,
};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row};

use super::background;
use super::connection::RESPONSE_TIMEOUT;
use super::notifications::Notifications;
use super::table::{EXPIRED_ROW_RETENTION, Table, milliseconds};
use crate::config_error::ConfigError;
use crate::request::AcquireRequest;
use crate::store::{Acquired, Grant, Hold, Holder, LockStore, StoreError};
use crate::stores_config::{SqlConfig, host_and_port};

/// The number of connections of a store. There are several, because a statement that waits for another client blocks its
/// connection.
const CONNECTIONS: usize = 4;
/// The settings of each connection for statements. Without `synchronous_commit`, a crash could erase a granted lock.
const SESSION: &str = "set synchronous_commit = on; set lock_timeout = 1000; \
                       set default_transaction_isolation = 'read committed'";

pub(super) const CREATE: &str = "create table if not exists {table} (id bigint generated always as identity primary key,
  lock_key varchar(255) not null unique, owner varchar(255) not null, token bigint not null,
  expires_at timestamptz not null, created_at timestamptz not null, updated_at timestamptz not null) with (fillfactor=70)";

/// Acquires or extends a lock. $1 key, $2 owner, $3 ttl_ms. Returns no row if another client acquires the lock at the same
/// time.
pub(super) const ACQUIRE: &str = "with held as (select token, owner, expires_at from {table}
  where lock_key = $1::text and owner <> $2::text and expires_at > clock_timestamp()),
granted as (insert into {table} as l (lock_key, owner, token, expires_at, created_at, updated_at)
  select $1::text, $2::text, (extract(epoch from clock_timestamp()) * 1000000)::bigint,
    clock_timestamp() + $3::bigint * interval '1 ms', clock_timestamp(), clock_timestamp()
  where not exists (select from held)
  on conflict (lock_key) do update set owner = excluded.owner, updated_at = clock_timestamp(),
    token = case when l.owner = $2 and l.expires_at > clock_timestamp() then l.token
      else greatest(l.token + 1, excluded.token) end,
    created_at = case when l.owner = $2 and l.expires_at > clock_timestamp() then l.created_at else clock_timestamp() end,
    expires_at = greatest(l.expires_at, clock_timestamp() + $3::bigint * interval '1 ms')
  where l.owner = $2 or l.expires_at <= clock_timestamp()
  returning token, owner, expires_at)
select granted, token, owner, ceil(extract(epoch from expires_at - clock_timestamp()) * 1000)::bigint as left_ms
from (select true as granted, * from granted union all select false, * from held) as result";

/// Extends a lease. $1 key, $2 token, $3 ttl_ms. Returns no row if the token does not hold the lock.
pub(super) const RENEW: &str = "update {table}
set expires_at = clock_timestamp() + $3::bigint * interval '1 ms', updated_at = clock_timestamp()
where lock_key = $1::text and token = $2::bigint and expires_at > clock_timestamp() returning token";

/// Releases a lock. $1 key, $2 token. Returns no row if the token does not hold the lock.
pub(super) const RELEASE: &str = "update {table} set expires_at = clock_timestamp(), updated_at = clock_timestamp()
  where lock_key = $1::text and token = $2::bigint and expires_at > clock_timestamp() returning lock_key";

/// Releases a lock with the statement `RELEASE`, and notifies the waiting clients.
const RELEASE_AND_NOTIFY: &str =
    "with released as ({release}) select pg_notify('distributed_locks', lock_key) from released";

/// Reads the holder of a lock. $1 key.
pub(super) const INSPECT: &str =
    "select token, owner, ceil(extract(epoch from expires_at - clock_timestamp()) * 1000)::bigint as left_ms
from {table} where lock_key = $1::text and expires_at > clock_timestamp()";

/// Deletes expired rows. $1 retention_ms.
pub(super) const CLEAN_UP: &str = "delete from {table} where id in (select id from {table}
  where expires_at < clock_timestamp() - $1::bigint * interval '1 ms' limit 1000 for update skip locked)";

/// Stores locks in PostgreSQL.
#[derive(Clone)]
pub struct PostgresStore {
    shared: Arc<PostgresStoreInner>,
}

struct PostgresStoreInner {
    name: String,
    table: Table,
    /// Opens new connections. `None` if the store uses a connection of the application.
    connector: Option<Connector>,
    connections: [Mutex<Option<Arc<Client>>>; CONNECTIONS],
    /// The number of statements that found no idle connection. It assigns such statements to connections round-robin.
    statements: AtomicUsize,
    /// `None` if the configuration disables notifications.
    notifications: Option<Arc<Notifications>>,
    /// A separate connection, which receives the notifications.
    listener: Mutex<Option<Client>>,
}

impl fmt::Debug for PostgresStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresStore")
            .field("name", &self.shared.name)
            .field("table", &self.shared.table.name)
            .finish_non_exhaustive()
    }
}

impl PostgresStore {
    /// Creates a store that uses an existing connection, which it does not close. If the connection fails, all later calls fail.
    /// The session needs autocommit, the isolation level READ COMMITTED, `synchronous_commit` and a short `lock_timeout`.
    ///
    /// # Errors
    /// If the name of the table is invalid, or PostgreSQL does not allow the store to use it.
    pub async fn new(client: Arc<Client>, table: &str, prefix: &str) -> Result<Self, ConfigError> {
        let table = Table::new("postgres", table, prefix)?;
        let store = Self::build("postgres".to_owned(), table, None, false);
        for connection in &store.shared.connections {
            *connection.lock().await = Some(Arc::clone(&client));
        }
        store.prepare_table().await
    }

    /// Connects to the configured server, and creates the table if it does not exist.
    ///
    /// # Errors
    /// If a field is invalid, or PostgreSQL is unavailable or refuses the connection.
    pub async fn connect(config: &SqlConfig, prefix: &str) -> Result<Self, ConfigError> {
        background::adopt(Self::from_config(config, prefix)).await
    }

    async fn from_config(config: &SqlConfig, prefix: &str) -> Result<Self, ConfigError> {
        let table = Table::new("postgres", &config.table_name, prefix)?;
        let connector = connector(config)?;
        let name = format!("postgres at {}", connector.hosts());
        Self::build(name, table, Some(connector), config.notify)
            .prepare_table()
            .await
    }

    fn build(name: String, table: Table, connector: Option<Connector>, notify: bool) -> Self {
        let shared = PostgresStoreInner {
            name,
            table,
            connector,
            connections: Default::default(),
            statements: AtomicUsize::default(),
            notifications: notify.then(Arc::default),
            listener: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Creates the table if it does not exist. Then queries it once, because an existing table may have the legacy
    /// schema.
    async fn prepare_table(self) -> Result<Self, ConfigError> {
        let prepare = async {
            let exists = "select to_regclass($1::text) is not null";
            let rows = self.query(exists, &[(&self.shared.table.name, Type::TEXT)]).await?;
            if !rows.first().is_some_and(|row| row.get(0)) {
                // These statements are one transaction. Without the advisory lock, clients that create the table at the same time
                // would get errors.
                let create = self
                    .shared
                    .table
                    .statement(&format!("select pg_advisory_xact_lock(7310579); {CREATE}"));
                let created = self.client().await?.batch_execute(&create).await;
                created.map_err(|error| self.error(&error))?;
            }
            let client = self.client().await?;
            let table = &self.shared.table.name;
            let check = warn_about_second_table(&client, table, "lock_key", "table_name: SCHEMA.TABLE");
            // If the server does not respond, the next statement reports it.
            let _ = tokio::time::timeout(RESPONSE_TIMEOUT, check).await;
            drop(client);
            self.inspect("connection test").await
        };
        match prepare.await {
            Ok(_) => Ok(self),
            Err(error) => Err(ConfigError::Connect {
                name: "postgres".to_owned(),
                error,
            }),
        }
    }

    /// Prefers an open, idle connection, because opening one takes a large part of a short lease. Otherwise, returns
    /// the next connection in round-robin order, opening it if necessary.
    async fn client(&self) -> Result<Arc<Client>, StoreError> {
        let is_idle = |client: &&Arc<Client>| Arc::strong_count(client) == 1 && !client.is_closed();
        let idle = |slot: &Mutex<Option<Arc<Client>>>| slot.try_lock().ok()?.as_ref().filter(is_idle).cloned();
        if let Some(client) = self.shared.connections.iter().find_map(idle) {
            return Ok(client);
        }
        let number = self.shared.statements.fetch_add(1, Ordering::Relaxed);
        let late = || {
            let problem = format!("failed to get a connection within {RESPONSE_TIMEOUT:?}");
            StoreError::not_executed(&self.shared.name, problem)
        };
        let connection = self.shared.connections.get(number % CONNECTIONS).ok_or_else(late)?;
        let connection = tokio::time::timeout(RESPONSE_TIMEOUT, connection.lock()).await;
        let mut connection = connection.map_err(|_| late())?;
        if let Some(client) = &*connection
            && !client.is_closed()
        {
            return Ok(Arc::clone(client));
        }
        let client = Arc::new(self.open(SESSION).await?.client);
        Ok(Arc::clone(connection.insert(client)))
    }

    /// Opens a connection, and runs the statements `setup` on it.
    async fn open(&self, setup: &str) -> Result<Connection, StoreError> {
        let Some(connector) = &self.shared.connector else {
            let problem = "the connection supplied by the application is closed";
            return Err(StoreError::not_executed(&self.shared.name, problem));
        };
        let connected = connector.connect(setup, RESPONSE_TIMEOUT).await;
        connected.map_err(|error| match error.kind {
            ConnectErrorKind::Unavailable => StoreError::not_executed(&self.shared.name, error.to_string()),
            _ => StoreError::refused(&self.shared.name, error.to_string()),
        })
    }

    /// Runs a statement. It is unnamed, so that it also works with PgBouncer.
    async fn query(&self, template: &str, params: &[(&(dyn ToSql + Sync), Type)]) -> Result<Vec<Row>, StoreError> {
        let client = self.client().await?;
        let statement = self.shared.table.statement(template);
        let response = match tokio::time::timeout(RESPONSE_TIMEOUT, client.query_typed(&statement, params)).await {
            Ok(Err(error)) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => Err(self.error(&error)),
            Ok(response) => return response.map_err(|error| self.error(&error)),
            Err(_) => {
                let problem = format!("no response within {RESPONSE_TIMEOUT:?}");
                Err(StoreError::outcome_unknown(&self.shared.name, problem))
            }
        };
        // The server is unresponsive or has become a replica. Drop the connections, since new ones may reach the new
        // primary.
        if self.shared.connector.is_some() {
            // Skip any slot whose mutex is locked: its connection is being opened, which must not delay this caller.
            for mut connection in self.shared.connections.iter().flat_map(Mutex::try_lock) {
                *connection = None;
            }
            if let Ok(mut listener) = self.shared.listener.try_lock() {
                *listener = None;
            }
        }
        response
    }

    /// Deletes rows that expired long ago. An error is only logged, because a later cleanup deletes them.
    async fn clean_up(&self) {
        let retention_ms = milliseconds(EXPIRED_ROW_RETENTION);
        if let Err(error) = self.query(CLEAN_UP, &[(&retention_ms, Type::INT8)]).await {
            background::LOG.write(move || {
                tracing::warn!(%error, "failed to delete expired lock rows; a later cleanup will retry");
            });
        }
    }

    /// Converts an error of the driver, and decides whether a retry can help and whether the statement may have been executed.
    fn error(&self, error: &tokio_postgres::Error) -> StoreError {
        let Some(database) = error.as_db_error() else {
            let cause = std::error::Error::source(error);
            let problem = match cause {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            };
            let io = cause.and_then(|cause| cause.downcast_ref::<std::io::Error>());
            // `InvalidData` means, for example, that the certificate of the server is not trusted.
            if error.is_closed() || io.is_some_and(|io| io.kind() != std::io::ErrorKind::InvalidData) {
                return StoreError::outcome_unknown(&self.shared.name, problem);
            }
            return StoreError::refused(&self.shared.name, problem);
        };
        let problem = format!("{} ({})", database.message(), database.code().code());
        let code = database.code();
        let conflicts = [
            SqlState::T_R_SERIALIZATION_FAILURE,
            SqlState::T_R_DEADLOCK_DETECTED,
            SqlState::LOCK_NOT_AVAILABLE,
            SqlState::QUERY_CANCELED,
        ];
        if conflicts.contains(code) {
            return StoreError::not_executed(&self.shared.name, ROW_CONFLICT);
        }
        if *code == SqlState::READ_ONLY_SQL_TRANSACTION && self.shared.connector.is_some() {
            return StoreError::not_executed(&self.shared.name, problem);
        }
        // Shutdown, restart, full disk, out of memory, too many connections, or a failed connection behind PgBouncer.
        let is_temporary = ["08", "53", "57P", "58"]
            .iter()
            .any(|class| code.code().starts_with(class));
        if is_temporary {
            // The class 53 is a lack of resources, so nothing was written.
            let outcome_unknown = !code.code().starts_with("53");
            return StoreError::unavailable(&self.shared.name, problem, outcome_unknown);
        }
        if *code == SqlState::UNDEFINED_COLUMN && problem.contains("token") {
            return StoreError::refused(
                &self.shared.name,
                format!(
                    "the legacy table has no token column; to migrate it, run: \
                     alter table {} add column token bigint not null default 0",
                    self.shared.table.name
                ),
            );
        }
        StoreError::refused(&self.shared.name, problem)
    }
}

/// The error text if a statement changed nothing, because another client uses the same row.
const ROW_CONFLICT: &str = "the statement timed out or conflicted with another transaction";

/// Builds a connector from the address and the other fields. Only if the address is a URL are missing settings taken
/// from the environment, as in psql.
fn connector(config: &SqlConfig) -> Result<Connector, ConfigError> {
    let address = config.addr.as_deref().unwrap_or("127.0.0.1");
    let is_url = address.contains("://");
    // Without a URL, only the certificates can be invalid.
    let field = if is_url {
        "postgres.addr"
    } else {
        "postgres.tls.ca_file"
    };
    let invalid = |error: InvalidSetting| ConfigError::field(field, error.to_string());
    let mut settings = Settings::default();
    if is_url {
        settings = Settings::parse(address, &[]).map_err(invalid)?;
    } else if address.starts_with('/') {
        settings.set_default("host", address);
    } else {
        let split = |host| host_and_port("postgres", host, 5432).map(|(host, port)| (host, port.to_string()));
        let (hosts, ports): (Vec<_>, Vec<_>) = address.split(',').map(split).collect::<Result<_, _>>()?;
        settings.set_default("host", hosts.join(","));
        settings.set_default("port", ports.join(","));
    }
    settings.set_default("user", config.user.as_deref().unwrap_or("postgres"));
    settings.set_default("dbname", &config.database);
    let password = config.password.load("postgres")?;
    let url_has_password = settings.text("password").is_some();
    if let Some(tls) = &config.tls {
        settings.set_default("sslmode", "verify-full");
        settings.set_default("sslrootcert", tls.ca_file.clone().unwrap_or_default());
    }
    if is_url {
        settings.read_environment();
    } else if settings.is_local() {
        settings.set_default("sslmode", "disable");
    } else if config.tls.is_none() {
        settings.set_default("sslmode", std::env::var_os("PGSSLMODE").unwrap_or_default());
        settings.set_default("sslrootcert", std::env::var_os("PGSSLROOTCERT").unwrap_or_default());
    }
    if let Some(warning) = settings.warning() {
        tracing::warn!("{field}: {warning}");
    }

    // The `password` field takes precedence over PGPASSWORD unless it is empty, but never over a password in the URL.
    let is_empty = password.loaded().unwrap_or_default().is_empty();
    let is_overridden = url_has_password || (is_empty && settings.text("password").is_some());
    let credentials = load_credentials(&settings, (!is_overridden).then_some(password)).map_err(invalid)?;
    let mut connector = Connector::with_credentials(&settings, background::watch(credentials)).map_err(invalid)?;
    if config.tls.is_some() && !connector.requires_tls() {
        return Err(ConfigError::field(
            field,
            "sslmode does not require TLS, but postgres.tls is set; remove either sslmode or postgres.tls",
        ));
    }
    if !is_url && !address.contains(',') {
        // If the address is a single host and not a URL, accept a replica: there is no other host to try, and a replica
        // can still show who holds a lock.
        connector.accept_replicas();
    }
    Ok(connector)
}

/// Forwards the notifications of a connection until it is closed.
async fn forward(mut messages: mpsc::UnboundedReceiver<AsyncMessage>, notifications: Arc<Notifications>) {
    while let Some(message) = messages.recv().await {
        if let AsyncMessage::Notification(message) = message {
            notifications.notify(message.payload());
        }
    }
    notifications.clear();
}

/// Reads the columns token, owner and left_ms. `first` is the index of the token.
fn holder(row: &Row, first: usize) -> Holder {
    let token: i64 = row.get(first);
    let left: i64 = row.get(first + 2);
    Holder {
        owner: row.get(first + 1),
        token: token.cast_unsigned(),
        left: Duration::from_millis(u64::try_from(left).unwrap_or(0)),
    }
}

#[async_trait]
impl LockStore for PostgresStore {
    fn name(&self) -> &str {
        &self.shared.name
    }

    fn runtime(&self) -> Option<Handle> {
        background::runtime()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Acquired, StoreError> {
        if self.shared.table.has_to_clean_up() {
            let store = self.clone();
            tokio::spawn(async move { store.clean_up().await });
        }
        let key = self.shared.table.key(request.key())?;
        let ttl = milliseconds(request.ttl());
        let sent = self.now();
        let params: [(&(dyn ToSql + Sync), Type); 3] =
            [(&key, Type::TEXT), (&request.owner(), Type::TEXT), (&ttl, Type::INT8)];
        let rows = match self.query(ACQUIRE, &params).await {
            Ok(rows) => rows,
            // Another client is changing the same row.
            Err(StoreError::Unavailable { problem, .. }) if problem == ROW_CONFLICT => return Ok(Acquired::Held(None)),
            Err(error) => return Err(error),
        };
        let Some(row) = rows.first() else {
            return Ok(Acquired::Held(None));
        };
        let holder = holder(row, 1);
        let is_granted: bool = row.get(0);
        if is_granted {
            return Ok(Acquired::Granted(Grant::new(holder.token, sent + holder.left)));
        }
        Ok(Acquired::Held(Some(holder)))
    }

    async fn renew(&self, hold: &Hold, ttl: Duration) -> Result<Option<Duration>, StoreError> {
        let key = self.shared.table.key(&hold.key)?;
        let token = hold.token.cast_signed();
        let sent = self.now();
        let params: [(&(dyn ToSql + Sync), Type); 3] = [
            (&key, Type::TEXT),
            (&token, Type::INT8),
            (&milliseconds(ttl), Type::INT8),
        ];
        let rows = self.query(RENEW, &params).await?;
        Ok((!rows.is_empty()).then_some(sent + ttl))
    }

    async fn release(&self, hold: &Hold) -> Result<bool, StoreError> {
        let key = self.shared.table.key(&hold.key)?;
        let token = hold.token.cast_signed();
        let statement = match self.shared.notifications {
            Some(_) => &RELEASE_AND_NOTIFY.replace("{release}", RELEASE),
            None => RELEASE,
        };
        let rows = self
            .query(statement, &[(&key, Type::TEXT), (&token, Type::INT8)])
            .await?;
        Ok(!rows.is_empty())
    }

    async fn inspect(&self, key: &str) -> Result<Option<Holder>, StoreError> {
        let key = self.shared.table.key(key)?;
        let rows = self.query(INSPECT, &[(&key, Type::TEXT)]).await?;
        Ok(rows.first().map(|row| holder(row, 0)))
    }

    /// Subscribes to the releases of a key. If that fails, the caller retries without notifications.
    async fn changes(&self, key: &str) -> Option<watch::Receiver<()>> {
        let notifications = self.shared.notifications.as_ref()?;
        let key = self.shared.table.key(key).ok()?;
        let mut listener = self.shared.listener.lock().await;
        if listener.as_ref().is_none_or(Client::is_closed) {
            let connection = self.open("listen distributed_locks").await.ok()?;
            tokio::spawn(forward(connection.messages, Arc::clone(notifications)));
            *listener = Some(connection.client);
        }
        notifications.remove_unused();
        let (receiver, _) = notifications.subscribe(&key);
        Some(receiver)
    }
}
