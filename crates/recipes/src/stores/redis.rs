//! A store that keeps its locks in Redis. The crate's `DATABASES.md` describes the format.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use redis::aio::{MultiplexedConnection, PubSubSink};
use redis::{RedisError, Script};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::task::AbortHandle;
use tokio_stream::StreamExt as _;

use super::background;
use super::connection::RESPONSE_TIMEOUT;
use super::notifications::Notifications;
use super::redis_nodes::RedisNodes;
use crate::config_error::ConfigError;
use crate::request::{AcquireRequest, database_key};
use crate::store::{Acquired, Grant, Hold, Holder, LockStore, StoreError};
use crate::stores_config::RedisConfig;

/// Acquires or extends a lock. KEYS: lock, counter. ARGV: owner, ttl_ms. Returns granted (1 or 0), token, owner, left_ms.
pub(super) const ACQUIRE: &str = r"local value, ttl = redis.call('GET', KEYS[1]), tonumber(ARGV[2])
if value then
  local token, owner = value:match('^(%d+) (.*)$')
  local left = redis.call('PTTL', KEYS[1])
  if owner ~= ARGV[1] then return {0, token, owner, left} end
  if left < ttl then redis.call('PEXPIRE', KEYS[1], ttl) end
  return {1, token, owner, math.max(left, ttl)}
end
local time = redis.call('TIME')
local token = string.format('%.0f', math.max(time[1] * 1000000 + time[2], (redis.call('GET', KEYS[2]) or 0) + 1))
redis.call('SET', KEYS[1], token .. ' ' .. ARGV[1], 'PX', ARGV[2])
redis.call('SET', KEYS[2], token)
return {1, token, ARGV[1], ttl}";

/// Extends a lease. KEYS: lock. ARGV: token, ttl_ms. Returns 1, or 0 if the token does not hold the lock.
pub(super) const RENEW: &str = r"if (redis.call('GET', KEYS[1]) or ''):match('^%d+') ~= ARGV[1] then return 0 end
return redis.call('PEXPIRE', KEYS[1], ARGV[2])";

/// Releases a lock. KEYS: lock. ARGV: token. Returns 1, or 0 if the token does not hold the lock.
pub(super) const RELEASE: &str = r"if (redis.call('GET', KEYS[1]) or ''):match('^%d+') ~= ARGV[1] then return 0 end
redis.call('PUBLISH', KEYS[1], ARGV[1])
return redis.call('DEL', KEYS[1])";

/// Reads a lock. KEYS: lock. Returns its value (nil if it is free) and left_ms.
pub(super) const INSPECT: &str = "return {redis.call('GET', KEYS[1]), redis.call('PTTL', KEYS[1])}";

/// Bound: `MOVED` redirects per call. During a failover, nodes can redirect to each other in a loop.
const REDIRECTS_MAX: u32 = 3;

/// Stores locks in Redis.
pub struct RedisStore {
    name: String,
    prefix: String,
    /// False if the store uses a connection of the application.
    reconnects: bool,
    link: Mutex<RedisLink>,
    notifications: Arc<Notifications>,
    subscriber: Mutex<Option<Subscriber>>,
}

// Applications use the store inside `catch_unwind`. The compiler does not infer this trait, because the store shares
// its reloadable credentials.
impl std::panic::UnwindSafe for RedisStore {}

struct RedisLink {
    /// Opens new connections. `None` if the store uses a connection of the application.
    nodes: Option<RedisNodes>,
    /// The connection for the commands of all callers. `None` before the first command and after a failure.
    connection: Option<Arc<MultiplexedConnection>>,
}

impl fmt::Debug for RedisStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisStore")
            .field("name", &self.name)
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

/// A second connection, which receives the notifications about released locks.
#[derive(Debug)]
struct Subscriber {
    sink: PubSubSink,
    reader: AbortHandle,
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl RedisStore {
    /// Creates a store that uses an existing connection, which it does not close. If the connection fails, all later calls fail.
    /// Waiting clients receive no notifications, and the `maxmemory-policy` is not checked.
    ///
    /// # Errors
    /// If the prefix is empty.
    pub fn new(connection: MultiplexedConnection, prefix: impl Into<String>) -> Result<Self, ConfigError> {
        Self::build("redis".to_owned(), prefix.into(), None, Some(connection))
    }

    /// Connects to the configured server.
    ///
    /// # Errors
    /// If a field is invalid, or Redis is unavailable or refuses the connection.
    pub async fn connect(config: &RedisConfig, prefix: &str) -> Result<Self, ConfigError> {
        background::adopt(Self::from_config(config, prefix)).await
    }

    async fn from_config(config: &RedisConfig, prefix: &str) -> Result<Self, ConfigError> {
        let nodes = RedisNodes::new(config)?;
        let name = format!("redis at {}", config.addr);
        let store = Self::build(name, prefix.to_owned(), Some(nodes), None)?;
        match store.inspect("").await {
            Ok(_) => Ok(store),
            Err(error) => Err(ConfigError::Connect {
                name: "redis".to_owned(),
                error,
            }),
        }
    }

    fn build(
        name: String,
        prefix: String,
        nodes: Option<RedisNodes>,
        connection: Option<MultiplexedConnection>,
    ) -> Result<Self, ConfigError> {
        if prefix.is_empty() {
            return Err(ConfigError::field(
                "prefix",
                "must not be empty because the prefix is also the Redis key of the fencing token counter",
            ));
        }
        Ok(Self {
            name,
            prefix,
            reconnects: nodes.is_some(),
            link: Mutex::new(RedisLink {
                nodes,
                connection: connection.map(Arc::new),
            }),
            notifications: Arc::default(),
            subscriber: Mutex::default(),
        })
    }

    /// Locks `link`. Returns `None` on a timeout, which happens if other callers take too long to connect.
    async fn link(&self) -> Option<MutexGuard<'_, RedisLink>> {
        tokio::time::timeout(RESPONSE_TIMEOUT, self.link.lock()).await.ok()
    }

