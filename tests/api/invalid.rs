//! Goal: invalid requests are rejected with the right reason, and leave no tickets behind. The tests use real sockets.

use bytes::{Buf as _, BufMut as _, Bytes};
use test_support::calls::{expect_error, granted, lock, proto_duration, request, unlock};
use test_support::server::{config, start_server};
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

/// A change that makes a valid request invalid, and the expected reason of the error.
type InvalidRequest = (ErrorReason, fn(&mut v1::LockRequest));

const INVALID_LOCK_REQUESTS: &[InvalidRequest] = &[
    (ErrorReason::InvalidKey, |request| request.key.clear()),
    (ErrorReason::InvalidKey, |request| request.key = "k".repeat(513)),
    (ErrorReason::InvalidKey, |request| request.key = "a\0b".into()),
    (ErrorReason::InvalidKey, |request| request.key = "a\nb".into()),
    (ErrorReason::InvalidOwner, |request| request.owner.clear()),
    (ErrorReason::InvalidOwner, |request| request.owner = "o".repeat(257)),
    (ErrorReason::InvalidRequestId, |request| {
        request.request_id = vec![1; 15]
    }),
    (ErrorReason::InvalidRequestId, |request| {
        request.request_id = vec![1; 17]
    }),
    (ErrorReason::InvalidAttach, |request| {
        request.attach = Some(v1::Attach { number: 1, mode: 77 })
    }),
    (ErrorReason::InvalidMode, |request| request.mode = 77),
    (ErrorReason::InvalidMode, |request| request.mode = -1),
    (ErrorReason::InvalidPermits, |request| request.permits = 1),
    (ErrorReason::InvalidPermits, |request| {
        request.mode = v1::LockMode::Permits.into()
    }),
    (ErrorReason::InvalidPermits, |request| {
        request.mode = v1::LockMode::Permits.into();
        (request.permits, request.capacity) = (2, 1);
    }),
    (ErrorReason::InvalidPermits, |request| {
        request.mode = v1::LockMode::Permits.into();
        (request.permits, request.capacity) = (1, u32::MAX);
    }),
    (ErrorReason::InvalidTtl, |request| request.ttl = proto_duration(0, 0)),
    (ErrorReason::InvalidTtl, |request| request.ttl = proto_duration(-1, 0)),
    (ErrorReason::InvalidTtl, |request| request.ttl = proto_duration(0, -5)),
    (ErrorReason::InvalidTtl, |request| {
        request.ttl = proto_duration(1, i32::MAX)
    }),
    (ErrorReason::InvalidTtl, |request| {
        request.ttl = proto_duration(i64::MAX, 0)
    }),
    (ErrorReason::InvalidTtl, |request| {
        request.ttl = proto_duration(i64::MIN, i32::MIN)
    }),
    (ErrorReason::InvalidTtl, |request| {
        request.ttl = proto_duration(86_401, 0)
    }),
    (ErrorReason::InvalidWaitTimeout, |request| {
        request.wait_timeout = proto_duration(-1, 0)
    }),
    (ErrorReason::InvalidOnDisconnect, |request| request.on_disconnect = 77),
    (ErrorReason::InvalidGrace, |request| {
        request.grace = proto_duration(1, 0)
    }),
    (ErrorReason::InvalidGrace, |request| {
        request.on_disconnect = v1::OnDisconnect::Grace.into();
        request.grace = proto_duration(3_601, 0);
    }),
    (ErrorReason::InvalidSameOwner, |request| request.same_owner = 77),
    (ErrorReason::InvalidLockDelay, |request| {
        request.lock_delay = proto_duration(61, 0)
    }),
    (ErrorReason::InvalidMaxHold, |request| {
        request.max_hold = proto_duration(0, 0)
    }),
    (ErrorReason::InvalidMinHold, |request| {
        request.min_hold = proto_duration(-1, 0)
    }),
    (ErrorReason::InvalidMetadata, |request| {
        request.metadata.insert("name".into(), "v".repeat(2_000));
    }),
    (ErrorReason::MessageTooLarge, |request| {
        request.metadata.insert("name".into(), "v".repeat(70_000));
    }),
];

/// Goal: each invalid field of a `Lock` request has its own reason, and the server still works afterwards.
#[tokio::test]
async fn invalid_lock_requests() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    for (expected, change) in INVALID_LOCK_REQUESTS {
        let mut request = request("k", "o");
        change(&mut request);
        expect_error(lock(&mut locks, request).await, *expected);
    }
    server.until_empty().await;
    let mut stream = lock(&mut locks, request("k", "o")).await.expect("still serves");
    granted(&mut stream).await;
}

/// Goal: an unlock validates the token and the outcome.
#[tokio::test]
async fn invalid_unlocks() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    expect_error(locks.unlock(unlock("k", "o", 0)).await, ErrorReason::InvalidToken);
    expect_error(
        locks.unlock(unlock("k", "o", u64::MAX)).await,
        ErrorReason::InvalidToken,
    );
    let status = v1::OutcomeStatus::Lost.into();
    let outcome = Some(v1::Outcome {
        status,
        note: String::new(),
    });
    expect_error(
        locks
            .unlock(v1::UnlockRequest {
                outcome,
                ..unlock("k", "o", 1)
            })
            .await,
        ErrorReason::InvalidOutcome,
    );
    let outcome = Some(v1::Outcome {
        status: 0,
        note: "n".repeat(257),
    });
    expect_error(
        locks
            .unlock(v1::UnlockRequest {
                outcome,
                ..unlock("k", "o", 1)
            })
            .await,
        ErrorReason::InvalidOutcome,
    );
    server.until_empty().await;
}

