//! Tests of tokens and rules: each identity can only use its keys and its own locks.

use std::fs;
use std::path::Path;

use prost::Message as _;
use test_support::PATIENCE;
use test_support::calls::{self, LockClient, code_and_reason, granted, request, unlock};
use test_support::server::{TestServer, config, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::access::hash;
use ticketlock::internals::config::limits::Limits;
use ticketlock_client::Client;
use ticketlock_proto::v1;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tower::ServiceExt as _;

use crate::errors::start_server_with_faults;

/// Writes an access file. `deploy` may use the keys `deploy/…`, `viewer` may read all keys, and clients without a token may check
/// tokens.
fn write_access(path: &Path, identities: &[&str]) {
    let tokens = identities.iter().map(|identity| {
        let hash = hash(&format!("secret of {identity}"));
        format!("[[token]]\nidentity = {identity:?}\nsha256 = {hash:?}\n")
    });
    let expired = format!(
        "[[token]]\nidentity = \"old\"\nsha256 = {:?}\nexpires = \"2020-01-01\"\n",
        hash("secret of old")
    );
    let rules = r#"
        [[rule]]
        identity = "deploy"
        prefix = "deploy/"
        allow = ["acquire", "inspect"]
        [[rule]]
        identity = "other"
        allow = ["acquire"]
        [[rule]]
        identity = "viewer"
        allow = ["inspect"]
        [[rule]]
        identity = "anonymous"
        allow = ["check"]
    "#;
    fs::write(path, tokens.collect::<String>() + &expired + rules).expect("written");
}

pub fn with_token<T>(identity: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(identity) = identity {
        let value = format!("Bearer secret of {identity}");
        let value = MetadataValue::try_from(value).expect("valid");
        request.metadata_mut().insert("authorization", value);
    }
    request
}

/// Requests a lock on a new session, and returns the error of the request.
async fn request_on_session(locks: &mut LockClient, identity: Option<&str>, key: &str) -> Result<(), Status> {
    let item = v1::SessionCall {
        id: 1,
        call: Some(v1::session_call::Call::Lock(request(key, ""))),
    };
    let hello = v1::Hello {
        owner: "a".into(),
        ..v1::Hello::default()
    };
    let message = v1::SessionRequest {
        number: 1,
        hello: Some(hello),
        calls: vec![item],
        ..Default::default()
    };
    let messages = with_token(identity, tokio_stream::once(message));
    let mut events = locks.session(messages).await?.into_inner();
    while let Some(message) = events.message().await? {
        for event in message.events {
            if let Some(v1::session_event::Event::Error(error)) = event.event {
                return Err(Status::new(Code::from(error.code), error.message));
            }
        }
    }
    Ok(())
}

/// Calls a method of `LockService` for a key.
async fn call(locks: &mut LockClient, method: &str, identity: Option<&str>, key: &str) -> Result<(), Status> {
    let owner = "a".to_owned();
    let token = 7;
    match method {
        "Lock" => locks.lock(with_token(identity, request(key, "a"))).await.map(drop),
        "TryLock" => {
            let attempt = v1::TryLockRequest {
                key: key.into(),
                owner,
                ..Default::default()
            };
            locks.try_lock(with_token(identity, attempt)).await.map(drop)
        }
        "Session" => request_on_session(locks, identity, key).await,
        "Unlock" => locks
            .unlock(with_token(identity, unlock(key, "a", token)))
            .await
            .map(drop),
        "Renew" => {
            let items = vec![v1::RenewItem {
                key: key.into(),
                fencing_token: token,
                ttl: None,
                detach: false,
            }];
            locks
                .renew(with_token(identity, v1::RenewRequest { owner, items }))
                .await
                .map(drop)
        }
        "GetLock" => {
            let get = v1::GetLockRequest {
                key: key.into(),
                ..Default::default()
            };
            locks.get_lock(with_token(identity, get)).await.map(drop)
        }
        "ExplainWait" => {
            let explain = v1::ExplainWaitRequest { key: key.into() };
            locks.explain_wait(with_token(identity, explain)).await.map(drop)
        }
        "GetHistory" => {
            let mut history = v1::GetHistoryRequest::default();
            (history.key, history.limit) = (key.into(), 1);
            locks.get_history(with_token(identity, history)).await.map(drop)
        }
        "CheckToken" => {
            let check = v1::CheckTokenRequest {
                key: key.into(),
                fencing_token: token,
            };
            locks.check_token(with_token(identity, check)).await.map(drop)
        }
        "ListLocks" => {
            let list = v1::ListLocksRequest {
                prefix: key.into(),
                ..Default::default()
            };
            locks.list_locks(with_token(identity, list)).await.map(drop)
        }
        "WatchLocks" => {
            let watch = watch_request(key);
            locks.watch_locks(with_token(identity, watch)).await.map(drop)
        }
        "GetServerInfo" => locks
            .get_server_info(with_token(identity, v1::GetServerInfoRequest {}))
            .await
            .map(drop),
        _ => panic!("add the permission of {method} to this test"),
    }
}

/// Goal: for every call of the service, each identity has exactly the permissions of its rules.
#[tokio::test]
async fn every_call_checks_its_permission() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy", "viewer"]);
    let server = start_server(config(|config| config.access = Some(path))).await;
    let mut locks = server.locks().await;
    let descriptors = prost_types::FileDescriptorSet::decode(ticketlock_proto::FILE_DESCRIPTOR_SET).expect("valid");
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let service = services
        .filter(|it| it.name() == "LockService")
        .flat_map(|service| &service.method);
    for method in service.map(prost_types::MethodDescriptorProto::name) {
        for identity in [Some("deploy"), Some("viewer"), None, Some("unknown"), Some("old")] {
            for key in ["deploy/web", "other/web"] {
                let result = call(&mut locks, method, identity, key).await;
                let code = result.err().map_or(Code::Ok, |status| status.code());
                let is_allowed = match (method, identity) {
                    ("GetServerInfo", _) => true,
                    ("GetLock" | "ExplainWait" | "GetHistory" | "ListLocks" | "WatchLocks", Some("viewer")) => true,
                    ("CheckToken", identity) => identity.is_none(),
                    (_, Some("deploy")) => key.starts_with("deploy/"),
                    _ => false,
                };
                let expected = match identity {
                    Some("unknown" | "old") => Code::Unauthenticated,
                    _ if is_allowed => Code::Ok,
                    _ => Code::PermissionDenied,
                };
                assert_eq!(code, expected, "{method} {identity:?} {key}");
            }
        }
    }
}

