//! Tests mutual exclusion with many clients on several threads, while the store delays commits and fails.

use std::sync::atomic::{AtomicU64, Ordering};

use test_support::wait::wait_until_async;

use super::*;

/// The keys for which the clients compete.
const KEYS: [&str; 3] = ["s/1", "s/2", "s/3"];
const CLIENTS: u64 = 12;
/// The number of lock requests per client.
const ROUNDS: u64 = 150;

/// The observations of all clients for one key.
#[derive(Default)]
struct KeyObservations {
    /// The number of clients that hold the key.
    holders: AtomicU64,
    /// The highest token so far.
    highest_token: AtomicU64,
}

/// Waits for the grant. Returns `None` if the stream ends without one.
async fn wait_for_token(stream: &mut LockStream) -> Option<Token> {
    loop {
        match stream.next().await? {
            Ok(LockUpdate::Event {
                event: Event::Granted(granted),
                ..
            }) => return Some(granted.token),
            Ok(LockUpdate::Event {
                event: Event::Queued(_),
                ..
            }) => {}
            Err(ApiError::StoreUnavailable) => return None,
            other => panic!("{other:?}"),
        }
    }
}

/// One client. It requests locks and then unlocks, drops the stream, or cancels the request. It also triggers faults of the
/// store.
///
/// It retries without a pause, so that its calls race with the recovery of the shards.
async fn client(server: Arc<TestService>, observations: Arc<[KeyObservations; 3]>, number: u64) {
    let random = IdSource::seeded(number);
    let owner = format!("client {number}");
    for _ in 0..ROUNDS {
        let index = usize::try_from(random.draw() % 3).expect("small");
        let (Some(key), Some(key_observations)) = (KEYS.get(index), observations.get(index)) else {
            continue;
        };
        match random.draw() % 30 {
            0..=3 => drop(poll_once(
                pin!(server.service.lock(request(key, &owner, 0), closed_by_client())).as_mut(),
            )),
            4 => server.faults.fail_commits(1, Fault::UnknownApplied),
            5 => server.faults.fail_commits(1, Fault::UnknownNotApplied),
            _ => {}
        }
        let Ok(mut stream) = server.service.lock(request(key, &owner, 0), closed_by_client()).await else {
            // Wait until all shards are available, so that the remaining rounds are not wasted.
            while server.service.ready().is_err() {
                tokio::task::yield_now().await;
            }
            continue;
        };
        if random.draw().is_multiple_of(8) {
            continue;
        }
        let Some(token) = wait_for_token(&mut stream).await else {
            continue;
        };
        assert_eq!(
            key_observations.holders.fetch_add(1, Ordering::SeqCst),
            0,
            "another client already holds {key}"
        );
        assert!(
            key_observations.highest_token.fetch_max(token.0, Ordering::SeqCst) < token.0,
            "token {token} of {key} is not greater than all earlier ones"
        );
        tokio::task::yield_now().await;
        key_observations.holders.fetch_sub(1, Ordering::SeqCst);
        if random.draw().is_multiple_of(2) {
            while server.unlock(key, &owner, token).await == Err(ApiError::StoreUnavailable) {
                tokio::task::yield_now().await;
            }
        }
    }
}

/// There is one holder at a time and tokens increase, although commits fail, are late, or have unknown results. In the end, no
/// locks are left.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_holder_at_a_time_whatever_the_store_does() {
    let config = ServerConfig {
        shard_retry_min: Duration::from_millis(1),
        shard_retry_max: Duration::from_millis(2),
        ..ServerConfig::default()
    };
    let server = Arc::new(start_service_with(config, Arc::new(NoObserver)).await);
    server.faults.defer_results();
    let observations: Arc<[KeyObservations; 3]> = Arc::default();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| tokio::spawn(client(Arc::clone(&server), Arc::clone(&observations), number)))
        .collect();
    for client in clients {
        with_timeout(client).await.expect("no client panicked");
    }
    for (key, key_observations) in KEYS.iter().zip(observations.iter()) {
        let read = async || server.service.read_key(key, 10, None).await.ok();
        let view = wait_until_async("the shard answers", read).await;
        assert!(view.holders.is_empty() && view.waiters_total == 0, "{view:?}");
        assert!(key_observations.highest_token.load(Ordering::SeqCst) > 0);
    }
    assert_eq!(server.service.live_streams(), 0);
}
