//! Tests of `GetLock`, `ListLocks` and `WatchLocks` over real sockets.

use test_support::calls::{LockClient, event, expect_error, hold, lock, proto_duration, queued, request, unlock};
use test_support::server::start_server;
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use tonic::transport::Endpoint;

/// Goal: the pages of a list contain each key once, in byte order. A watch sends a snapshot, and then the changes.
#[tokio::test]
async fn list_and_watch() {
    use v1::watch_locks_response::Event as Step;
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let mut held = Vec::new();
    for number in 0..25 {
        held.push(hold(&mut locks, &format!("p/{number:02}"), "a").await);
    }
    held.push(hold(&mut locks, "q", "a").await);
    let mut keys = Vec::new();
    let mut page_token = String::new();
    loop {
        let page = v1::ListLocksRequest {
            prefix: "p/".into(),
            page_size: 10,
            page_token,
            ..Default::default()
        };
        let page = locks.list_locks(page).await.expect("answered").into_inner();
        keys.extend(page.locks.into_iter().map(|info| info.key));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(keys, (0..25).map(|number| format!("p/{number:02}")).collect::<Vec<_>>());

    let watch = v1::WatchLocksRequest {
        prefix: "p/1".into(),
        keepalive: false,
    };
    let mut watch = locks.watch_locks(watch).await.expect("open").into_inner();
    let (mut shown, mut complete) = (0, 0);
    while complete < server.service.shards().get() {
        match watch
            .message()
            .await
            .expect("no error")
            .and_then(|message| message.event)
        {
            Some(Step::Snapshot(_)) => shown += 1,
            Some(Step::SnapshotEnd(_)) => complete += 1,
            other => panic!("part of a snapshot was expected, not {other:?}"),
        }
    }
    assert_eq!(shown, 10);
    held.push(hold(&mut locks, "elsewhere", "b").await);
    held.push(hold(&mut locks, "p/1x", "b").await);
    let message = watch
        .message()
        .await
        .expect("no error")
        .and_then(|message| message.event);
    let Some(Step::Changed(change)) = message else {
        panic!("a change was expected, not {message:?}")
    };
    assert_eq!((change.key.as_str(), change.owner.as_str()), ("p/1x", "b"));
}

/// Goal: a long list is split into pages that fit into a reply, even if the client requests longer ones.
#[tokio::test]
async fn long_lists_are_split_into_pages() {
    let mut config = ServerConfig::default();
    config.limits.reply_bytes_max = 16 * 1024;
    let server = start_server(config).await;
    let mut locks = server.locks().await;
    let metadata = || std::collections::HashMap::from([("n".to_owned(), "v".repeat(1_000))]);
    for number in 0..40 {
        let key = format!("k/{number:02}");
        let attempt = v1::TryLockRequest {
            key,
            owner: "a".into(),
            metadata: metadata(),
            ..Default::default()
        };
        locks.try_lock(attempt).await.expect("answered");
    }
    let (mut keys, mut pages, mut page_token) = (0, 0, String::new());
    loop {
        let page = v1::ListLocksRequest {
            page_token,
            page_size: 1_000,
            ..Default::default()
        };
        let page = locks.list_locks(page).await.expect("answered").into_inner();
        assert!(prost::Message::encoded_len(&page) <= 16 * 1024);
        (keys, pages) = (keys + page.locks.len(), pages + 1);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(keys, 40);
    assert!(pages > 2, "{pages} pages");
}

/// Goal: `GetLock` reports if the key is held, if the caller holds it, and if the last holder has completed its work. The latter
/// is only visible while the next waiter is disconnected, because the outcome belongs to its grant.
#[tokio::test]
async fn get_lock_reports_the_holder_and_completed_work() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let (_stream, token) = hold(&mut locks, "k", "a").await;
    let graceful = v1::LockRequest {
        on_disconnect: v1::OnDisconnect::Grace.into(),
        grace: proto_duration(60, 0),
        request_id: vec![5; 16],
        ..request("k", "b")
    };
    let mut waiting = lock(&mut locks, graceful).await.expect("in the queue");
    queued(&mut waiting).await;
    drop(waiting);
    let status = async |locks: &mut LockClient, owner: &str| {
        let request = v1::GetLockRequest {
            key: "k".into(),
            owner: owner.into(),
            ..Default::default()
        };
        let answer = locks.get_lock(request).await.expect("read").into_inner();
        let away = answer
            .lock
            .is_some_and(|lock| lock.waiters.iter().all(|it| !it.connected));
        (away, (answer.held, answer.held_by_caller, answer.completed))
    };
    wait_until_async("the waiter is disconnected", async || status(&mut locks, "b").await.0).await;
    assert_eq!(status(&mut locks, "a").await.1, (true, true, false));
    assert_eq!(status(&mut locks, "b").await.1, (true, false, false));
    let success = v1::Outcome {
        status: v1::OutcomeStatus::Success.into(),
        ..Default::default()
    };
    let outcome = Some(success);
    let ended = locks.unlock(v1::UnlockRequest {
        outcome,
        ..unlock("k", "a", token)
    });
    ended.await.expect("answered");
    assert_eq!(status(&mut locks, "a").await.1, (false, false, true));
}

/// Goal: watches end if their client reads none of them and they need too much memory. Another client with the same address is not
/// affected.
#[tokio::test]
async fn unread_watches_end() {
    let mut config = ServerConfig::default();
    config.limits.unread_bytes_per_address_max = 256 * 1024;
    let server = start_server(config).await;
    let mut others = server.locks().await;
    let metadata = std::collections::HashMap::from([("n".to_owned(), "v".repeat(1_000))]);
    for number in 0..200 {
        let attempt = v1::TryLockRequest {
            key: format!("k/{number}"),
            owner: "a".into(),
            metadata: metadata.clone(),
            ..Default::default()
        };
        others.try_lock(attempt).await.expect("answered");
    }
    let endpoint = Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let endpoint = endpoint.initial_connection_window_size(65_535);
    let mut stuck = LockClient::new(endpoint.connect().await.expect("connects"));
    let mut watches = Vec::new();
    for _ in 0..50 {
        let watch = stuck.watch_locks(v1::WatchLocksRequest::default()).await;
        watches.push(watch.expect("open").into_inner());
    }
    let mut last = watches.pop().expect("open");
    let error = loop {
        let next = tokio::time::timeout(test_support::PATIENCE, last.message());
        match next.await.expect("the end of the watch") {
            Ok(message) => assert!(message.is_some(), "the watch has ended without an error"),
            Err(error) => break error,
        }
    };
    expect_error::<()>(Err(error), ErrorReason::OutboxFull);

    let request = v1::ListLocksRequest::default();
    let page = others.list_locks(request).await.expect("answered").into_inner();
    assert_eq!(page.locks.len(), 100);
}

/// Goal: the keys with the most waiters come first, and keys without waiters or with another prefix are left out.
#[tokio::test]
async fn the_most_contended_keys_come_first() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let mut streams = Vec::new();
    for (key, waiters) in [("a/free", 0), ("a/one", 1), ("a/three", 3), ("a/two", 2), ("b/four", 4)] {
        for number in 0..=waiters {
            let mut stream = lock(&mut locks, request(key, &format!("o{number}")))
                .await
                .expect("accepted");
            event(&mut stream).await;
            streams.push(stream);
        }
    }
    let request = v1::ListLocksRequest {
        prefix: "a/".into(),
        page_size: 2,
        most_contended: true,
        ..Default::default()
    };
    let page = locks.list_locks(request).await.expect("a page").into_inner();
    let keys: Vec<_> = page
        .locks
        .iter()
        .map(|it| (it.key.as_str(), it.waiters_total))
        .collect();
    assert_eq!(keys, [("a/three", 3), ("a/two", 2)]);
}

