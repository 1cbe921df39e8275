//! Goal: a standby that keeps rejecting clients replaces an active server that has none, but never one that has any (J11).

use std::time::Duration;

use test_support::calls::{hold, renew};
use ticketlock::internals::access::hash;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::store::journal::EntryHeader;
use ticketlock_proto::v1;
use tokio::time::{Instant, sleep, timeout};

use super::{Node, open_session, open_session_with, search_request, timed, try_request};
use crate::journal::TestJournal;

const SECOND: Duration = Duration::from_secs(1);
/// Several times as long as a takeover needs.
const LONG: Duration = Duration::from_secs(90);

async fn start_pair(config: ServerConfig) -> (TestJournal, Node, Node) {
    let journal = TestJournal::new(true);
    let active = Node::start_with(&journal, 1, config.clone()).await;
    let standby = Node::start_with(&journal, 2, config).await;
    assert!(active.is_active() && !standby.is_active());
    (journal, active, standby)
}

/// Runs `ask` twice a second, until `standby` is active. Returns the time that this took, or `None` after [`LONG`].
async fn time_to_takeover(standby: &Node, ask: impl AsyncFn()) -> Option<Duration> {
    let started = Instant::now();
    let asking = async {
        while !standby.is_active() {
            ask().await;
            sleep(SECOND / 2).await;
        }
    };
    timeout(LONG, asking).await.ok().map(|()| started.elapsed())
}

/// Like [`time_to_takeover`], with a client that reaches only the standby.
async fn keep_asking(standby: &Node) -> Option<Duration> {
    time_to_takeover(standby, async || drop(open_session(&mut standby.client().await).await)).await
}

