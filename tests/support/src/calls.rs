//! Calls a server with the generated client code.

use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

use crate::PATIENCE;

pub type LockClient = LockServiceClient<Channel>;

/// Returns a lock request with only the required fields.
pub fn request(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        key: key.into(),
        owner: owner.into(),
        ..v1::LockRequest::default()
    }
}

/// Returns a request whose lock is released when its stream closes.
pub fn stream_scoped(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        on_disconnect: v1::OnDisconnect::Release.into(),
        ..request(key, owner)
    }
}

/// Returns an unlock request with a fencing token.
pub fn unlock(key: &str, owner: &str, token: u64) -> v1::UnlockRequest {
    v1::UnlockRequest {
        key: key.into(),
        owner: owner.into(),
        fencing_token: token,
        ..v1::UnlockRequest::default()
    }
}

pub fn proto_duration(seconds: i64, nanos: i32) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos })
}

/// Requests a lock, and returns the stream of its events.
pub async fn lock(locks: &mut LockClient, request: v1::LockRequest) -> Result<Streaming<v1::LockResponse>, Status> {
    locks.lock(request).await.map(tonic::Response::into_inner)
}

/// Returns the next message of a stream, or its error.
pub async fn message(stream: &mut Streaming<v1::LockResponse>) -> Result<Option<v1::LockResponse>, Status> {
    tokio::time::timeout(PATIENCE, stream.message())
        .await
        .expect("a message in time")
}

/// Returns the next event. Panics if the stream has ended.
pub async fn event(stream: &mut Streaming<v1::LockResponse>) -> Event {
    let next = async {
        loop {
            if let Some(event) = message(stream).await.expect("no error").expect("not the end").event {
                return event;
            }
        }
    };
    tokio::time::timeout(PATIENCE, next).await.expect("an event in time")
}

/// Returns the next event, which must be a grant.
pub async fn granted(stream: &mut Streaming<v1::LockResponse>) -> v1::Granted {
    match event(stream).await {
        Event::Granted(granted) => granted,
        other => panic!("a grant was expected, not {other:?}"),
    }
}

/// Returns the next event, which must be a position in the queue.
pub async fn queued(stream: &mut Streaming<v1::LockResponse>) -> v1::Queued {
    match event(stream).await {
        Event::Queued(queued) => queued,
        other => panic!("a position in the queue was expected, not {other:?}"),
    }
}

/// Returns the code and the reason of a status. The reason is empty if it is missing or has another domain.
pub fn code_and_reason(status: &Status) -> (Code, String) {
    let details = status.get_error_details();
    let info = details.error_info().filter(|info| info.domain == "ticketlock");
    (status.code(), info.map(|info| info.reason.clone()).unwrap_or_default())
}

/// Acquires a lock that is free. Returns its stream and its fencing token.
pub async fn hold(locks: &mut LockClient, key: &str, owner: &str) -> (Streaming<v1::LockResponse>, u64) {
    let mut stream = lock(locks, request(key, owner)).await.expect("taken");
    let token = granted(&mut stream).await.fencing_token;
    (stream, token)
}

/// Checks that the call failed with this reason, the code that belongs to it, and a message. Returns the status.
#[track_caller]
pub fn expect_error<T>(result: Result<T, Status>, expected: ErrorReason) -> Status {
    let status = result.err().unwrap_or_else(|| panic!("{expected:?} was expected"));
    assert_eq!(
        code_and_reason(&status),
        (expected.code(), expected.name().to_owned()),
        "{status:?}"
    );
    assert!(!status.message().is_empty(), "{expected:?} has no message");
    let hint = status.get_error_details().retry_info().is_some();
    assert_eq!(
        hint,
        expected.code() == Code::Unavailable || expected == ErrorReason::ShardBusy,
        "{expected:?}: only unavailable and overloaded servers send a retry delay"
    );
    status
}

/// Renews one lock, and returns the results.
pub async fn renew(locks: &mut LockClient, key: &str, owner: &str, fencing_token: u64) -> Vec<v1::RenewStatus> {
    let request = v1::RenewRequest {
        owner: owner.into(),
        items: vec![v1::RenewItem {
            key: key.into(),
            fencing_token,
            ttl: None,
            detach: false,
        }],
    };
    let response = locks.renew(request).await.expect("answered").into_inner();
    response.results.iter().map(v1::RenewResult::status).collect()
}
