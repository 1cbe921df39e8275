//! The certificate and the access file of a site, and the settings with which programs reach its servers.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use test_support::certificates::Certified;
use test_support::programs::ticketlock_command;
use ticketlock_client::{Client, ClientBuilder, ClientTls};

/// The identity of all travellers.
pub const PROGRAMS: &str = "programs";
pub const OPERATORS: &str = "operators";
const RULES: &str = r#"
[[rule]]
identity = "programs"
prefix = "round-"
allow = ["acquire", "inspect"]

[[rule]]
identity = "operators"
allow = ["acquire", "inspect", "revoke", "cancel", "hold", "freeze", "pool", "promote", "forget"]
"#;

#[derive(Clone)]
pub struct Credentials {
    folder: PathBuf,
}

impl Credentials {
    pub fn create(folder: &Path) -> Self {
        let credentials = Self {
            folder: folder.to_owned(),
        };
        Certified::self_signed(&["127.0.0.1", "127.0.0.2"]).write(credentials.path("cert"), credentials.path("key"));

        fs::write(credentials.path("access"), RULES).expect("written");
        for identity in [PROGRAMS, OPERATORS] {
            let mut command = ticketlock_command();
            command.args(["new-token", identity, "--access"]);
            let output = command.arg(credentials.path("access")).output().expect("it runs");
            assert!(output.status.success(), "{output:?}");
            fs::write(credentials.path(identity), output.stdout).expect("written");
        }
        credentials
    }

    pub fn configure_server(&self, command: &mut Command) {
        command.arg("--tls-cert").arg(self.path("cert"));
        command.arg("--tls-key").arg(self.path("key"));
        command.arg("--access").arg(self.path("access"));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}

/// How a program reaches the servers.
#[derive(Clone)]
pub struct ClientSettings {
    pub addresses: Vec<SocketAddr>,
    pub credentials: Option<Credentials>,
    pub identity: &'static str,
}

impl ClientSettings {
    pub fn urls(&self) -> Vec<String> {
        let scheme = if self.credentials.is_some() { "https" } else { "http" };
        let addresses = self.addresses.iter();
        addresses.map(|address| format!("{scheme}://{address}")).collect()
    }

    pub fn pass_credentials(&self, command: &mut Command) {
        if let Some(credentials) = &self.credentials {
            command.env_remove("TICKETLOCK_TOKEN");
            command.env("TICKETLOCK_TOKEN_FILE", credentials.path(self.identity));
            command.env("TICKETLOCK_CA", credentials.path("cert"));
        }
    }

    /// Returns a `ticketlock` command with these settings.
    pub fn ticketlock(&self, arguments: &[String]) -> Command {
        let mut command = ticketlock_command();
        command.args(arguments).stdin(Stdio::null());
        command.env("TICKETLOCK_ENDPOINT", self.urls().join(","));
        self.pass_credentials(&mut command);
        command
    }

    pub fn client(&self) -> ClientBuilder {
        let builder = Client::builder().endpoints(self.urls());
        let Some(credentials) = &self.credentials else {
            return builder;
        };
        let builder = builder.tls(ClientTls::new().ca_file(credentials.path("cert")));
        builder.token_file(credentials.path(self.identity)).expect("a token")
    }
}
