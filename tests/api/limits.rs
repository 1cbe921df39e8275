//! Goal: each limit takes effect when it is changed. Limits that need special situations have their own tests in other files.

#![expect(clippy::expect_used, reason = "tests")]

use std::collections::BTreeSet;
use std::time::Duration;

use test_support::calls::{granted, lock, proto_duration, queued, request, unlock};
use test_support::programs::ticketlock_command;
use test_support::server::{TestServer, config, start_server};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::limits::{LimitValue, Limits};
use ticketlock_proto::v1;
use tonic::{Request, Status};

/// The name of a limit, a smaller or greater value, and a request that this value forbids.
type ForbiddenRequest = (&'static str, LimitValue, fn(&mut v1::LockRequest));

const REQUESTS: &[ForbiddenRequest] = &[
    ("key_bytes_max", LimitValue::Count(9), |request| {
        request.key = "k".repeat(10)
    }),
    ("owner_bytes_max", LimitValue::Count(9), |request| {
        request.owner = "o".repeat(10)
    }),
    ("metadata_bytes_max", LimitValue::Count(9), |request| {
        request.metadata.insert("name".into(), "v".repeat(6));
    }),
    ("ttl_min", LimitValue::Time(Duration::from_secs(9)), |request| {
        request.ttl = proto_duration(8, 0)
    }),
    ("ttl_max", LimitValue::Time(Duration::from_secs(40)), |request| {
        request.ttl = proto_duration(41, 0)
    }),
    ("grace_max", LimitValue::Time(Duration::from_secs(20)), |request| {
        request.on_disconnect = v1::OnDisconnect::Grace.into();
        request.grace = proto_duration(21, 0);
    }),
    ("lock_delay_max", LimitValue::Time(Duration::from_secs(9)), |request| {
        request.lock_delay = proto_duration(10, 0);
    }),
    ("permits_max", LimitValue::Count(9), |request| {
        request.mode = v1::LockMode::Permits.into();
        (request.permits, request.capacity) = (1, 10);
    }),
    ("request_bytes_max", LimitValue::Count(600), |request| {
        request.metadata.insert("name".into(), "v".repeat(600));
    }),
];

/// Limits that tests in these files change.
const OTHER_TESTS: &[&str] = &[
    include_str!("errors.rs"),
    include_str!("limits.rs"),
    include_str!("list.rs"),
    include_str!("session_stuck.rs"),
    include_str!("../service_faults/streams.rs"),
    include_str!("../service_faults/watches.rs"),
];

/// Starts a server with one changed limit.
async fn server_with(name: &str, value: LimitValue) -> TestServer {
    start_server(config(|config| config.limits.set(name, value).expect("a limit"))).await
}

/// Goal: no limit is without a test that changes it.
#[test]
fn each_limit_has_a_test() {
    let tested: BTreeSet<_> = REQUESTS.iter().map(|(name, ..)| *name).collect();
    for (name, _) in Limits::DESCRIPTIONS {
        let changed = format!("limits.{name} = ");
        let elsewhere = OTHER_TESTS.iter().any(|text| text.contains(&changed));
        assert!(tested.contains(name) || elsewhere, "no test changes {name}");
    }
}

/// Goal: a request that the defaults allow is refused if it exceeds a changed limit.
#[tokio::test]
async fn requests_beyond_a_changed_limit_are_refused() {
    let defaults = start_server(config(|_| {})).await;
    for (name, value, change) in REQUESTS {
        let mut forbidden = request(name, "o");
        change(&mut forbidden);
        let mut stream = lock(&mut defaults.locks().await, forbidden.clone()).await.expect(name);
        granted(&mut stream).await;

        let server = server_with(name, *value).await;
        let error = lock(&mut server.locks().await, forbidden).await.expect_err(name);
        let limit = value.to_string();
        assert!(
            error.message().contains(&limit),
            "{name}: {limit} is missing in {error:?}"
        );
    }
}

/// Goal: the limits for texts of unlocks and of operators, and for pages, take effect.
#[tokio::test]
async fn other_calls_respect_changed_limits() {
    let server = start_server(config(|config| {
        config.limits.note_bytes_max = 9;
        config.limits.reason_bytes_max = 9;
        config.limits.page_default = 2;
        config.limits.page_max = 3;
        config.limits.ttl_default = Duration::from_secs(77);
    }))
    .await;
    let mut locks = server.locks().await;
    let mut streams = Vec::new();
    let mut token = 0;
    for key in ["a", "b", "c", "d"] {
        let mut stream = lock(&mut locks, request(key, "o")).await.expect("free");
        let grant = granted(&mut stream).await;
        assert_eq!(grant.ttl, proto_duration(77, 0));
        token = grant.fencing_token;
        streams.push(stream);
    }

    let page = |page_size| v1::ListLocksRequest {
        page_size,
        ..Default::default()
    };
    let listed = locks.list_locks(page(0)).await.expect("a page").into_inner();
    assert_eq!(listed.locks.len(), 2);
    locks.list_locks(page(4)).await.expect_err("more than page_max");

    let note = |length| v1::UnlockRequest {
        outcome: Some(v1::Outcome {
            status: 0,
            note: "n".repeat(length),
        }),
        ..unlock("d", "o", token)
    };
    locks.unlock(note(10)).await.expect_err("longer than note_bytes_max");
    locks.unlock(note(9)).await.expect("short enough");

    let force = |length| v1::ForceUnlockRequest {
        key: "a".into(),
        reason: "r".repeat(length),
        fencing_token: 1,
        ..Default::default()
    };
    let mut admin = server.admin().await;
    admin
        .force_unlock(force(10))
        .await
        .expect_err("longer than reason_bytes_max");
}

/// Goal: the command names the limits of its server, which may differ from the defaults.
#[tokio::test]
async fn renew_names_the_limits_of_the_server() {
    let server = server_with("ttl_max", LimitValue::Time(Duration::from_secs(40))).await;
    let mut command = tokio::process::Command::from(ticketlock_command());
    command.args([
        "renew",
        "k",
        "--token",
        "1",
        "--ttl",
        "41s",
        "--endpoint",
        &server.endpoint,
    ]);
    let output = command.output().await.expect("it runs");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("--ttl must be between 100ms and 40s"), "{output:?}");
}