/// Goal: the other calls validate their fields, too.
#[tokio::test]
async fn invalid_other_requests() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let attempt = v1::TryLockRequest {
        key: "k".into(),
        owner: "o".into(),
        ttl: proto_duration(0, 1),
        ..Default::default()
    };
    expect_error(locks.try_lock(attempt).await, ErrorReason::InvalidTtl);
    let renewal = v1::RenewRequest {
        owner: "o".into(),
        items: Vec::new(),
    };
    expect_error(locks.renew(renewal).await, ErrorReason::InvalidItems);
    let page = v1::ListLocksRequest {
        page_size: 1_001,
        ..Default::default()
    };
    expect_error(locks.list_locks(page).await, ErrorReason::InvalidPage);
    let page = v1::ListLocksRequest {
        page_token: "not hex".into(),
        ..Default::default()
    };
    expect_error(locks.list_locks(page).await, ErrorReason::InvalidPage);
    let watch = v1::WatchLocksRequest {
        prefix: "p".repeat(513),
        keepalive: false,
    };
    expect_error(locks.watch_locks(watch).await, ErrorReason::InvalidPrefix);
    expect_error(
        locks.get_lock(v1::GetLockRequest::default()).await,
        ErrorReason::InvalidKey,
    );
    for (key, fencing_token, expected) in [
        ("", 1, ErrorReason::InvalidKey),
        ("k", 0, ErrorReason::InvalidToken),
        ("k", 1 << 53, ErrorReason::InvalidToken),
    ] {
        let key = key.to_owned();
        expect_error(
            locks.check_token(v1::CheckTokenRequest { key, fencing_token }).await,
            expected,
        );
    }
    let drain = v1::DrainRequest {
        by: "b".repeat(257),
        ..v1::DrainRequest::default()
    };
    expect_error(server.admin().await.drain(drain).await, ErrorReason::InvalidReason);
    let force = v1::ForceUnlockRequest {
        key: "k".into(),
        fencing_token: 1,
        ..Default::default()
    };
    expect_error(
        server.admin().await.force_unlock(force).await,
        ErrorReason::InvalidReason,
    );
    server.until_empty().await;
}

/// Goal: if a renewal has an invalid `ttl`, only this item fails, and not the whole request.
#[tokio::test]
async fn an_invalid_ttl_only_fails_its_own_renewal() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let mut stream = lock(&mut locks, request("k", "o")).await.expect("taken");
    let token = granted(&mut stream).await.fencing_token;
    let item = |ttl, fencing_token| v1::RenewItem {
        key: "k".into(),
        fencing_token,
        ttl,
        detach: false,
    };
    let items = vec![item(proto_duration(0, 0), token), item(None, token), item(None, 1)];
    let answer = locks
        .renew(v1::RenewRequest {
            owner: "o".into(),
            items,
        })
        .await
        .expect("data")
        .into_inner();
    let statuses: Vec<_> = answer.results.iter().map(v1::RenewResult::status).collect();
    let expected = [
        v1::RenewStatus::InvalidTtl,
        v1::RenewStatus::Renewed,
        v1::RenewStatus::NotHeld,
    ];
    assert_eq!(statuses, expected);
}

/// Sends bytes without encoding them, because the generated client cannot send invalid messages.
#[derive(Clone, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

async fn send_bytes(
    server: &test_support::server::TestServer,
    path: &'static str,
    bytes: &'static [u8],
) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(server.channel().await);
    grpc.ready().await.expect("connected");
    let path = http::uri::PathAndQuery::from_static(path);
    grpc.unary(Request::new(Bytes::from_static(bytes)), path, RawCodec)
        .await
        .map(drop)
}

/// Goal: invalid messages, keys that are not UTF-8, and unknown calls have different reasons.
#[tokio::test]
async fn malformed_messages_have_their_own_reasons() {
    const GET: &str = "/ticketlock.v1.LockService/GetLock";
    const LOCK: &str = "/ticketlock.v1.LockService/Lock";
    let server = start_server(config(|_| {})).await;
    // Field 1 (the key) with two bytes that are not UTF-8.
    expect_error(
        send_bytes(&server, GET, &[0x0a, 0x02, 0xff, 0xfe]).await,
        ErrorReason::InvalidKey,
    );
    expect_error(
        send_bytes(&server, LOCK, &[0x0a, 0x02, 0xff, 0xfe]).await,
        ErrorReason::InvalidKey,
    );
    // Field 2 (the owner) with the same two bytes.
    expect_error(
        send_bytes(&server, LOCK, &[0x12, 0x02, 0xff, 0xfe]).await,
        ErrorReason::MalformedRequest,
    );
    // A key that is longer than the message, an incomplete tag, and an unknown wire type.
    expect_error(
        send_bytes(&server, GET, &[0x0a, 0x7f, 0x61]).await,
        ErrorReason::InvalidKey,
    );
    expect_error(send_bytes(&server, GET, &[0xff]).await, ErrorReason::MalformedRequest);
    expect_error(send_bytes(&server, GET, &[0x0f]).await, ErrorReason::MalformedRequest);
    expect_error(
        send_bytes(&server, "/ticketlock.v1.LockService/Steal", &[]).await,
        ErrorReason::Unimplemented,
    );
    expect_error(
        send_bytes(&server, "/nobody.Nothing/Never", &[]).await,
        ErrorReason::Unimplemented,
    );
    server.until_empty().await;
}
