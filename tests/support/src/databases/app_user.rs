//! The user `app`, whose password tests can change without locking out the administrator.

use std::io::Write as _;
use std::process::{Command, Stdio};

use super::{Certificate, Database, DatabaseKind, PASSWORD, program, run};

/// A password for the user `app`.
#[derive(Clone, Copy)]
pub struct AppPassword {
    pub text: &'static str,
    /// The form in which PostgreSQL stores it, with one round of hashing to keep logins fast in debug builds.
    verifier: &'static str,
}

pub const OLD_PASSWORD: AppPassword = AppPassword {
    text: "first-secret",
    verifier: "SCRAM-SHA-256$1:dGlja2V0bG9jayB0ZXN0cw==$\
        qjiMmPKhrYCNi7+IdtZtjvw0btAq7wIFV3ikivBnXpk=:Fav5cJTHCE0FkHRrJXi4Z0ubAu8bEbGoDGT4AFpvBbQ=",
};
pub const NEW_PASSWORD: AppPassword = AppPassword {
    text: "second-secret",
    verifier: "SCRAM-SHA-256$1:dGlja2V0bG9jayB0ZXN0cw==$\
        732DUbeslm3zFeTIsboNwqd9MUM4F49Vv9aGMWBPHFA=:KE9H7wYd7k9/viCyE2mzaAEdpGRzUZ+I3GKj4p163z8=",
};

impl Database {
    /// Starts a server whose user `app` has [`OLD_PASSWORD`].
    pub fn start_with_app_user(kind: DatabaseKind, tls: Option<Certificate<'_>>) -> Self {
        let options: &[&str] = match kind {
            DatabaseKind::Etcd => &["--bcrypt-cost=4"],
            // Crash recovery would otherwise sync every file, which takes long on a busy machine.
            DatabaseKind::Postgres => &["-c", "fsync=off"],
            DatabaseKind::Redis | DatabaseKind::MySql => &[],
        };
        let server = Self::start_server(kind, tls, options);

        match kind {
            DatabaseKind::Redis => assert_eq!(server.redis_cli("acl setuser app on ~* &* +@all"), "OK"),
            DatabaseKind::MySql => server.mysql("create user app@localhost; grant all on locks.* to app@localhost"),
            DatabaseKind::Postgres => drop(server.psql("create user app; grant all on schema public to app")),
            DatabaseKind::Etcd => {
                let commands = format!(
                    "user add root:{PASSWORD}; user grant-role root root; user add app:unused; role add app; \
                     user grant-role app app; role grant-permission app --prefix readwrite ticketlock/; \
                     role grant-permission app --prefix readwrite dlock:; auth enable"
                );
                for command in commands.split(';') {
                    server.etcdctl_as_root(command);
                }
            }
        }
        server.set_app_password(OLD_PASSWORD);
        server
    }

    /// Replaces the password of `app`, so that the previous one no longer works.
    pub fn set_app_password(&self, AppPassword { text, verifier }: AppPassword) {
        match self.kind {
            DatabaseKind::Redis => assert_eq!(self.redis_cli(&format!("acl setuser app resetpass >{text}")), "OK"),
            DatabaseKind::MySql => self.mysql(&format!("alter user app@localhost identified by '{text}'")),
            DatabaseKind::Postgres => drop(self.psql(&format!("alter user app password '{verifier}'"))),
            DatabaseKind::Etcd => {
                let mut command = self.etcd_root_command("user passwd app --interactive=false");
                let command = command.stdin(Stdio::piped()).stdout(Stdio::null());
                let mut etcdctl = command.spawn().expect("it starts");
                writeln!(etcdctl.stdin.take().expect("piped"), "{text}").expect("written");
                assert!(etcdctl.wait().expect("it ends").success());
            }
        }
    }

    /// Forces `app` to connect and log in again.
    pub fn disconnect_app(&mut self) {
        if self.kind == DatabaseKind::Redis {
            // Redis forgets its users when it restarts.
            self.redis_cli("client kill user app");
        } else {
            self.kill();
            self.restart();
        }
    }

    /// Runs `etcdctl` as the administrator, and returns its output.
    pub fn etcdctl_as_root(&self, arguments: &str) -> String {
        run(&mut self.etcd_root_command(arguments))
    }

    fn etcd_root_command(&self, arguments: &str) -> Command {
        let mut command = program("bin/etcdctl");
        command.arg(format!("--endpoints=127.0.0.1:{}", self.port));
        command.arg(format!("--user=root:{PASSWORD}"));
        command.args(["--dial-timeout=60s", "--command-timeout=60s"]);
        command.args(arguments.split_whitespace());
        command
    }

    fn mysql(&self, statements: &str) {
        let mut command = program("bin/mariadb");
        command.args(["--no-defaults", "--user=root", &format!("--password={PASSWORD}")]);
        run(command
            .arg("--socket")
            .arg(self.socket())
            .args(["--execute", statements]));
    }
}
