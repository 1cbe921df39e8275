//! Tests of watches of keys.

use super::*;

/// Reads a watch until the snapshots of `count` shards are complete. Returns their keys, and true if there was a `Resync`.
async fn read_snapshots(watch: &mut WatchStream, count: usize) -> (Vec<KeyView>, bool) {
    let (mut views, mut resync, mut ends) = (Vec::new(), false, 0);
    while ends < count {
        match with_timeout(watch.next())
            .await
            .expect("the watch has not ended")
            .expect("no error")
            .kind
        {
            WatchKind::Snapshot(view) => views.push(*view),
            WatchKind::SnapshotEnd => ends += 1,
            WatchKind::Resync => resync = true,
            WatchKind::Changed(_) => {}
        }
    }
    (views, resync)
}

/// A watcher that does not read its events never blocks a shard. It receives `Resync` and a new snapshot.
#[tokio::test(start_paused = true)]
async fn a_slow_watcher_is_resynced() {
    let mut config = ServerConfig::default();
    config.limits.watch_events_max = 8;
    let server = start_service_with(config, Arc::new(NoObserver)).await;
    let mut watch = server.service.open_watch("".into()).expect("no error");
    read_snapshots(&mut watch, 4).await;
    for round in 0..20 {
        let token = next_grant(&mut server.lock("k", "a", 0).await).await.token;
        assert!(server.unlock("k", "a", token).await.is_ok(), "round {round}");
    }
    let mut holder = server.lock("k", "b", 1).await;
    next_grant(&mut holder).await;
    let (views, resync) = read_snapshots(&mut watch, 1).await;
    assert!(resync);
    assert_eq!(views.len(), 1);
    let token = views
        .first()
        .and_then(|view| view.holders.first())
        .map(|holder| holder.token)
        .expect("held");
    server.unlock("k", "b", token).await.expect("held");
    match with_timeout(watch.next())
        .await
        .expect("the watch has not ended")
        .expect("no error")
        .kind
    {
        WatchKind::Changed(key_event) => assert!(matches!(key_event.kind, KeyEventKind::Released { .. })),
        other => panic!("{other:?}"),
    }
}

/// After the recovery of a shard, a watcher receives `Resync` and a new epoch.
#[tokio::test(start_paused = true)]
async fn a_watcher_is_resynced_after_a_recovery() {
    let server = start_service().await;
    let mut watch = server.service.open_watch("".into()).expect("no error");
    read_snapshots(&mut watch, 4).await;
    server.faults.fail_commits(1, Fault::Unavailable);
    assert!(server.service.try_lock(request("k", "a", 1)).await.is_err());
    let received = with_timeout(watch.next())
        .await
        .expect("the watch has not ended")
        .expect("no error");
    assert_eq!(
        (received.kind, received.shard, received.epoch),
        (WatchKind::Resync, server.shard_of("k"), 2)
    );
    read_snapshots(&mut watch, 1).await;
}