    /// Returns the connection that all callers share, and opens it if there is none.
    async fn connection(&self) -> Result<Arc<MultiplexedConnection>, StoreError> {
        let late = || {
            StoreError::not_executed(
                &self.name,
                format!("failed to get a connection within {RESPONSE_TIMEOUT:?}"),
            )
        };
        let mut link = self.link().await.ok_or_else(late)?;
        if link.connection.is_none()
            && let Some(nodes) = &mut link.nodes
        {
            let connected = nodes.connect().await;
            let connected = connected.map_err(|error| self.error(&error, false))?;
            if let Some(problem) = nodes.refusal() {
                return Err(StoreError::refused(&self.name, problem));
            }
            link.connection = Some(Arc::new(connected));
        }
        link.connection.clone().ok_or_else(late)
    }

    /// Drops a failed connection, unless another caller has already done so.
    async fn disconnect(&self, failed: &Arc<MultiplexedConnection>, error: &RedisError) {
        let Some(mut link) = self.link().await else { return };
        let was_current = link
            .connection
            .take_if(|current| Arc::ptr_eq(current, failed))
            .is_some();
        if was_current && let Some(nodes) = &mut link.nodes {
            nodes.follow(error);
            if let Ok(mut subscriber) = self.subscriber.try_lock() {
                *subscriber = None;
                self.notifications.clear();
            }
        }
    }

    /// Runs a script. It follows the redirects of a cluster, and reconnects once if Redis has closed the connection.
    async fn run<T: redis::FromRedisValue>(&self, script: &str, keys: &[&str], args: &[&str]) -> Result<T, StoreError> {
        let mut may_repeat = script != RELEASE;
        let script = Script::new(script);
        let mut redirects = 0;
        loop {
            let connection = self.connection().await?;
            let mut call = script.prepare_invoke();
            for key in keys {
                call.key(*key);
            }
            for arg in args {
                call.arg(*arg);
            }
            let error = match call.invoke_async(&mut MultiplexedConnection::clone(&connection)).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            // These codes mean that the server is not the primary any more. A new connection may reach the new one.
            let code = error_code(&error);
            let is_unusable = error.is_io_error()
                || error.is_timeout()
                || matches!(code, Some("READONLY" | "MOVED" | "MASTERDOWN" | "CLUSTERDOWN"));
            if is_unusable && self.reconnects {
                self.disconnect(&connection, &error).await;
                if code == Some("MOVED") && redirects < REDIRECTS_MAX {
                    redirects += 1;
                    continue;
                }
                // Redis closes idle connections, and only the next command detects that, so retry the script once. That
                // is safe for every script except RELEASE, because the others return the same result again.
                if error.is_connection_dropped() && may_repeat {
                    may_repeat = false;
                    continue;
                }
            }
            return Err(self.error(&error, true));
        }
    }

    fn full_key(&self, key: &str) -> Result<String, StoreError> {
        database_key(&self.prefix, key)
    }

    /// Converts an error of the driver, and decides whether a retry can help. `was_sent` is true if a script may have reached the server.
    fn error(&self, error: &RedisError, was_sent: bool) -> StoreError {
        let problem = match error.detail() {
            Some(detail) => format!("{} {detail}", error.code().unwrap_or_default())
                .trim()
                .to_owned(),
            None => error.to_string(),
        };
        // Cut off the arguments that Redis echoes for an unknown command, because those of AUTH include the password.
        let problem = problem.split(", with args").next().unwrap_or_default();
        match error_code(error) {
            Some("READONLY" | "MOVED") if self.reconnects => StoreError::not_executed(&self.name, problem),
            Some("CROSSSLOT") => StoreError::refused(
                &self.name,
                format!("{problem}; with Redis Cluster, use a prefix such as {{dlock}}:"),
            ),
            Some("READONLY" | "MOVED" | "NOPERM" | "WRONGPASS" | "NOAUTH" | "WRONGTYPE" | "ERR") => {
                StoreError::refused(&self.name, problem)
            }
            // For example OOM, MISCONF, NOREPLICAS and LOADING.
            Some(_) => StoreError::not_executed(&self.name, problem),
            None => StoreError::unavailable(&self.name, problem, was_sent),
        }
    }
}