/// Goal: both versions of reflection accept each valid token, and nothing else.
#[tokio::test]
async fn reflection_needs_a_valid_token() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient as AlphaClient;

    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy"]);
    let server = start_server(config(|config| config.access = Some(path))).await;
    let mut current = ServerReflectionClient::new(server.channel().await);
    let mut alpha = AlphaClient::new(server.channel().await);

    for (identity, refusal) in [
        (Some("deploy"), None),
        (Some("unknown"), Some(Code::Unauthenticated)),
        (Some("old"), Some(Code::Unauthenticated)),
        (None, Some(Code::PermissionDenied)),
    ] {
        let request = with_token(identity, tokio_stream::empty());
        let error = current.server_reflection_info(request).await.err();
        assert_eq!(error.map(|status| status.code()), refusal, "{identity:?}");

        let request = with_token(identity, tokio_stream::empty());
        let error = alpha.server_reflection_info(request).await.err();
        assert_eq!(error.map(|status| status.code()), refusal, "{identity:?}");
    }
}

/// Goal: refused HTTP requests are read completely. Some versions of curl lose responses that arrive before they have sent everything.
#[tokio::test]
async fn refused_requests_are_read_completely() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &[]);
    for (access, path, expected) in [
        (None, "/unknown", 404),
        (None, "/openapi.json", 405),
        (Some(path), "/unknown", 401),
    ] {
        let server = start_server(config(|config| config.access = access)).await;
        // The client takes two parts at once, the channel contains the third one, and the fourth one waits until the server reads.
        let (sender, parts) = tokio::sync::mpsc::channel(1);
        let parts = tokio_stream::wrappers::ReceiverStream::new(parts);
        let request = http::Request::post(format!("{}{path}", server.endpoint)).header("authorization", "Bearer wrong");
        let request = request.body(tonic::body::Body::new(axum::body::Body::from_stream(parts)));
        let sending = async {
            for _ in 0..4 {
                sender
                    .send(Ok::<_, Status>(vec![b' '; 60_000]))
                    .await
                    .expect("the server reads it");
            }
            drop(sender);
        };
        let (response, ()) = tokio::join!(server.channel().await.oneshot(request.expect("valid")), sending);
        let response = response.expect("a response");
        assert_eq!(response.status(), expected, "{path}");
        assert_eq!(response.headers().contains_key("www-authenticate"), expected == 401);
    }
}

/// Goal: the default health check of AWS load balancers gets the status that it expects.
#[tokio::test]
async fn the_health_check_of_aws_needs_no_token() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &[]);
    let server = start_server(config(|config| config.access = Some(path))).await;
    let request = http::Request::post(format!("{}/AWS.ALB/healthcheck", server.endpoint));
    let request = request
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::empty());
    let response = server.channel().await.oneshot(request.expect("valid")).await;
    let status = Status::from_header_map(response.expect("a response").headers());
    assert_eq!(status.expect("a status").code(), Code::Unimplemented);
}

