//! Chooses the Redis server to connect to: the configured one or, in a cluster, the node that currently serves the
//! locks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ErrorKind, InfoDict, IntoConnectionInfo as _, RedisConnectionInfo,
    RedisError, RedisResult, TlsCertificates, Value,
};
use ticketlock_input::credentials::{Credentials, PasswordBytes};
use tokio::task::JoinSet;

use super::connection::{RESPONSE_TIMEOUT, load_credentials, password_text};
use crate::config_error::ConfigError;
use crate::stores_config::{RedisConfig, host_and_port};

/// Bound: cluster nodes remembered. A few suffice, because any node can redirect to the right one.
const NODES_MAX: usize = 16;
/// The delay between starting connection attempts to successive nodes.
const HEAD_START: Duration = Duration::from_millis(150);

/// The address of a server.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NodeAddress {
    host: String,
    port: u16,
}

/// Opens connections to one server.
#[derive(Clone)]
pub(super) struct NodeLogin {
    node: NodeAddress,
    /// The user and the database.
    settings: RedisConnectionInfo,
    has_tls: bool,
    credentials: Arc<Credentials>,
}

impl NodeLogin {
    /// Opens a connection with `open`. Tries the last accepted password first, and then the password file's current one
    /// if Redis rejects it.
    pub async fn connect<T, F>(&self, open: impl Fn(Client) -> F) -> RedisResult<T>
    where
        F: Future<Output = RedisResult<T>>,
    {
        let attempt = |password| {
            let opening = self.client(password).map(&open);
            async move { opening?.await }
        };
        let is_rejection = |error: &RedisError| error.kind() == ErrorKind::AuthenticationFailed;
        self.credentials
            .password
            .log_in_accepted_first(attempt, is_rejection)
            .await
    }

    fn client(&self, password: PasswordBytes) -> RedisResult<Client> {
        let NodeAddress { host, port } = self.node.clone();
        let address = if self.has_tls {
            ConnectionAddr::TcpTls {
                host,
                port,
                insecure: false,
                tls_params: None,
            }
        } else {
            ConnectionAddr::Tcp(host, port)
        };
        let tcp = TcpSettings::default().set_nodelay(true);
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let tcp = tcp.set_user_timeout(RESPONSE_TIMEOUT);
        let mut settings = self.settings.clone();
        if let Some(password) = password_text(password) {
            settings = settings.set_password(password);
        }
        let info = address.into_connection_info()?;
        let info = info.set_redis_settings(settings).set_tcp_settings(tcp);
        if !self.has_tls {
            return Client::open(info);
        }

        let tls = TlsCertificates {
            client_tls: None,
            root_cert: self.credentials.authorities.as_ref().map(|file| file.latest().to_vec()),
        };
        Client::build_with_tls(info, tls)
    }
}

pub(super) struct RedisNodes {
    /// The login for the configured server. Those for the other nodes only differ in their address.
    login: NodeLogin,
    /// The server of the current or next connection.
    current: NodeAddress,
    /// The other nodes of a cluster, in the order in which they are tried.
    others: VecDeque<NodeAddress>,
    eviction_check: EvictionCheck,
    /// The `maxmemory-policy` of the latest connection, if the user may read it.
    policy: Option<String>,
    /// False if the server of the latest connection reported `maxmemory 0`, with which no policy evicts anything.
    has_memory_limit: bool,
}

/// Which servers are refused, according to the `eviction` parameter of the address.
#[derive(Clone, Copy)]
enum EvictionCheck {
    /// `eviction=allow`: none.
    Allow,
    /// Those that report a memory limit and an evicting policy.
    Default,
    /// `eviction=refuse`: all that do not report `noeviction`.
    Refuse,
}

impl RedisNodes {
    pub fn new(config: &RedisConfig) -> Result<Self, ConfigError> {
        let (address, parameter) = config.addr.split_once('?').unwrap_or((&config.addr, ""));
        let (host, port) = host_and_port("redis", address, 6379)?;
        let configured = NodeAddress { host, port };
        let eviction_check = match parameter {
            "" => EvictionCheck::Default,
            "eviction=allow" => EvictionCheck::Allow,
            "eviction=refuse" => EvictionCheck::Refuse,
            _ => {
                let problem = "the only supported parameter is eviction=refuse or eviction=allow";
                return Err(ConfigError::field("redis.addr", problem));
            }
        };
        let mut settings = RedisConnectionInfo::default().set_db(i64::from(config.db));
        if let Some(username) = &config.username {
            settings = settings.set_username(username);
        }
        let login = NodeLogin {
            node: configured.clone(),
            settings,
            has_tls: config.tls.is_some(),
            credentials: load_credentials("redis", &config.password, config.tls.as_ref())?,
        };
        login
            .client(None)
            .map_err(|error| ConfigError::field("redis", error.to_string()))?;
        Ok(Self {
            login,
            current: configured,
            others: VecDeque::new(),
            eviction_check,
            policy: None,
            has_memory_limit: false,
        })
    }

    /// Returns the login for the current server.
    pub fn login(&self) -> NodeLogin {
        self.login_for(self.current.clone())
    }

    fn login_for(&self, node: NodeAddress) -> NodeLogin {
        NodeLogin {
            node,
            ..self.login.clone()
        }
    }

    /// Connects to a server, and queries its eviction policy and the cluster's other nodes.
    pub async fn connect(&mut self) -> RedisResult<MultiplexedConnection> {
        let mut connection = self.connect_to_any().await?;
        match self.examine(&mut connection).await {
            // Some proxies close the connection after a command that they do not support.
            Err(error) if error.is_connection_dropped() => self.connect_to_any().await,
            examined => examined.map(|()| connection),
        }
    }