/// Returns the code of an error. Redis 6 reports the errors of scripts as `ERR Error running script … -CODE …`.
fn error_code(error: &RedisError) -> Option<&str> {
    let detail = error
        .detail()
        .filter(|detail| detail.starts_with("Error running script"));
    let mut words = detail
        .unwrap_or_default()
        .split(' ')
        .filter_map(|word| word.strip_prefix('-'));
    let inner = words.find(|word| !word.is_empty() && word.bytes().all(|letter| letter.is_ascii_uppercase()));
    inner.or(error.code())
}

fn milliseconds(left: i64) -> Duration {
    Duration::from_millis(u64::try_from(left).unwrap_or(0))
}

#[async_trait]
impl LockStore for RedisStore {
    fn name(&self) -> &str {
        &self.name
    }

    fn runtime(&self) -> Option<Handle> {
        background::runtime()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Acquired, StoreError> {
        let key = self.full_key(request.key())?;
        let ttl = request.ttl().as_millis().to_string();
        let sent = self.now();
        let response = self
            .run(ACQUIRE, &[&key, &self.prefix], &[request.owner(), &ttl])
            .await?;
        let (granted, token, owner, left): (bool, u64, String, i64) = response;
        let left = milliseconds(left);
        if granted {
            return Ok(Acquired::Granted(Grant::new(token, sent + left)));
        }
        Ok(Acquired::Held(Some(Holder { owner, token, left })))
    }

    async fn renew(&self, hold: &Hold, ttl: Duration) -> Result<Option<Duration>, StoreError> {
        let key = self.full_key(&hold.key)?;
        let token = hold.token.to_string();
        let sent = self.now();
        let renewed: bool = self
            .run(RENEW, &[&key], &[&token, &ttl.as_millis().to_string()])
            .await?;
        Ok(renewed.then_some(sent + ttl))
    }

    async fn release(&self, hold: &Hold) -> Result<bool, StoreError> {
        self.run(RELEASE, &[&self.full_key(&hold.key)?], &[&hold.token.to_string()])
            .await
    }

    async fn inspect(&self, key: &str) -> Result<Option<Holder>, StoreError> {
        let (value, left): (Option<String>, i64) = self.run(INSPECT, &[&self.full_key(key)?], &[]).await?;
        let Some((token, owner)) = value.as_deref().and_then(|value| value.split_once(' ')) else {
            return Ok(None);
        };
        let token = token.parse().map_err(|_| {
            StoreError::refused(
                &self.name,
                format!("the Redis value for key {key:?} is not a valid lock"),
            )
        })?;
        Ok(Some(Holder {
            owner: owner.to_owned(),
            token,
            left: milliseconds(left),
        }))
    }

    /// Subscribes to the releases of a key. If that fails, the caller retries without notifications.
    async fn changes(&self, key: &str) -> Option<watch::Receiver<()>> {
        let channel = self.full_key(key).ok()?;
        let mut subscriber = self.subscriber.lock().await;
        if subscriber
            .as_ref()
            .is_none_or(|subscriber| subscriber.reader.is_finished())
        {
            let login = self.link().await?.nodes.as_ref()?.login();
            let connecting = login.connect(|client| async move { client.get_async_pubsub().await });
            let Ok(Ok(pubsub)) = tokio::time::timeout(RESPONSE_TIMEOUT, connecting).await else {
                return None;
            };
            let (sink, mut messages) = pubsub.split();
            let notifications = Arc::clone(&self.notifications);
            let reader = tokio::spawn(async move {
                while let Some(message) = messages.next().await {
                    notifications.notify(message.get_channel_name());
                }
                notifications.clear();
            });
            let reader = reader.abort_handle();
            *subscriber = Some(Subscriber { sink, reader });
        }
        let sink = &mut subscriber.as_mut()?.sink;
        let (receiver, is_first) = self.notifications.subscribe(&channel);
        let subscribing = async {
            for unused in self.notifications.remove_unused() {
                sink.unsubscribe(unused).await?;
            }
            if is_first {
                sink.subscribe(&channel).await
            } else {
                Ok(())
            }
        };
        if !matches!(tokio::time::timeout(RESPONSE_TIMEOUT, subscribing).await, Ok(Ok(()))) {
            *subscriber = None;
            self.notifications.clear();
            return None;
        }
        Some(receiver)
    }
}
