//! Tests that invalid requests are rejected with the right error, and valid ones are accepted.

use std::time::Duration;

use ticketlock_core::types::{Mode, OnDisconnect};
use ticketlock_proto::v1;

use super::{lock_request, page_token, renew_request, result_limit, to_page_token, unlock_request};
use crate::config::limits::Limits;
use crate::status::ErrorReason;

/// Returns a request with only the required fields.
fn minimal_request() -> v1::LockRequest {
    v1::LockRequest {
        key: "k".into(),
        owner: "o".into(),
        ..v1::LockRequest::default()
    }
}

fn proto_duration(seconds: i64, nanos: i32) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos })
}

/// Applies `change` to a minimal request, and checks that it is rejected with `reason` and a message that starts with
/// `field`.
#[track_caller]
fn check_refused(reason: ErrorReason, field: &str, change: impl FnOnce(&mut v1::LockRequest)) {
    let mut request = minimal_request();
    change(&mut request);
    let failure = lock_request(request, &Limits::default()).expect_err(field);
    assert_eq!(failure.reason(), reason, "{failure}");
    assert!(failure.to_string().starts_with(field), "{failure}");
}

/// Goal: fields that are not set have the documented default.
#[test]
fn defaults() {
    let request = lock_request(minimal_request(), &Limits::default()).expect("valid");
    assert_eq!(request.spec.mode, Mode::Exclusive);
    assert_eq!(request.ttl, Duration::from_secs(30));
    assert_eq!(request.spec.wait_timeout, None);
    assert_eq!(request.spec.on_disconnect, OnDisconnect::Release);
    let grace = v1::LockRequest {
        on_disconnect: v1::OnDisconnect::Grace.into(),
        ..minimal_request()
    };
    let request = lock_request(grace, &Limits::default()).expect("valid");
    assert_eq!(request.spec.on_disconnect, OnDisconnect::Grace(Duration::from_secs(10)));
}

/// Goal: keys and owners have a limited length in bytes, and contain no control characters.
#[test]
fn names() {
    check_refused(ErrorReason::InvalidKey, "key: missing", |request| request.key.clear());
    check_refused(
        ErrorReason::InvalidKey,
        "key: expected 1 to 512 bytes, got 513",
        |request| request.key = "k".repeat(513),
    );
    check_refused(
        ErrorReason::InvalidKey,
        "key: control character U+000A at byte 1",
        |request| request.key = "a\nb".into(),
    );
    check_refused(ErrorReason::InvalidKey, "key: control character U+0085", |request| {
        request.key = "\u{85}".into()
    });

    check_refused(ErrorReason::InvalidOwner, "owner: missing", |request| {
        request.owner.clear()
    });
    check_refused(
        ErrorReason::InvalidOwner,
        "owner: expected 1 to 256 bytes, got 257",
        |request| request.owner = "o".repeat(257),
    );

    let longest = v1::LockRequest {
        key: "\u{e9}".repeat(256),
        owner: "o".repeat(256),
        ..minimal_request()
    };
    lock_request(longest, &Limits::default()).expect("the maximum length is valid");
}

/// Goal: durations are never negative, never overflow, and stay in their range.
#[test]
fn durations() {
    for ttl in [
        proto_duration(0, 0),
        proto_duration(-1, 0),
        proto_duration(0, -1),
        proto_duration(0, 99_999_999),
        proto_duration(86_400, 1),
        proto_duration(1, 1_000_000_000),
    ] {
        check_refused(ErrorReason::InvalidTtl, "ttl: ", |request| request.ttl = ttl);
    }
    check_refused(ErrorReason::InvalidTtl, "ttl: ", |request| {
        request.ttl = proto_duration(i64::MAX, i32::MAX)
    });
    check_refused(ErrorReason::InvalidTtl, "ttl: ", |request| {
        request.ttl = proto_duration(i64::MIN, i32::MIN)
    });

    check_refused(ErrorReason::InvalidWaitTimeout, "wait_timeout: ", |request| {
        request.wait_timeout = proto_duration(-1, 0)
    });
    check_refused(ErrorReason::InvalidLockDelay, "lock_delay: ", |request| {
        request.lock_delay = proto_duration(60, 1)
    });
    check_refused(ErrorReason::InvalidMinHold, "min_hold: ", |request| {
        request.min_hold = proto_duration(86_401, 0)
    });
    check_refused(ErrorReason::InvalidMaxHold, "max_hold: ", |request| {
        request.max_hold = proto_duration(0, 0)
    });
    check_refused(ErrorReason::InvalidGrace, "grace: only allowed", |request| {
        request.grace = proto_duration(1, 0)
    });
    check_refused(ErrorReason::InvalidGrace, "grace: ", |request| {
        request.on_disconnect = v1::OnDisconnect::Grace.into();
        request.grace = proto_duration(3_600, 1);
    });

    let edges = v1::LockRequest {
        ttl: proto_duration(0, 100_000_000),
        max_hold: proto_duration(86_400, 0),
        lock_delay: proto_duration(60, 0),
        wait_timeout: proto_duration(i64::MAX, 999_999_999),
        ..minimal_request()
    };
    lock_request(edges, &Limits::default()).expect("the limits themselves are valid");
}

/// Goal: unknown values of all enums are rejected.
#[test]
fn enums() {
    check_refused(ErrorReason::InvalidMode, "mode: unknown enum value 9", |request| {
        request.mode = 9
    });
    check_refused(
        ErrorReason::InvalidOnDisconnect,
        "on_disconnect: unknown enum value -1",
        |request| request.on_disconnect = -1,
    );
    check_refused(
        ErrorReason::InvalidSameOwner,
        "same_owner: unknown enum value 4",
        |request| request.same_owner = 4,
    );
    check_refused(
        ErrorReason::InvalidAttach,
        "attach.mode: unknown enum value 3",
        |request| {
            request.attach = Some(v1::Attach { number: 0, mode: 3 });
        },
    );
}

