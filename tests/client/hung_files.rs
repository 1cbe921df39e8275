//! Goal: while a token or certificate file hangs, the client continues with the previous contents. It uses the result of
//! the read when that arrives.

use std::fs;
use std::path::Path;
use std::time::Duration;

use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::hung_file::HungFile;
use test_support::programs::{serve_command, ticketlock_command};
use test_support::proxy::Proxy;
use test_support::server::{config, start_server};
use test_support::wait::{outlast, outlast_async, wait_until, wait_until_async};
use test_support::{PATIENCE, side_by_side};
use ticketlock::internals::config::TlsFiles;
use ticketlock_client::{Client, ClientTls, GuardEvent};
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// Longer than the client caches its token file.
const CACHE_TIME: Duration = Duration::from_millis(150);

#[test]
fn a_holder_reconnects_while_a_file_hangs() {
    side_by_side(["token", "ca", "certificate", "key"], |name| {
        Runtime::new().expect("a runtime").block_on(reconnect_without(name));
    });
}

async fn reconnect_without(name: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let certified = Certified::self_signed(&["127.0.0.1"]);
    certified.write(path("server"), path("server-key"));
    certified.write(path("certificate"), path("key"));
    fs::write(path("ca"), &certified.certificate).expect("written");
    fs::write(path("token"), "secret").expect("written");
    let files = TlsFiles {
        certificate: path("server"),
        key: path("server-key"),
        client_ca: Some(path("server")),
    };
    let server = start_server(config(|config| config.tls = Some(files))).await;
    let proxy = Proxy::start(server.address).await;

    let tls = ClientTls::new().ca_file(path("ca"));
    let builder = Client::builder().tls(tls.certificate(path("certificate"), path("key")));
    let builder = builder.token_file(path("token")).expect("readable");
    let client = builder.endpoint(format!("https://{}", proxy.address)).connect().await;
    let client = client.expect("connected");
    let guard = client.lock("k").ttl(Duration::from_secs(600)).await.expect("free");
    let mut events = guard.events();

    let mut file = HungFile::replace(&path(name));
    for _ in 0..2 {
        outlast_async(CACHE_TIME).await;
        proxy.cut();
        wait_until_async("the client rereads the file", async || file.has_reader()).await;
        for expected in [GuardEvent::Suspended, GuardEvent::Resumed] {
            assert_eq!(timeout(PATIENCE, events.next()).await, Ok(Some(expected)), "{name}");
        }
    }
}

fn new_token(access: &Path) -> String {
    let mut command = ticketlock_command();
    let created = command.args(["new-token", "ann", "--access"]).arg(access).output();
    String::from_utf8(created.expect("it runs").stdout).expect("a token")
}

/// The first request after a rotation does not wait for a slow file, and must not fail for good because of that.
#[test]
fn a_token_that_arrives_late_replaces_a_rejected_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let access = folder.path().join("access.toml");
    fs::write(&access, "[[rule]]\nidentity = \"*\"\nallow = [\"inspect\"]\n").expect("written");
    let valid = new_token(&access);
    let mut serve = serve_command(&["--store=memory:", "--http=off", "--log=error"]);
    let server = ServerProcess::spawn(serve.arg("--access").arg(&access));

    let path = folder.path().join("token");
    fs::write(&path, "expired").expect("written");
    let builder = Client::builder().endpoint(&server.endpoint).token_file(&path);
    let client = builder.expect("readable").connect_lazy().expect("valid");
    let runtime = Runtime::new().expect("a runtime");
    let rejected = runtime.block_on(client.get("k")).expect_err("an expired token");
    assert!(!rejected.is_retryable(), "{rejected}");

    let mut file = HungFile::replace(&path);
    outlast(CACHE_TIME);
    let caller = client.clone();
    let call = runtime.spawn(async move { caller.get("k").await });
    wait_until("the client rereads the file", || file.has_reader());
    // The call stops waiting for the file, and sends the expired token.
    outlast(CACHE_TIME);
    file.recover(&valid);

    if let Err(error) = runtime.block_on(call).expect("no panic") {
        assert!(error.is_retryable(), "{error}");
    }
    wait_until("the new token is used", || runtime.block_on(client.get("k")).is_ok());
}