/// Goal: with an access file, an unknown method is still unimplemented, and health can be watched without a token, but only
/// by as many streams as a connection may have.
#[tokio::test]
async fn standard_grpc_works_with_an_access_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &[]);
    let server = start_server(config(|config| config.access = Some(path))).await;
    for method in ["ticketlock.v1.LockService/Unknown", "other.Service/Call"] {
        let request = http::Request::post(format!("{}/{method}", server.endpoint));
        let request = request.header("content-type", "application/grpc");
        let request = request.body(tonic::body::Body::empty()).expect("valid");
        let response = server.channel().await.oneshot(request).await.expect("a response");
        let status = Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.code(), Code::Unimplemented, "{method}");
    }

    let mut health = HealthClient::new(server.channel().await);
    let mut watches = Vec::new();
    for _ in 0..240 {
        let watch = health.watch(HealthCheckRequest::default()).await;
        let mut watch = watch.expect("allowed").into_inner();
        let update = watch.message().await.expect("no error").expect("an update");
        assert_eq!(update.status(), ServingStatus::Serving);
        watches.push(watch);
    }
    let refused = health.watch(HealthCheckRequest::default()).await;
    assert_eq!(
        code_and_reason(&refused.expect_err("over the limit")).1,
        "TOO_MANY_STREAMS"
    );
}

pub async fn connect(server: &TestServer, identity: &str) -> Client {
    let builder = Client::builder().endpoint(&server.endpoint).owner("same name");
    let builder = builder.token(&format!("secret of {identity}")).expect("valid");
    builder.connect().await.expect("connected")
}

/// Goal: a client cannot unlock, renew or join the locks of another identity, even with the same owner name and the token.
#[tokio::test(flavor = "multi_thread")]
async fn locks_belong_to_their_identity() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy", "other"]);
    let server = start_server(config(|config| config.access = Some(path))).await;
    let (deploy, other) = (connect(&server, "deploy").await, connect(&server, "other").await);
    let guard = deploy.lock("deploy/k").await.expect("free");
    let token = guard.fencing_token();
    other
        .unlock_token("deploy/k", token, ticketlock_client::Outcome::success())
        .await
        .expect("answered");
    let renewed = other.renew("deploy/k", token, None).await.expect("answered");
    assert!(
        !matches!(renewed, ticketlock_client::RenewResult::Renewed { .. }),
        "{renewed:?}"
    );
    let refused = other.try_lock("deploy/k").await.expect_err("still held");
    assert!(
        !refused.to_string().contains("deploy/same name"),
        "a client without `inspect` sees the holder: {refused}"
    );
    assert!(guard.is_held());
    let holders = deploy.holders("deploy/k").await.expect("answered");
    assert_eq!(
        holders.first().map(|holder| holder.owner.as_str()),
        Some("deploy/same name")
    );
    let unlocked = deploy
        .unlock_token("deploy/k", token, ticketlock_client::Outcome::success())
        .await;
    assert!(
        matches!(unlocked, Ok(ticketlock_client::UnlockResult::Released { .. })),
        "{unlocked:?}"
    );
}

/// The server looks up the owner of the token, which must not wait for the commits of other locks.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_store_delays_no_renewal_by_token() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy", "other"]);
    let (server, faults) = start_server_with_faults(|config| config.access = Some(path)).await;
    let (deploy, other) = (connect(&server, "deploy").await, connect(&server, "other").await);
    let guard = deploy.lock("deploy/k").await.expect("free");

    faults.hold_all_commits();
    let waiter = tokio::spawn(async move { other.lock("deploy/k").await });
    let has_waiter = async || server.service.totals().iter().any(|shard| shard.waiters > 0);
    wait_until_async("a request that is not committed", has_waiter).await;

    let renewed = deploy.renew("deploy/k", guard.fencing_token(), None).await;
    assert!(
        matches!(renewed, Ok(ticketlock_client::RenewResult::Renewed { .. })),
        "{renewed:?}"
    );
    faults.release_all_commits();
    waiter.abort();
}

