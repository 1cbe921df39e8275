//! Tests of the socket for operators and of the audit log.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use test_support::calls::{self, expect_error, hold, lock, request};
use test_support::server::{config, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_client::AdminServiceClient;

fn force(key: &str, token: u64) -> v1::ForceUnlockRequest {
    v1::ForceUnlockRequest {
        key: key.into(),
        fencing_token: token,
        reason: "stuck\u{202e}".into(),
        by: "ann".into(),
        within: None,
    }
}

/// Goal: no call for operators is possible over the port for clients, and only the user of the server can open the socket. It
/// returns if it is removed.
#[tokio::test]
async fn clients_cannot_act_as_operators() {
    let server = start_server(config(|_| {})).await;
    let (stream, token) = hold(&mut server.locks().await, "k", "a").await;
    let mut client = AdminServiceClient::new(server.channel().await);
    expect_error(client.force_unlock(force("k", token)).await, ErrorReason::Unimplemented);
    expect_error(
        client.cancel_ticket(v1::CancelTicketRequest::default()).await,
        ErrorReason::Unimplemented,
    );
    expect_error(client.backup(v1::BackupRequest {}).await, ErrorReason::Unimplemented);
    let refused = expect_error(
        client.drain(v1::DrainRequest::default()).await,
        ErrorReason::Unimplemented,
    );
    assert!(refused.message().contains("admin socket"), "{refused:?}");

    let info = server.locks().await.get_server_info(v1::GetServerInfoRequest {}).await;
    let socket = info.expect("answered").into_inner().admin_socket;
    fs::remove_file(&socket).expect("it exists");
    let accepts = async || tokio::net::UnixStream::connect(&socket).await.is_ok();
    wait_until_async("the socket is restored", accepts).await;
    assert_eq!(fs::metadata(&socket).expect("it exists").mode() & 0o777, 0o600);
    drop((stream, client));
    server.stop().ended().await;
    assert!(!fs::exists(socket).expect("readable"));
}

/// Goal: the audit log contains who has requested each operation, and its result.
#[tokio::test]
async fn operations_are_recorded() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("audit");
    let server = start_server(config(|config| config.audit_log = Some(path.clone()))).await;
    let mut locks = server.locks().await;
    let (_stream, token) = hold(&mut locks, "k", "a").await;
    let mut waiting = lock(&mut locks, request("k", "b")).await.expect("in the queue");
    let ticket = calls::queued(&mut waiting).await.ticket;
    let mut admin = server.admin().await;
    let cancel = v1::CancelTicketRequest {
        key: "k".into(),
        ticket,
        reason: "obsolete".into(),
        by: "ann".into(),
    };
    assert!(
        admin
            .cancel_ticket(cancel)
            .await
            .expect("answered")
            .into_inner()
            .cancelled
    );
    admin.force_unlock(force("k", token)).await.expect("answered");
    admin.drain(v1::DrainRequest::default()).await.expect("answered");
    let log = fs::read_to_string(&path).expect("written");
    assert!(!log.contains('\u{202e}') && log.contains("stuck\\u202e"), "{log}");
    let records: Vec<serde_json::Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let user = format!("user {}", rustix::process::geteuid().as_raw());
    let started = records
        .iter()
        .filter(|it| it.get("client").is_some_and(|client| *client == *user));
    let operations: Vec<_> = started.filter_map(|it| it.get("operation")?.as_str()).collect();
    assert_eq!(operations, ["CancelTicket", "ForceUnlock", "Drain"]);
    let results: Vec<_> = records
        .iter()
        .filter_map(|it| it.get("result"))
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        results,
        [
            r#"{"owner":"b"}"#,
            r#""FORCE_UNLOCK_RESULT_REVOKED""#,
            r#"{"kept":false}"#
        ]
    );
    assert_eq!(fs::metadata(path).expect("it exists").mode() & 0o777, 0o600);
}

/// Goal: with a full disk, nobody can act without a record, and locks continue to work.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn operations_without_record_are_refused() {
    let server = start_server(config(|config| config.audit_log = Some("/dev/full".into()))).await;
    let mut locks = server.locks().await;
    let (_stream, token) = hold(&mut locks, "k", "a").await;
    let refused = server.admin().await.force_unlock(force("k", token)).await;
    expect_error(refused, ErrorReason::StoreUnavailable);
    let check = v1::CheckTokenRequest {
        key: "k".into(),
        fencing_token: token,
    };
    let status = locks.check_token(check).await.expect("answered").into_inner().status();
    assert_eq!(status, v1::TokenStatus::Valid);
    let mut other = lock(&mut locks, request("other", "a")).await.expect("taken");
    calls::granted(&mut other).await;
}
