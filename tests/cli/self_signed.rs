//! Goal: the CLI and the Rust client accept a self-signed certificate that is marked as a CA, as `openssl req -x509`
//! creates it, but only if it is configured explicitly and passes every other check.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, SupportedProtocolVersion};
use tempfile::TempDir;
use test_support::PATIENCE;
use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};
use ticketlock_client::{Client, ClientTls};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::running::assert_has;
use crate::setup::output_of;

const HOSTS: [&str; 1] = ["127.0.0.1"];

/// A server with its certificate in `server.pem`.
struct TlsServer {
    process: ServerProcess,
    directory: TempDir,
}

impl TlsServer {
    fn start(certified: &Certified) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        certified.write(directory.path().join("server.pem"), directory.path().join("server.key"));
        let mut command = serve_command(&["--store=memory:", "--http=off", "--log=error"]);
        command.args(["--tls-cert=server.pem", "--tls-key=server.key"]);
        let mut process = ServerProcess::spawn(command.current_dir(&directory));
        process.endpoint = process.endpoint.replace("http:", "https:");
        Self { process, directory }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        fs::write(&path, text).expect("written");
        path
    }

    /// Returns `ticketlock health` with these environment variables.
    fn health(&self, variables: &[(&str, &str)]) -> Command {
        let mut command = self.process.command(&["health"]);
        command.current_dir(&self.directory).envs(variables.iter().copied());
        command
    }
}

/// Returns the error of a client that trusts a certificate with this defect.
fn rejection(hosts: &[&str], defect: impl FnOnce(&mut CertificateParams)) -> String {
    let server = TlsServer::start(&Certified::authority_with(hosts, defect));
    output_of(&mut server.health(&[("TICKETLOCK_CA", "server.pem")]), 69)
}

#[test]
fn a_configured_certificate_is_accepted() {
    let certified = Certified::authority(&HOSTS);
    let server = TlsServer::start(&certified);
    let other = Certified::authority(&[]);
    server.write("bundle.pem", &(other.certificate + &certified.certificate));
    for variable in [
        ("TICKETLOCK_CA", "server.pem"),
        ("TICKETLOCK_CA", "bundle.pem"),
        ("TICKETLOCK_EXTRA_CA", "server.pem"),
    ] {
        assert_has(&output_of(&mut server.health(&[variable]), 0), &["SERVING"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_accepts_a_file_or_der() {
    let certified = Certified::authority_with(&HOSTS, |parameters| {
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    });
    let server = TlsServer::start(&certified);
    for tls in [
        ClientTls::new().ca_file(server.write("ca.pem", &certified.certificate)),
        ClientTls::new().ca_certificates([der_of(&certified).to_vec()]),
    ] {
        let builder = Client::builder().endpoint(&server.process.endpoint).tls(tls);
        let client = builder.connect().await.expect("connected");
        client.get("k").await.expect("answered");
    }
}

#[test]
fn its_dates_are_checked() {
    let expired = rejection(&HOSTS, |parameters| parameters.not_after = date_time_ymd(2001, 1, 1));
    assert_has(&expired, &["certificate expired"]);
    let future = rejection(&HOSTS, |parameters| parameters.not_before = date_time_ymd(3001, 1, 1));
    assert_has(&future, &["certificate not valid yet"]);
    // The same certificate without these defects shows that only its dates matter.
    let server = TlsServer::start(&Certified::authority(&HOSTS));
    output_of(&mut server.health(&[("TICKETLOCK_CA", "server.pem")]), 0);
}

#[test]
fn its_name_is_checked() {
    assert_has(&rejection(&["other.test"], |_| {}), &["not valid for name"]);
}

#[test]
fn its_server_usage_is_checked() {
    let error = rejection(&HOSTS, |parameters| {
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    });
    assert_has(&error, &["InvalidPurpose"]);
}

/// Goal: a copy of the certificate is useless without its key. A real server does not start with such files.
#[tokio::test(flavor = "multi_thread")]
async fn its_handshake_signature_is_checked() {
    let certified = Certified::authority(&HOSTS);
    let other = Certified::authority(&HOSTS);
    for version in rustls::ALL_VERSIONS {
        let with_own_key = try_handshake(&certified, &certified.key, version).await;
        assert_eq!(with_own_key, Ok(()), "{version:?}");
        let with_other_key = try_handshake(&certified, &other.key, version).await;
        assert_has(&with_other_key.expect_err("a wrong signature"), &["DecryptError"]);
    }
}

/// Presents the certificate to a client that trusts it, and signs with `key`. Returns the server's result.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
async fn try_handshake(
    certified: &Certified,
    key: &str,
    version: &'static SupportedProtocolVersion,
) -> Result<(), String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let key = provider.key_provider.load_private_key(key).expect("a usable key");
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![der_of(certified)], key));
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[version]);
    let config = config.expect("a supported version").with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_cert_resolver(Arc::new(identity))));

    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("https://{}", listener.local_addr().expect("an address"));
    let ca = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&ca, &certified.certificate).expect("written");
    let mut client = tokio::process::Command::from(ticketlock_command());
    client.args(["health", "--endpoint", &endpoint, "--ca"]).arg(ca.path());
    client.stderr(Stdio::null()).kill_on_drop(true);
    let _client = client.spawn().expect("started");

    let connected = tokio::time::timeout(PATIENCE, listener.accept()).await;
    let (socket, _) = connected.expect("the client connects").expect("a connection");
    let accepted = acceptor.accept(socket).await;
    accepted.map(drop).map_err(|error| error.to_string())
}

#[test]
fn the_same_key_and_subject_are_not_enough() {
    let certified = Certified::authority(&HOSTS);
    let server = TlsServer::start(&certified);
    server.write("reissued.pem", &certified.reissued(&HOSTS));
    let error = output_of(&mut server.health(&[("TICKETLOCK_CA", "reissued.pem")]), 69);
    assert_has(&error, &["CaUsedAsEndEntity", "to that exact certificate"]);
}

#[test]
fn the_system_trust_store_is_not_enough() {
    let certified = Certified::authority(&HOSTS);
    let server = TlsServer::start(&certified);
    let issued = TlsServer::start(&certified.issue(&HOSTS));
    let roots = server.write("roots.pem", &certified.certificate);
    let extra = server.write("extra.pem", &Certified::authority(&[]).certificate);
    let system = ("SSL_CERT_FILE", roots.to_str().expect("UTF-8"));
    let extra = ("TICKETLOCK_EXTRA_CA", extra.to_str().expect("UTF-8"));

    for variables in [[system].as_slice(), &[system, extra]] {
        let error = output_of(&mut server.health(variables), 69);
        assert_has(&error, &["CaUsedAsEndEntity", "to that exact certificate"]);
        // The certificate is still trusted as an issuer.
        output_of(&mut issued.health(variables), 0);
    }
}

fn der_of(certified: &Certified) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(certified.certificate.as_bytes()).expect("a certificate")
}