/// Goal: a waiting client without its own grace period keeps its position for the configured time only.
#[tokio::test]
async fn the_default_grace_period_can_be_changed() {
    let server = start_server(config(|config| config.limits.grace_default = Duration::from_millis(1))).await;
    let mut locks = server.locks().await;
    let mut held = lock(&mut locks, request("k", "holder")).await.expect("free");
    granted(&mut held).await;
    for (owner, grace) in [("default", None), ("long", proto_duration(5, 0))] {
        let waiting = v1::LockRequest {
            on_disconnect: v1::OnDisconnect::Grace.into(),
            grace,
            ..request("k", owner)
        };
        queued(&mut lock(&mut locks, waiting).await.expect("a position")).await;
    }
    let query = v1::GetLockRequest {
        key: "k".into(),
        ..Default::default()
    };
    let shorter_queue = async || {
        let state = locks.get_lock(query.clone()).await.expect("a response").into_inner();
        let waiters = state.lock.expect("a held lock").waiters;
        (waiters.len() < 2).then_some(waiters)
    };
    let remaining = wait_until_async("a grace period has ended", shorter_queue).await;
    assert!(remaining.iter().all(|waiter| waiter.owner == "long"), "{remaining:?}");
}

/// Goal: connections beyond the limit are closed, and so are requests with longer headers than allowed.
#[tokio::test]
async fn limits_of_connections_can_be_changed() {
    let server = start_server(config(|config| {
        config.limits.connections_max = 4;
        config.limits.header_list_bytes_max = 1_000;
    }))
    .await;
    let info = || Request::new(v1::GetServerInfoRequest {});
    let mut first = server.locks().await;
    let mut long = info();
    long.metadata_mut()
        .insert("x-long", "v".repeat(1_000).parse().expect("ASCII"));
    first
        .get_server_info(long)
        .await
        .expect_err("longer than header_list_bytes_max");

    let mut connected = Vec::new();
    let refused: Status = loop {
        // Half of the connections can have the same address.
        assert!(connected.len() < 3, "connections_max has no effect");
        let mut next = server.locks().await;
        match next.get_server_info(info()).await {
            Ok(_) => connected.push(next),
            Err(error) => break error,
        }
    };
    drop((first, refused));
}