    /// Connects to the first node that responds, which becomes the current one. If all fail, returns the current node's
    /// error.
    async fn connect_to_any(&mut self) -> RedisResult<MultiplexedConnection> {
        let mut attempts = JoinSet::new();
        for (node, number) in std::iter::once(&self.current).chain(&self.others).cloned().zip(0..) {
            let login = self.login_for(node.clone());
            attempts.spawn(async move {
                tokio::time::sleep(HEAD_START * number).await;
                let limits = &AsyncConnectionConfig::new()
                    .set_connection_timeout(Some(RESPONSE_TIMEOUT))
                    .set_response_timeout(Some(RESPONSE_TIMEOUT));
                let open =
                    |client: Client| async move { client.get_multiplexed_async_connection_with_config(limits).await };
                (node, login.connect(open).await)
            });
        }
        let mut failure = std::io::Error::other("the tokio runtime shut down").into();
        while let Some(Ok((node, connected))) = attempts.join_next().await {
            match connected {
                Ok(connection) => {
                    self.select(node);
                    return Ok(connection);
                }
                Err(error) if node == self.current => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Reads the eviction policy of the current server, and the other nodes of its cluster. Warns about a policy that can delete locks.
    async fn examine(&mut self, connection: &mut MultiplexedConnection) -> RedisResult<()> {
        let earlier = self.policy.take();
        let memory: Option<InfoDict> = ask(connection, "INFO", "memory").await?;
        let limit: Option<u64> = memory.as_ref().and_then(|memory| memory.get("maxmemory"));
        self.has_memory_limit = limit != Some(0);
        self.policy = memory.and_then(|memory| memory.get("maxmemory_policy"));
        if self.policy != earlier
            && self.refusal().is_none()
            && let Some(problem) = self.eviction()
        {
            let warning = format!("redis at {}:{}: {problem}", self.current.host, self.current.port);
            super::background::LOG.write(move || tracing::warn!("{warning}"));
        }
        // In a `CLUSTER SLOTS` reply, each range has two slot numbers followed by its nodes, each starting with host
        // and port.
        let ranges: Option<Vec<Vec<Value>>> = ask(connection, "CLUSTER", "SLOTS").await?;
        let nodes = ranges
            .iter()
            .flatten()
            .flatten()
            .filter_map(|node| match node.as_sequence()? {
                [host, Value::Int(port), ..] => {
                    let host: String = redis::from_redis_value_ref(host).unwrap_or_default();
                    Some(self.announced(&host, u16::try_from(*port).ok()?))
                }
                _ => None,
            });
        let mut nodes: Vec<_> = nodes.take(NODES_MAX).chain([self.login.node.clone()]).collect();
        // Start with the nodes that sort after the current one, so that repeated errors cycle through all nodes.
        nodes.sort_by_key(|node| (*node < self.current, node.clone()));
        nodes.dedup();
        self.others = nodes.into_iter().filter(|node| *node != self.current).collect();
        Ok(())
    }

    /// Describes the problem if the server may delete locks that are held.
    fn eviction(&self) -> Option<String> {
        let policy = self.policy.as_ref().filter(|policy| *policy != "noeviction")?;
        Some(format!(
            "maxmemory-policy {policy} can evict held locks when Redis runs out of memory; set it to noeviction"
        ))
    }

    /// Returns why the server of the latest connection must not be used, if there is a reason.
    pub fn refusal(&self) -> Option<String> {
        match self.eviction_check {
            EvictionCheck::Default if self.has_memory_limit => {
                let problem = self.eviction()?;
                Some(format!(
                    "{problem}, or append ?eviction=allow to redis.addr to accept that risk"
                ))
            }
            EvictionCheck::Allow | EvictionCheck::Default => None,
            EvictionCheck::Refuse if self.policy.is_none() => Some(
                "eviction=refuse is set, but the client cannot read maxmemory-policy; allow the Redis user to run INFO"
                    .to_owned(),
            ),
            EvictionCheck::Refuse => self.eviction(),
        }
    }

    /// Chooses the server to try first after an error: the one that `MOVED` names, or the next node after
    /// `CLUSTERDOWN`, since the current one may be partitioned from its cluster.
    pub fn follow(&mut self, error: &RedisError) {
        let moved_to = error
            .redirect_node()
            .and_then(|(address, _slot)| address.rsplit_once(':'));
        let moved_to = moved_to.and_then(|(host, port)| Some(self.announced(host, port.parse().ok()?)));
        if let Some(node) = moved_to {
            self.select(node);
        } else if error.code() == Some("CLUSTERDOWN")
            && let Some(next) = self.others.front()
        {
            self.select(next.clone());
        }
    }

    /// Makes `node` the current server. The previous one is tried last.
    fn select(&mut self, node: NodeAddress) {
        let previous = std::mem::replace(&mut self.current, node);
        self.others.push_back(previous);
        self.others.retain(|node| *node != self.current);
    }

    /// Returns the address of a node that the current server has named. An empty host means the current server's host.
    fn announced(&self, host: &str, port: u16) -> NodeAddress {
        let host = if host.is_empty() { &self.current.host } else { host };
        NodeAddress {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
        }
    }
}

/// Sends an optional command. Returns `None` if the server does not support or allow it.
async fn ask<T: redis::FromRedisValue>(
    connection: &mut MultiplexedConnection,
    command: &str,
    argument: &str,
) -> RedisResult<Option<T>> {
    match redis::cmd(command).arg(argument).query_async(connection).await {
        Err(error) if error.is_io_error() => Err(error),
        response => Ok(response.ok()),
    }
}
