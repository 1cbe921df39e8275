//! The configuration of a [`Locker`](crate::locker::Locker).

use std::time::Duration;

use crate::config_error::ConfigError;
use crate::request::TTL_RANGE;
use crate::stores::BackendType;
use crate::stores_config::StoresConfig;

/// Configures a [`Locker`](crate::locker::Locker).
///
/// It can be read from JSON, YAML and TOML (features `json`, `yaml` and `toml`). Durations are written as `10s` or `1m 30s`:
///
/// ```yaml
/// backend: redis
/// prefix: "dlock:"
/// default_ttl: 10s
/// retry_interval: 100ms
/// redis: {addr: "10.0.0.5:6379", password: {file: /run/secrets/redis}}
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(from = "crate::config_files::LockerFile"))]
pub struct LockerConfig {
    /// The type of the store. Default: `remote`.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::name"))]
    pub backend: BackendType,
    /// The prefix of every key in the store: one word that ends with `:` or `/`, so that no prefix begins with another prefix.
    /// Default: `dlock:`.
    pub prefix: String,
    /// The duration of a lease, 100 ms to 24 h, unless a call sets its own. Default: 10 s.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::duration"))]
    pub default_ttl: Duration,
    /// The pause between two attempts to acquire a lock, randomly changed by up to 50 %. Ticketlock servers and etcd do not need
    /// it, because they have a queue. Default: 100 ms.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::duration"))]
    pub retry_interval: Duration,
    /// The name of the application in log lines. They contain the namespace `NAMESPACE.dlock`.
    pub namespace: String,
    /// The connections to the stores.
    #[cfg_attr(feature = "serde", serde(flatten))]
    pub stores: StoresConfig,
}

impl Default for LockerConfig {
    fn default() -> Self {
        Self {
            backend: BackendType::default(),
            prefix: "dlock:".to_owned(),
            default_ttl: Duration::from_secs(10),
            retry_interval: Duration::from_millis(100),
            namespace: String::new(),
            stores: StoresConfig::default(),
        }
    }
}

impl LockerConfig {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let word = self.prefix.strip_suffix([':', '/']);
        if word.is_none_or(|word| word.is_empty() || word.contains([':', '/'])) {
            let problem = format!("expected one word followed by ':' or '/', got {:?}", self.prefix);
            return Err(ConfigError::field("prefix", problem));
        }
        check_ttl(self.default_ttl)?;
        if self.retry_interval < Duration::from_millis(1) {
            let problem = format!("expected at least 1 ms, got {:?}", self.retry_interval);
            return Err(ConfigError::field("retry_interval", problem));
        }
        Ok(())
    }
}

pub(crate) fn check_ttl(ttl: Duration) -> Result<(), ConfigError> {
    if TTL_RANGE.contains(&ttl) {
        return Ok(());
    }
    Err(ConfigError::field(
        "default_ttl",
        format!("{ttl:?} is out of range; expected 100 ms to 24 h"),
    ))
}