/// Goal: a server with very many keys still finds each folder and key, although it only counts some. Sorting and searching stay exact.
#[tokio::test]
async fn browsing_many_keys_misses_no_row() {
    use ticketlock_proto::v1::browsed_row::Row;
    use ticketlock_proto::v1::console_service_client::ConsoleServiceClient;

    // Its keys are all in one shard, so the server takes itself for a large one.
    let shards = ticketlock_core::sharding::ShardCount::new(64).expect("a power of two");
    let server = start_server(test_support::server::config(|it| it.shards = shards)).await;
    let (mut locks, mut console) = (server.locks().await, ConsoleServiceClient::new(server.channel().await));
    let in_shard = |start: &'static str| {
        (0..)
            .map(move |it| format!("{start}{it}"))
            .filter(|it| shards.shard_of(it) == 0)
    };
    let keys = [("a/", 1_600), ("a0", 70), ("b/", 40), ("c/d/", 1)].map(|(start, count)| in_shard(start).take(count));
    let mut expected = std::collections::BTreeSet::new();
    for key in keys.into_iter().flatten() {
        expected.insert(key.split_inclusive('/').next().expect("a name").to_owned());
        let mut request = v1::TryLockRequest::default();
        (request.key, request.owner) = (key, "ann".into());
        request.ttl = Some(prost_types::Duration { seconds: 600, nanos: 0 });
        locks.try_lock(request).await.expect("granted");
    }
    let (mut request, mut found) = (v1::BrowseLocksRequest::default(), Vec::new());
    while found.is_empty() || request.offset > 0 {
        let page = console
            .browse_locks(request.clone())
            .await
            .expect("a page")
            .into_inner();
        assert!(!page.are_counts_exact);
        request.offset = page.next_offset;
        found.extend(page.rows.into_iter().filter_map(|it| it.row).map(|row| match row {
            Row::Key(it) => it.key,
            Row::Folder(it) => it.prefix,
        }));
    }
    assert_eq!(found, Vec::from_iter(expected));
    request.client = "ann".into();
    let page = console.browse_locks(request).await.expect("a page").into_inner();
    assert_eq!(
        (page.are_counts_exact, page.total.map(|it| it.keys_total)),
        (true, Some(1_711))
    );
}
