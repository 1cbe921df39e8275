//! Goal: a client gets its tokens, certificates and headers from where the application keeps them, and follows their changes.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use rcgen::{CertifiedKey, KeyPair};
use tempfile::TempDir;
use test_support::proxy::Proxy;
use test_support::server::{TestServer, start_server};
use ticketlock::ServerConfig;
use ticketlock::config::TlsFiles;
use ticketlock_client::{Client, ClientBuilder, ClientTls};

/// A server with TLS. It requires its own certificate from its clients.
struct TlsServer {
    server: TestServer,
    certified: CertifiedKey<KeyPair>,
    folder: TempDir,
}

impl TlsServer {
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let certified = new_certificate();
        let certificate = write(&folder, "server.pem", &certified.cert.pem());
        let key = write(&folder, "server.key", &certified.signing_key.serialize_pem());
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
    fn write_client_files(&self, identity: &CertifiedKey<KeyPair>) -> ClientTls {
        let ca = write(&self.folder, "ca.pem", &self.certified.cert.pem());
        let certificate = write(&self.folder, "client.pem", &identity.cert.pem());
        let key = write(&self.folder, "client.key", &identity.signing_key.serialize_pem());
        ClientTls::new().ca_file(ca).certificate(certificate, key)
    }
}

fn new_certificate() -> CertifiedKey<KeyPair> {
    rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate")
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

    write(
        &site.folder,
        "client.key",
        &new_certificate().signing_key.serialize_pem(),
    );
    proxy.cut();
    client.get("k").await.expect("the previous key is used");
    write(&site.folder, "ca.pem", "");
    proxy.cut();
    client.get("k").await.expect("the previous authority is used");

    site.write_client_files(&new_certificate());
    proxy.cut();
    // A call can overtake the end of the old connection.
    while client.get("k").await.is_ok() {}
    site.write_client_files(&site.certified);
    while client.get("k").await.is_err() {}
}
