//! Replicas, users and commands of administrators for the database servers.

use super::{Database, DatabaseKind, PASSWORD, launch, postgres, postgres_server, program, run};
use crate::ports::free_port;
use crate::wait::wait_until;

impl Database {
    /// The URL of a PostgreSQL database.
    pub fn postgres_url(&self) -> String {
        format!("postgres://postgres:{PASSWORD}@127.0.0.1:{}/postgres", self.port)
    }

    /// Runs statements in PostgreSQL, and returns their result.
    pub fn psql(&self, statements: &str) -> String {
        run(postgres("psql").args(["-XAt", &self.postgres_url(), "-c", statements]))
    }

    /// Changes a setting of PostgreSQL, also for the open connections.
    pub fn set_in_postgres(&self, name: &str, value: &str) {
        self.psql(&format!("alter system set {name} = '{value}'"));
        self.psql("select pg_reload_conf()");
        wait_until(&format!("{name} is {value}"), || {
            self.psql(&format!("show {name}")) == value
        });
    }

    /// Starts a synchronous replica of this server.
    pub fn start_postgres_replica(&self) -> Self {
        let (folder, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let data = folder.path().join("data");
        let options = [
            "--write-recovery-conf",
            "--no-sync",
            "--checkpoint=fast",
            "--dbname",
            &self.postgres_url(),
        ];
        run(postgres("pg_basebackup").args(options).arg("--pgdata").arg(&data));
        let mut command = postgres_server(folder.path(), &data, port, None);
        let child = launch(self.kind, &mut command);
        let replica = Self {
            kind: self.kind,
            port,
            tls_port: port,
            command,
            child,
            data,
            _folder: folder,
        };
        self.set_in_postgres("synchronous_standby_names", "*");
        wait_until("the replica is synchronous", || {
            self.psql("select sync_state from pg_stat_replication") == "sync"
        });
        replica
    }

    /// Runs a command in Redis, and returns its result or its error.
    pub fn redis_cli(&self, command: &str) -> String {
        let login = ["-p", &self.port.to_string(), "-a", PASSWORD];
        run(program("bin/redis-cli").args(login).args(command.split_whitespace()))
    }

    /// Starts etcd with the user `app`, who may only use the keys with this prefix.
    pub fn start_etcd_with_user(prefix: &str, password: &str) -> Self {
        let server = Self::start_with(DatabaseKind::Etcd, &["--bcrypt-cost=4"]);
        let commands = format!(
            "user add root:{PASSWORD}; user grant-role root root; user add app:{password}; role add app; user grant-role app app; \
             role grant-permission app --prefix readwrite {prefix}; auth enable"
        );
        for command in commands.split(';') {
            let endpoint = format!("--endpoints=127.0.0.1:{}", server.port);
            run(program("bin/etcdctl").arg(endpoint).args(command.split_whitespace()));
        }
        server
    }
}
