//! Goal: a client gets its tokens, certificates and headers from where the application keeps them, and follows their changes.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};
use test_support::proxy::Proxy;
use test_support::server::{TestServer, serve, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::config::TlsFiles;
use ticketlock::internals::grpc::Server;
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::MemoryStore;
use ticketlock_client::{Client, ClientBuilder, ClientTls, GuardEvent};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// A server with TLS. It requires its own certificate from its clients.
struct TlsServer {
    server: TestServer,
    certified: Certified,
    folder: TempDir,
}

impl TlsServer {
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let certified = new_certificate();
        let certificate = write(&folder, "server.pem", &certified.certificate);
        let key = write(&folder, "server.key", &certified.key);
        let client_ca = Some(certificate.clone());
        let config = ServerConfig {
            tls: Some(TlsFiles {
                certificate,
                key,
                client_ca,
            }),
            ..ServerConfig::default()
        };
        let server = start_server(config).await;
        Self {
            server,
            certified,
            folder,
        }
    }

    /// Writes the files of a client that trusts this server, and has this certificate.
    fn write_client_files(&self, identity: &Certified) -> ClientTls {
        let ca = write(&self.folder, "ca.pem", &self.certified.certificate);
        let certificate = write(&self.folder, "client.pem", &identity.certificate);
        let key = write(&self.folder, "client.key", &identity.key);
        ClientTls::new().ca_file(ca).certificate(certificate, key)
    }
}

fn new_certificate() -> Certified {
    Certified::self_signed(&["127.0.0.1"])
}

fn write(folder: &TempDir, name: &str, content: &str) -> PathBuf {
    let path = folder.path().join(name);
    fs::write(&path, content).expect("written");
    path
}

fn encrypted(address: SocketAddr) -> ClientBuilder {
    Client::builder().endpoint(format!("https://{address}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn new_connections_use_the_latest_usable_files() {
    let site = TlsServer::start().await;
    let proxy = Proxy::start(site.server.address).await;
    let tls = site.write_client_files(&site.certified);
    let client = encrypted(proxy.address).tls(tls).connect().await.expect("connected");

    write(&site.folder, "client.key", &new_certificate().key);
    proxy.cut();
    client.get("k").await.expect("the previous key is used");
    write(&site.folder, "ca.pem", "");
    proxy.cut();
    client.get("k").await.expect("the previous authority is used");

    site.write_client_files(&new_certificate());
    proxy.cut();
    // A call can overtake the end of the old connection.
    wait_until_async("the new certificate is refused", async || {
        client.get("k").await.is_err()
    })
    .await;
    site.write_client_files(&site.certified);
    wait_until_async("the first one is used again", async || client.get("k").await.is_ok()).await;
}

/// Goal: a server notices a certificate and an access file that are replaced while it is starting.
#[tokio::test(flavor = "multi_thread")]
async fn files_that_change_during_the_start_of_the_server_are_applied() {
    let folder = tempfile::tempdir().expect("a folder");
    let write_certificate = || {
        let certified = new_certificate();
        TlsFiles {
            certificate: write(&folder, "server.pem", &certified.certificate),
            key: write(&folder, "server.key", &certified.key),
            client_ca: None,
        }
    };
    let config = ServerConfig {
        tls: Some(write_certificate()),
        access: Some(write(&folder, "access.toml", "")),
        ..ServerConfig::default()
    };
    let store = Arc::new(MemoryStore::new([1; 16], config.shards, 0));
    let server = Server::start(store, config, IdSource::system()).await.expect("started");

    let new = write_certificate();
    write(
        &folder,
        "access.toml",
        "[[rule]]\nidentity = 'anonymous'\nallow = ['inspect']\n",
    );
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(server.run(listener, None, std::future::pending()));

    let inspect = async || {
        let builder = encrypted(address).tls(ClientTls::new().ca_file(&new.certificate));
        builder.connect().await?.get("k").await
    };
    wait_until_async("both new files are applied", async || inspect().await.is_ok()).await;
}

/// What the token function of a test does.
#[derive(Clone, Copy)]
enum Vault {
    Works,
    Fails,
    Panics,
    Hangs,
}

impl Vault {
    async fn token(self) -> Result<String, &'static str> {
        match self {
            Self::Works => Ok("secret".to_owned()),
            Self::Fails => Err("the vault is sealed"),
            Self::Panics => std::panic::resume_unwind(Box::new(())),
            Self::Hangs => std::future::pending().await,
        }
    }
}

async fn client_with_vault(address: SocketAddr) -> (Client, Arc<watch::Sender<Vault>>) {
    let vault = Arc::new(watch::Sender::new(Vault::Works));
    let state = Arc::clone(&vault);
    let builder = Client::builder().endpoint(format!("http://{address}"));
    let builder = builder.token_function(move || state.borrow().token());
    (builder.connect().await.expect("connected"), vault)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_previous_token_is_used_while_the_function_fails() {
    let proxy = Proxy::start(serve().await).await;
    let (client, vault) = client_with_vault(proxy.address).await;
    let guard = client.lock("k").ttl(Duration::from_secs(600)).await.expect("granted");
    let mut events = guard.events();
    for state in [Vault::Fails, Vault::Panics, Vault::Hangs] {
        vault.send_replace(state);
        proxy.cut();
        assert_eq!(events.next().await, Some(GuardEvent::Suspended));
        assert_eq!(events.next().await, Some(GuardEvent::Resumed));
        client.get("k").await.expect("the previous token is used");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_of_the_previous_token_is_retryable() {
    let folder = tempfile::tempdir().expect("a folder");
    let access = write(
        &folder,
        "access.toml",
        "[[rule]]\nidentity = \"*\"\nallow = [\"inspect\"]\n",
    );
    let mut new_token = ticketlock_command();
    let created = new_token.args(["new-token", "ann", "--access"]).arg(&access).output();
    let valid = String::from_utf8(created.expect("it runs").stdout).expect("a token");
    let mut serve = serve_command(&["--store=memory:", "--http=off", "--log=error"]);
    let server = ServerProcess::spawn(serve.arg("--access").arg(&access));
    let (vault, token) = watch::channel(Ok(valid));
    let builder = Client::builder().endpoint(&server.endpoint);
    let builder = builder.token_function(move || std::future::ready(token.borrow().clone()));
    let client = builder.connect().await.expect("connected");

    vault.send_modify(|token| *token = Ok("expired".to_owned()));
    // On a busy machine, the first calls can still use the previous token.
    let is_refused = async || client.get("k").await.is_err_and(|error| !error.is_retryable());
    wait_until_async("the expired token is refused", is_refused).await;
    vault.send_modify(|token| *token = Err("the vault is sealed"));
    let error = client.get("k").await.expect_err("no valid token");
    assert!(
        error.is_retryable() && error.to_string().contains("token_function: "),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_of_the_token_function_is_not_shown() {
    let builder = Client::builder().endpoint(format!("http://{}", serve().await));
    let connected = builder.token_function(|| Vault::Fails.token()).connect().await;
    let error = connected.expect_err("no token");
    assert!(error.is_retryable());
    let text = error.to_string();
    assert!(
        text.contains("token_function: returned an error") && !text.contains("sealed"),
        "{text}"
    );
}

#[test]
fn a_header_name_with_a_colon_is_refused_without_its_value() {
    for (name, value) in [(":path", "sesame"), ("x-team: sesame", "")] {
        let error = Client::builder().header(name, value).expect_err(name).to_string();
        assert!(error.contains(name.trim_end_matches(": sesame")), "{error}");
        assert!(!error.contains("sesame"), "{error}");
    }
}
