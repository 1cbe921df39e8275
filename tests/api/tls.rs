//! Tests of encrypted connections, with the real command as a client.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use test_support::PATIENCE;
use test_support::certificates::Certified;
use test_support::programs::ticketlock_command;
use test_support::server::{TestServer, config, start_server, wait_for_lock};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::TlsFiles;
use ticketlock_client::{Client, ClientTls, Error, Outcome};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// A certificate authority, whose files are in a directory.
struct Authority {
    dir: PathBuf,
    issuer: Certified,
}

impl Authority {
    /// Creates an authority, and a certificate `server` for this machine.
    fn create(dir: &Path) -> Self {
        fs::create_dir_all(dir).expect("a directory");
        let issuer = Certified::authority(&[]);
        fs::write(dir.join("ca.pem"), &issuer.certificate).expect("written");
        let authority = Self {
            dir: dir.to_owned(),
            issuer,
        };
        authority.issue("server");
        authority
    }

    fn issue(&self, name: &str) {
        let issued = self.issuer.issue(&["127.0.0.1"]);
        issued.write(self.file(&format!("{name}.pem")), self.file(&format!("{name}.key")));
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Starts a server with the certificate `server`.
    async fn serve(&self, client_ca: Option<PathBuf>) -> TestServer {
        let files = TlsFiles {
            certificate: self.file("server.pem"),
            key: self.file("server.key"),
            client_ca,
        };
        let mut server = start_server(config(|config| config.tls = Some(files))).await;
        server.endpoint = server.endpoint.replace("http:", "https:");
        server
    }

    fn client_tls(&self) -> ClientTls {
        ClientTls::new().ca_file(self.file("ca.pem"))
    }
}

async fn connect(server: &TestServer, tls: ClientTls) -> Result<Client, Error> {
    let builder = Client::builder().endpoint(&server.endpoint).tls(tls);
    builder.connect().await
}

/// Goal: clients only accept the server if they trust its authority, and the server only accepts encrypted connections. If it
/// requires client certificates, it refuses clients without a valid one.
#[tokio::test(flavor = "multi_thread")]
async fn both_sides_are_authenticated() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::create(&dir.path().join("a"));
    let other = Authority::create(&dir.path().join("b"));
    let server = authority.serve(None).await;
    let client = connect(&server, authority.client_tls()).await.expect("connected");
    client
        .lock("k")
        .await
        .expect("free")
        .unlock(Outcome::success())
        .await
        .expect("answered");
    let error = connect(&server, other.client_tls())
        .await
        .expect_err("an unknown authority");
    assert!(error.to_string().contains("certificate"), "{error}");
    let plain = Client::builder().endpoint(server.endpoint.replace("https:", "http:"));
    plain.connect().await.expect_err("not encrypted");

    let server = authority.serve(Some(authority.file("ca.pem"))).await;
    connect(&server, authority.client_tls())
        .await
        .expect_err("no certificate");
    authority.issue("client");
    other.issue("client");
    let with_certificate = |of: &Authority| {
        let tls = authority.client_tls();
        tls.certificate(of.file("client.pem"), of.file("client.key"))
    };
    connect(&server, with_certificate(&other))
        .await
        .expect_err("a foreign certificate");
    connect(&server, with_certificate(&authority)).await.expect("connected");
}

/// Goal: a request in plain HTTP is told to use https, even if it has a long body.
#[tokio::test(flavor = "multi_thread")]
async fn plain_http_is_told_to_use_https() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Authority::create(dir.path()).serve(None).await;
    let address = server.endpoint.trim_start_matches("https://");
    let body = " ".repeat(500_000);
    let post = format!("POST /v1/lock HTTP/1.1\r\ncontent-length: {}\r\n\r\n{body}", body.len());

    for request in ["GET / HTTP/1.0\r\n\r\n", &post] {
        let mut stream = tokio::net::TcpStream::connect(address).await.expect("connected");
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("a response");

        let (head, text) = response.split_once("\r\n\r\n").expect("a body");
        assert!(head.starts_with("HTTP/1.1 400 "), "{response}");
        assert!(text.contains("use https"), "{response}");
    }
}

/// Goal: the lock of a killed client is free at once, as without TLS, and not only after its lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_client_releases_its_lock() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::create(dir.path());
    let server = authority.serve(None).await;
    let mut job = ticketlock_command();
    job.args(["lock", "k", "--ttl", "10m", "--endpoint", &server.endpoint, "--ca"]);
    job.arg(authority.file("ca.pem"));
    let mut job = job
        .args(["--", "sleep", "1000"])
        .stdout(Stdio::null())
        .spawn()
        .expect("started");
    let client = connect(&server, authority.client_tls()).await.expect("connected");
    wait_for_lock(&client, "k", |lock| !lock.holders.is_empty()).await;
    job.kill().expect("killed");
    job.wait().expect("ended");
    let guard = client.lock("k").wait(PATIENCE).await;
    assert!(guard.expect("free before the end of the lease").is_held());
}

/// Goal: a new certificate is used without a restart, and no lock is lost. An invalid one is ignored.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let authority = Authority::create(dir.path());
    let server = authority.serve(None).await;
    let old = connect(&server, authority.client_tls()).await.expect("connected");
    let requests = stream::iter(0..10_000).map(|number| old.lock(format!("k/{number}")).into_future());
    let guards: Vec<_> = requests.buffer_unordered(200).try_collect().await.expect("free");
    fs::write(authority.file("server.key"), "invalid").expect("written");
    let next = Authority::create(dir.path());
    let accepts_next = async || connect(&server, next.client_tls()).await.is_ok();
    wait_until_async("the server has the new certificate", accepts_next).await;
    assert!(guards.iter().all(ticketlock_client::Guard::is_held));
    let holders: u64 = server.service.totals().iter().map(|totals| totals.holders).sum();
    assert_eq!(holders, 10_000);
}