/// Goal: permits and capacity are only accepted for PERMITS, and the permits never exceed the capacity.
#[test]
fn permits() {
    for (permits, capacity) in [(0, 1), (2, 1), (1, 1_000_001)] {
        check_refused(
            ErrorReason::InvalidPermits,
            if capacity == 1 { "permits" } else { "capacity" },
            |request| {
                request.mode = v1::LockMode::Permits.into();
                request.permits = permits;
                request.capacity = capacity;
            },
        );
    }
    check_refused(ErrorReason::InvalidPermits, "permits: expected 0 unless", |request| {
        request.permits = 1
    });
    check_refused(ErrorReason::InvalidPermits, "capacity: expected 0 unless", |request| {
        request.capacity = 1
    });
    let most = v1::LockRequest {
        mode: v1::LockMode::Permits.into(),
        permits: 1_000_000,
        capacity: 1_000_000,
        ..minimal_request()
    };
    lock_request(most, &Limits::default()).expect("the maximum number is valid");
}

/// Goal: request ids have the right length, and the size of the metadata is limited.
#[test]
fn ids_and_metadata() {
    check_refused(
        ErrorReason::InvalidRequestId,
        "request_id: expected 0 or 16 bytes (in JSON, a UUID or Base64), got 15",
        |request| request.request_id = vec![0; 15],
    );
    check_refused(
        ErrorReason::InvalidRequestId,
        "request_id: expected 0 or 16 bytes (in JSON, a UUID or Base64), got 17",
        |request| request.request_id = vec![0; 17],
    );
    check_refused(
        ErrorReason::InvalidMetadata,
        "metadata: expected at most 1024 bytes in total, got 1025",
        |request| {
            request.metadata.insert("n".into(), "v".repeat(1024));
        },
    );
}

/// Goal: an invalid job option fails with `INVALID_JOB`.
#[test]
fn jobs() {
    let limits = Limits::default();
    let empty_once = v1::LockRequest {
        once: Some(String::new()),
        ..minimal_request()
    };
    let large_sequence = v1::LockRequest {
        sequence: Some(1 << 53),
        newest: true,
        ..minimal_request()
    };

    for (request, field, limit) in [
        (empty_once, "once", "128"),
        (large_sequence, "sequence", "9007199254740991"),
    ] {
        let error = lock_request(request, &limits).expect_err(field);
        assert_eq!(error.reason(), ErrorReason::InvalidJob);
        assert_eq!(
            error.metadata(),
            [("field", field.to_owned()), ("limit", limit.to_owned())]
        );
    }
}

/// Goal: an unlock needs a token or a request ID, and cannot report LOST or an overlong note. A `Renew` request needs 1
/// to `page_max` items.
#[test]
fn unlock_and_renew() {
    let limits = Limits::default();
    let unlock = v1::UnlockRequest {
        key: "k".into(),
        owner: "o".into(),
        ..v1::UnlockRequest::default()
    };
    assert_eq!(
        unlock_request(unlock.clone(), &limits)
            .expect_err("neither token nor request id")
            .reason(),
        ErrorReason::InvalidToken
    );

    let large = v1::UnlockRequest {
        fencing_token: 1 << 53,
        ..unlock.clone()
    };
    assert_eq!(
        unlock_request(large, &limits).expect_err("too large").reason(),
        ErrorReason::InvalidToken
    );

    for (status, note) in [(3, 0), (4, 0), (0, 257)] {
        let outcome = Some(v1::Outcome {
            status,
            note: "n".repeat(note),
        });
        let request = v1::UnlockRequest {
            fencing_token: 1,
            outcome,
            ..unlock.clone()
        };
        assert_eq!(
            unlock_request(request, &limits).expect_err("refused").reason(),
            ErrorReason::InvalidOutcome
        );
    }

    for count in [0, 1_001] {
        let items = vec![
            v1::RenewItem {
                key: "k".into(),
                fencing_token: 1,
                ttl: None,
                detach: false,
            };
            count
        ];
        let request = v1::RenewRequest {
            owner: "o".into(),
            items,
        };
        assert_eq!(
            renew_request(request, &limits).err().expect("refused").reason(),
            ErrorReason::InvalidItems
        );
    }
}

/// Goal: a page token is converted back into its key, and invalid page tokens are rejected.
#[test]
fn pages() {
    let limits = Limits::default();
    for key in ["a", "a/b c", "\u{e9}\u{10ffff}"] {
        let token = to_page_token(key);
        assert_eq!(
            page_token(&token, &limits).expect("a token of this server").as_deref(),
            Some(key)
        );
    }
    assert_eq!(page_token("", &limits).expect("the first page"), None);
    for wrong in ["a", "zz", "ff", "+1", "\u{e9}"] {
        assert_eq!(
            page_token(wrong, &limits).expect_err(wrong).reason(),
            ErrorReason::InvalidPage
        );
    }

    assert_eq!(result_limit("page_size", 0, 100, &limits), Ok(100));
    assert_eq!(result_limit("page_size", 1_000, 100, &limits), Ok(1_000));
    assert_eq!(
        result_limit("page_size", 1_001, 100, &limits)
            .expect_err("too many")
            .reason(),
        ErrorReason::InvalidPage
    );
}