#[track_caller]
fn check_seconds(took: Option<Duration>, seconds: u64) {
    let took = took.expect("the standby takes over");
    assert!(took >= SECOND * u32::try_from(seconds).expect("small"), "{took:?}");
    assert!(took.as_secs() == seconds, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn the_standby_takes_over_with_the_locks_twelve_seconds_after_the_last_renewal() {
    let (journal, active, standby) = start_pair(ServerConfig::default()).await;
    let mut client = active.client().await;
    let granted = client.try_lock(try_request("k")).await.expect("answered");
    let Some(v1::try_lock_response::Result::Granted(grant)) = granted.into_inner().result else {
        panic!("the lock is free");
    };
    sleep(SECOND * 10).await;
    let renewed = [v1::RenewStatus::Renewed];
    assert_eq!(renew(&mut client, "k", "owner", grant.fencing_token).await, renewed);

    check_seconds(keep_asking(&standby).await, 12);
    assert!(!active.is_active());
    let mut client = standby.client().await;
    assert_eq!(renew(&mut client, "k", "owner", grant.fencing_token).await, renewed);

    // A third server must not mistake the first server's lack of clients for the second's.
    let attempts = journal.state().attempts.clone();
    let headers = attempts
        .iter()
        .map(|entry| EntryHeader::decode(entry).expect("an entry").0);
    let of_standby = Vec::from_iter(headers.filter(|header| header.address == "http://server-2"));
    assert!(!of_standby.is_empty() && of_standby.iter().all(|header| header.unserved_for < SECOND));
}

#[tokio::test(start_paused = true)]
async fn a_silent_stream_holder_keeps_its_server() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    let (stream, _) = hold(&mut active.client().await, "k", "owner").await;
    assert_eq!(keep_asking(&standby).await, None);

    // Even if it answers no pings, it counts until the server closes its connection, at least 8 s later.
    active.is_cut_off.send_replace(true);
    let took = keep_asking(&standby).await.expect("the standby takes over");
    assert!(took >= SECOND * 8, "{took:?}");
    drop(stream);
}

#[tokio::test(start_paused = true)]
async fn an_open_watch_keeps_its_server() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    let mut client = active.client().await;
    let _watch = client
        .watch_locks(v1::WatchLocksRequest::default())
        .await
        .expect("open");
    assert_eq!(keep_asking(&standby).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_silent_session_keeps_its_server_however_rarely_it_is_pinged() {
    for keepalive_interval in [ServerConfig::default().keepalive_interval, SECOND * 40] {
        let config = ServerConfig {
            keepalive_interval,
            ..ServerConfig::default()
        };
        let (_, active, standby) = start_pair(config).await;
        let _session = open_session(&mut active.client().await).await.expect("open");
        assert_eq!(keep_asking(&standby).await, None);
    }
}

/// The server closes the connection only after 15 s, when the holder of a default lease may already have stopped.
#[tokio::test(start_paused = true)]
async fn a_session_that_is_cut_off_does_not_delay_the_takeover() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    let _session = open_session(&mut active.client().await).await.expect("open");
    active.is_cut_off.send_replace(true);
    check_seconds(keep_asking(&standby).await, 12);
}

/// When a lease expires, the server grants the lock to the session's next request, whether or not that client is there.
#[tokio::test(start_paused = true)]
async fn grants_to_a_session_that_is_cut_off_do_not_delay_the_takeover() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    let call = |id: u8| v1::SessionCall {
        id: id.into(),
        call: Some(v1::session_call::Call::Lock(v1::LockRequest {
            key: "k".into(),
            request_id: vec![id; 16],
            ttl: Some((SECOND * 10).try_into().expect("a duration")),
            ..Default::default()
        })),
    };
    let calls = (1..=3).map(call).collect();
    let _session = open_session_with(&mut active.client().await, calls)
        .await
        .expect("open");
    sleep(SECOND / 10).await;
    let view = active.service.read_key("k", 10, None).await.expect("active");
    assert_eq!(view.waiters.len(), 2);

    active.is_cut_off.send_replace(true);
    let took = keep_asking(&standby).await.expect("the standby takes over");
    assert!(took < SECOND * 13, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn clients_that_follow_their_redirect_cause_no_takeover() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    for pause_seconds in [20, 20, 4, 4, 4, 13, 1, 1, 1, 1, 30] {
        sleep(SECOND * pause_seconds).await;
        let (reason, took_ms) = timed(standby.client().await.try_lock(try_request("k"))).await;
        assert_eq!((reason.as_str(), took_ms), ("NOT_ACTIVE", 0));
        // The client needs a while to connect.
        sleep(SECOND).await;
        active
            .client()
            .await
            .try_lock(try_request("k"))
            .await
            .expect("answered");
    }
    assert!(active.is_active());
}

#[tokio::test(start_paused = true)]
async fn a_search_for_the_active_server_counts_but_a_health_check_does_not() {
    let (_, active, standby) = start_pair(ServerConfig::default()).await;
    let check = async |node: &Node| {
        let info = node.client().await.get_server_info(v1::GetServerInfoRequest {}).await;
        info.expect("answered");
    };
    let search = async |node: &Node| {
        let info = node.client().await.get_server_info(search_request()).await;
        info.expect("answered");
    };

    assert_eq!(time_to_takeover(&standby, async || check(&standby).await).await, None);
    let search_both = async || {
        search(&standby).await;
        search(&active).await;
    };
    assert_eq!(time_to_takeover(&standby, search_both).await, None);
    let search_beside_monitoring = async || {
        search(&standby).await;
        check(&active).await;
    };
    assert!(time_to_takeover(&standby, search_beside_monitoring).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn only_an_authenticated_client_that_may_lock_causes_a_takeover() {
    let folder = tempfile::TempDir::new().expect("a folder");
    let path = folder.path().join("access.toml");
    let mut rules = String::new();
    for (identity, allow) in [("anonymous", "acquire"), ("reader", "inspect"), ("worker", "acquire")] {
        rules += &format!("[[rule]]\nidentity = '{identity}'\nallow = ['{allow}']\n");
    }
    for identity in ["reader", "worker"] {
        rules += &format!("[[token]]\nidentity = '{identity}'\nsha256 = '{}'\n", hash(identity));
    }
    std::fs::write(&path, rules).expect("written");
    let config = ServerConfig {
        access: Some(path),
        ..ServerConfig::default()
    };
    let (_, _active, standby) = start_pair(config).await;

    let ask_with = async |token: Option<&str>| {
        let mut request = try_request("k");
        if let Some(token) = token {
            let value = format!("Bearer {token}").parse().expect("a header value");
            request.metadata_mut().insert("authorization", value);
        }
        drop(standby.client().await.try_lock(request).await);
    };
    for token in [None, Some("unknown"), Some("reader")] {
        let took = time_to_takeover(&standby, async || ask_with(token).await).await;
        assert_eq!(took, None, "{token:?}");
    }
    check_seconds(
        time_to_takeover(&standby, async || ask_with(Some("worker")).await).await,
        3,
    );
}

#[tokio::test(start_paused = true)]
async fn a_replaced_server_waits_a_minute_before_it_takes_the_role_back() {
    let (_, first, second) = start_pair(ServerConfig::default()).await;
    // Unlike a session, the last of these calls does not stay open after the takeover.
    let ask = async || drop(second.client().await.try_lock(try_request("k")).await);
    assert!(time_to_takeover(&second, ask).await.is_some());
    let took = keep_asking(&first).await.expect("it takes the role back");
    assert!((59..62).contains(&took.as_secs()), "{took:?}");
}
