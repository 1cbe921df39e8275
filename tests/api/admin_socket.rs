//! Tests that operators act on the server that they name, even if several servers want the same socket.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use test_support::calls::{expect_error, request};
use test_support::server::{TestServer, config, start_server};
use ticketlock::internals::access::hash;
use ticketlock::internals::config::AdminAccess;
use ticketlock::internals::grpc::admin_socket::AdminSocket;
use ticketlock::internals::grpc::connection::Listen as _;
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::Endpoint;

use crate::access::connect;

const HOUR: Duration = Duration::from_secs(3_600);

async fn start_at(socket: &Path, access: Option<&Path>) -> TestServer {
    let server = start_server(config(|config| {
        config.admin = AdminAccess::Socket(socket.to_owned());
        config.access = access.map(Path::to_owned);
    }))
    .await;
    // The socket exists as soon as the server responds.
    let info = server.locks().await.get_server_info(v1::GetServerInfoRequest {}).await;
    info.expect("answered");
    server
}

async fn holders(server: &TestServer, key: &str) -> u64 {
    let state = server.service.read_key(key, 0, None).await;
    state.expect("answered").holders_total
}

/// Goal: the socket tells which process it belongs to, but offers no locks.
#[tokio::test]
async fn the_socket_names_its_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("admin.sock");
    let server = start_at(&path, None).await;
    let endpoint = Endpoint::from_shared(format!("unix:{}", path.display())).expect("a path");
    let mut locks = LockServiceClient::new(endpoint.connect().await.expect("connects"));
    let info = locks.get_server_info(v1::GetServerInfoRequest {}).await;
    assert_eq!(info.expect("answered").get_ref().boot_id, server.service.boot_id());
    expect_error(locks.lock(request("k", "a")).await, ErrorReason::Unimplemented);
}

/// Goal: servers that want the same path each get a socket, and the end of one leaves that of the other alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_gets_another_path() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("admin.sock");
    // A server that was killed leaves its socket behind.
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket"));
    let (first, second) = (start_at(&path, None).await, start_at(&path, None).await);
    for (server, other, key) in [(&first, &second, "1"), (&second, &first, "2")] {
        let held = server.client("ann").await.hold(key, HOUR, "freeze", "ann").await;
        assert!(held.expect("answered").is_held);
        assert_eq!((holders(server, key).await, holders(other, key).await), (1, 0));
    }
    second.stop().ended().await;
    let files = dir.path().read_dir().expect("a directory");
    assert_eq!(files.map(|it| it.expect("a file").path()).collect::<Vec<_>>(), [path]);
}

/// Goal: after its socket was removed, a server neither replaces nor removes the one that another server has created there.
#[tokio::test(start_paused = true)]
async fn a_socket_in_use_is_left_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("admin.sock");
    let mut earlier = AdminSocket::bind(&path).expect("unused");
    fs::remove_file(&path).expect("it exists");
    let _later = AdminSocket::bind(&path).expect("unused");
    assert_eq!(
        AdminSocket::bind(&path).err().map(|it| it.kind()),
        Some(ErrorKind::AddrInUse)
    );
    let inode = || fs::metadata(&path).expect("it exists").ino();
    let before = inode();
    assert!(
        tokio::time::timeout(Duration::from_secs(5), earlier.accept())
            .await
            .is_err()
    );
    drop(earlier);
    assert_eq!(inode(), before);
}

/// Goal: if another server listens at the path that the named one reports, no call reaches it. With a token, the named server is used.
#[tokio::test(flavor = "multi_thread")]
async fn the_socket_of_another_server_is_not_used() {
    let dir = tempfile::tempdir().expect("a directory");
    let [access, named_path, other_path, link] = ["access", "named", "other", "link"].map(|it| dir.path().join(it));
    let token = format!("[[token]]\nidentity = \"ops\"\nsha256 = {:?}\n", hash("secret of ops"));
    fs::write(&access, token + "[[rule]]\nidentity = \"ops\"\nallow = [\"hold\"]\n").expect("written");
    let (named, other) = (
        start_at(&named_path, Some(&access)).await,
        start_at(&other_path, None).await,
    );
    fs::hard_link(&other_path, &link).expect("linked");
    fs::rename(&link, &named_path).expect("renamed");

    let client = named.client("ann").await;
    for error in [
        client.hold("k", HOUR, "freeze", "ann").await.err(),
        client.force_unlock("k", 1, "stuck", "ann").await.err(),
        client.backup().await.err(),
        client.drain("update", "ann").await.err(),
    ] {
        let error = error.expect("refused");
        assert!(
            error.to_string().contains("does not belong to the server at"),
            "{error}"
        );
        assert!(error.has_no_side_effects() && !error.is_retryable());
    }
    let held = connect(&named, "ops").await.hold("k", HOUR, "freeze", "ann").await;
    assert!(held.expect("allowed").is_held);
    assert_eq!((holders(&named, "k").await, holders(&other, "k").await), (1, 0));
    assert!(!other.service.is_draining());
}
