//! Starts the stores of `ticketlock-recipes` on which its test cases and benchmarks run.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use ticketlock_recipes::locker::{Locker, LockerConfig};
use ticketlock_recipes::{LockStore, Stores, format};
use tokio::runtime::Runtime;

use crate::databases::{Certificate, Database, DatabaseKind, PASSWORD};
use crate::server::serve;

pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The names of all stores, and the kind of the database if the store is one.
pub const STORES: [(&str, Option<DatabaseKind>); 7] = [
    ("redis", Some(DatabaseKind::Redis)),
    ("mysql", Some(DatabaseKind::MySql)),
    ("postgres", Some(DatabaseKind::Postgres)),
    ("etcd", Some(DatabaseKind::Etcd)),
    ("remote", None),
    ("memory", None),
    ("file", None),
];

/// A running store that several tests share.
pub struct StoreFixture {
    pub name: &'static str,
    /// The configuration as JSON, for other processes.
    pub config_json: String,
    pub config: LockerConfig,
    /// Runs the test cases, and the servers inside this process.
    pub runtime: Runtime,
    stores: Stores,
    _server: Box<dyn Any + Send + Sync>,
}

impl StoreFixture {
    pub fn start(name: &'static str, kind: Option<DatabaseKind>) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let (config_json, server): (String, Box<dyn Any + Send + Sync>) = match (kind, name) {
            (Some(kind), _) => {
                let server = Database::start(kind, None);
                (database_config(&server, None), Box::new(server))
            }
            (None, "remote") => {
                let endpoint = format!("http://{}", runtime.block_on(serve()));
                (json!({ "endpoints": [endpoint] }).to_string(), Box::new(()))
            }
            (None, _) => {
                let folder = tempfile::tempdir().expect("a folder");
                (
                    json!({ "backend": name, "dir": folder.path() }).to_string(),
                    Box::new(folder),
                )
            }
        };
        Self {
            name,
            config: parse_config(&config_json),
            config_json,
            runtime,
            stores: Stores::default(),
            _server: server,
        }
    }

    /// Returns true if the store is a Ticketlock server, either separate or embedded.
    pub fn is_server(&self) -> bool {
        ["remote", "memory", "file"].contains(&self.name)
    }

    /// Returns the shortest useful TTL. The minimum of etcd is 2 s.
    pub fn shortest_ttl(&self) -> Duration {
        Duration::from_millis(if self.name == "etcd" { 2_000 } else { 700 })
    }

    pub async fn locker(&self, owner: &str) -> Arc<dyn Locker> {
        connect_locker(&self.config, owner, &self.stores).await
    }

    pub async fn store(&self) -> Arc<dyn LockStore> {
        let store = self
            .stores
            .connect(&self.config.backend, &self.config.stores, Some("dlock:"));
        store.await.expect("connected")
    }
}

pub async fn connect_locker(config: &LockerConfig, owner: &str, stores: &Stores) -> Arc<dyn Locker> {
    let mut config = config.clone();
    config.stores.owner = Some(owner.to_owned());
    config.build(stores).await.expect("connected")
}

/// Returns the configuration for a database as JSON. The connection is encrypted if there is a certificate.
pub fn database_config(server: &Database, tls: Option<Certificate<'_>>) -> String {
    let port = match (server.kind, tls) {
        (DatabaseKind::Redis | DatabaseKind::Etcd, Some(_)) => server.tls_port,
        _ => server.port,
    };
    let tls = tls.map(|tls| json!({ "ca_file": tls.certificate }));
    let address = format!("127.0.0.1:{port}");
    let (backend, section) = match server.kind {
        DatabaseKind::Redis => ("redis", json!({ "addr": address, "password": PASSWORD, "tls": tls })),
        DatabaseKind::MySql => ("mysql", json!({ "addr": address, "password": PASSWORD, "tls": tls })),
        DatabaseKind::Postgres => (
            "postgres",
            json!({ "addr": address, "password": PASSWORD, "tls": tls, "database": "postgres" }),
        ),
        DatabaseKind::Etcd => ("etcd", json!({ "endpoints": [address], "tls": tls })),
    };
    json!({ "backend": backend, backend: section }).to_string()
}

pub fn parse_config(text: &str) -> LockerConfig {
    format::from_json(text).expect("a configuration")
}
