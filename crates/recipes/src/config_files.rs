//! The deserialized form of configuration files.
//!
//! The connection settings are declared in the same struct as the other fields, because errors would lose their
//! position in the file with `serde(flatten)`.

use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::format::{duration, name};
use crate::lock_config::LockConfig;
use crate::locker_config::LockerConfig;
use crate::{BackendType, EtcdConfig, RedisConfig, SqlConfig, StoresConfig};

/// A duration in configuration file syntax, such as `10s`.
#[derive(Deserialize)]
#[serde(transparent)]
struct WrittenDuration(#[serde(with = "duration")] Duration);

impl WrittenDuration {
    fn value(self) -> Duration {
        self.0
    }
}

/// A backend name in configuration file syntax.
#[derive(Deserialize)]
#[serde(transparent)]
struct WrittenBackend(#[serde(with = "name")] BackendType);

impl WrittenBackend {
    fn value(self) -> BackendType {
        self.0
    }
}

/// Defines a struct with these fields and those of [`StoresConfig`].
macro_rules! with_stores {
    ($file:ident { $($fields:tt)* }) => {
        #[derive(Default, Deserialize)]
        #[serde(default, deny_unknown_fields, expecting = "a map of configuration fields")]
        pub(crate) struct $file {
            $($fields)*
            owner: Option<String>,
            #[serde(deserialize_with = "present")]
            endpoints: Option<Vec<String>>,
            dir: Option<PathBuf>,
            #[serde(alias = "Redis")]
            redis: Option<RedisConfig>,
            #[serde(alias = "MySQL")]
            mysql: Option<SqlConfig>,
            postgres: Option<SqlConfig>,
            #[serde(alias = "Etcd")]
            etcd: Option<EtcdConfig>,
        }

        impl $file {
            fn stores(&self) -> StoresConfig {
                StoresConfig {
                    owner: self.owner.clone(),
                    endpoints: self.endpoints.clone().unwrap_or_default(),
                    dir: self.dir.clone(),
                    redis: self.redis.clone().unwrap_or_default(),
                    mysql: self.mysql.clone().unwrap_or_default(),
                    postgres: self.postgres.clone().unwrap_or_default(),
                    etcd: self.etcd.clone().unwrap_or_default(),
                }
            }
        }
    };
}

/// Reads a field that may be missing, but not null: an empty `backend:` or `endpoints:` must not select the default store.
fn present<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    match Option::deserialize(deserializer)? {
        Some(value) => Ok(Some(value)),
        None => Err(serde::de::Error::custom(
            "the value is missing; set it, or remove the field to use the default",
        )),
    }
}

with_stores!(LockerFile {
    #[serde(deserialize_with = "present")]
    backend: Option<WrittenBackend>,
    #[serde(deserialize_with = "present")]
    prefix: Option<String>,
    default_ttl: Option<WrittenDuration>,
    retry_interval: Option<WrittenDuration>,
    namespace: String,
});

impl From<LockerFile> for LockerConfig {
    fn from(file: LockerFile) -> Self {
        let default = Self::default();
        Self {
            stores: file.stores(),
            backend: file.backend.map_or(default.backend, WrittenBackend::value),
            prefix: file.prefix.unwrap_or(default.prefix),
            default_ttl: file.default_ttl.map_or(default.default_ttl, WrittenDuration::value),
            retry_interval: file
                .retry_interval
                .map_or(default.retry_interval, WrittenDuration::value),
            namespace: file.namespace,
        }
    }
}

with_stores!(ProviderFile {
    #[serde(alias = "Provider", deserialize_with = "present")]
    provider: Option<WrittenBackend>,
    #[serde(alias = "DefaultTTL")]
    default_ttl: Option<WrittenDuration>,
    #[serde(alias = "DefaultRetryCount")]
    default_retry_count: Option<u32>,
    #[serde(alias = "DefaultRetryDelay")]
    default_retry_delay: Option<WrittenDuration>,
});

impl From<ProviderFile> for LockConfig {
    fn from(file: ProviderFile) -> Self {
        let default = Self::default();
        let stores = file.stores();
        let has_database =
            file.mysql.is_some() || file.postgres.is_some() || file.redis.is_some() || file.etcd.is_some();
        Self {
            provider: match file.provider {
                Some(provider) => provider.value(),
                None if !has_database && !stores.endpoints.is_empty() => BackendType::Remote,
                None => default.provider,
            },
            default_ttl: file.default_ttl.map_or(default.default_ttl, WrittenDuration::value),
            default_retry_count: file.default_retry_count.unwrap_or(default.default_retry_count),
            default_retry_delay: file
                .default_retry_delay
                .map_or(default.default_retry_delay, WrittenDuration::value),
            stores,
        }
    }
}