/// Goal: after a token was removed, its streams end, and its locks are kept until their leases end. Others keep all their locks.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_token_cannot_renew() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy", "other"]);
    let server = start_server(config(|config| config.access = Some(path.clone()))).await;
    let (deploy, other) = (connect(&server, "deploy").await, connect(&server, "other").await);
    let kept = other.lock("other/k").await.expect("free");
    let lost = deploy.lock("deploy/session").ttl(PATIENCE / 4).await.expect("free");
    let mut locks = server.locks().await;
    let long = v1::LockRequest {
        ttl: calls::proto_duration(3600, 0),
        ..request("deploy/stream", "a")
    };
    let mut stream = locks
        .lock(with_token(Some("deploy"), long))
        .await
        .expect("open")
        .into_inner();
    granted(&mut stream).await;

    write_access(&path, &["other"]);
    server.reloader.reload(Limits::default()).expect("valid");
    let error = loop {
        match calls::message(&mut stream).await {
            Ok(message) => assert!(message.is_some(), "the stream has ended without an error"),
            Err(error) => break error,
        }
    };
    assert_eq!(
        code_and_reason(&error),
        (Code::Unauthenticated, "UNAUTHENTICATED".to_owned())
    );
    let attempt = v1::TryLockRequest {
        key: "deploy/session".into(),
        owner: "b".into(),
        ..Default::default()
    };
    let attempt = locks
        .try_lock(with_token(Some("other"), attempt))
        .await
        .expect("answered")
        .into_inner();
    assert!(
        matches!(attempt.result, Some(v1::try_lock_response::Result::Refused(_))),
        "the lease still lasts"
    );
    tokio::time::timeout(2 * PATIENCE, lost.lost())
        .await
        .expect("the lease has ended");
    assert!(kept.is_held());
}

/// Goal: if a token is replaced, clients that read it from a file keep their locks and their places.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_can_be_replaced() {
    let dir = tempfile::tempdir().expect("a directory");
    let (path, file) = (dir.path().join("access.toml"), dir.path().join("token"));
    let set_token = |token: &str| {
        let entry = format!("[[token]]\nidentity = \"deploy\"\nsha256 = {:?}\n", hash(token));
        fs::write(&file, token).expect("written");
        fs::write(
            &path,
            entry + "[[rule]]\nidentity = \"deploy\"\nallow = [\"acquire\"]\n",
        )
        .expect("written");
    };
    set_token("old");
    let server = start_server(config(|config| config.access = Some(path.clone()))).await;
    let builder = Client::builder()
        .endpoint(&server.endpoint)
        .token_file(&file)
        .expect("readable");
    let client = builder.connect().await.expect("connected");
    let held = client.lock("k").await.expect("free");
    let (suspended, mut is_suspended) = tokio::sync::mpsc::unbounded_channel();
    let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
    let waiting = client.lock("k").on_queued(move |_| queued.send(()).unwrap_or_default());
    let waiting = waiting.on_suspended(move || suspended.send(()).unwrap_or_default());
    let waiting = tokio::spawn(waiting.into_future());
    is_queued.recv().await.expect("queued");
    set_token("new");
    server.reloader.reload(Limits::default()).expect("valid");
    is_suspended.recv().await.expect("the old token ends the stream");
    held.unlock(ticketlock_client::Outcome::success())
        .await
        .expect("answered");
    assert!(waiting.await.expect("no panic").expect("granted").is_held());
}

/// Goal: a client whose token was removed while it was waiting does not receive the lock. The next client gets it.
#[tokio::test]
async fn the_token_is_checked_at_the_grant() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("access.toml");
    write_access(&path, &["deploy", "other"]);
    let server = start_server(config(|config| config.access = Some(path.clone()))).await;
    let mut locks = server.locks().await;
    let named = |identity, request| with_token(Some(identity), request);
    let mut held = locks
        .lock(named("other", request("deploy/k", "a")))
        .await
        .expect("open")
        .into_inner();
    let token = granted(&mut held).await.fencing_token;
    let mut removed = locks
        .lock(named("deploy", calls::stream_scoped("deploy/k", "a")))
        .await
        .expect("open")
        .into_inner();
    calls::message(&mut removed).await.expect("queued");
    let mut next = server.locks().await;
    let mut next = next
        .lock(named("other", request("deploy/k", "b")))
        .await
        .expect("open")
        .into_inner();
    calls::message(&mut next).await.expect("queued");

    write_access(&path, &["other"]);
    server.reloader.reload(Limits::default()).expect("valid");
    locks.unlock(named_unlock(token)).await.expect("answered");
    let error = calls::message(&mut removed).await.expect_err("not a grant");
    assert_eq!(error.code(), Code::Unauthenticated);
    granted(&mut next).await;
}

fn named_unlock(token: u64) -> Request<v1::UnlockRequest> {
    with_token(Some("other"), unlock("deploy/k", "a", token))
}

pub fn watch_request(prefix: &str) -> v1::WatchLocksRequest {
    v1::WatchLocksRequest {
        prefix: prefix.into(),
        keepalive: false,
    }
}
