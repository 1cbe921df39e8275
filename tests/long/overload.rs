//! Goal: a server whose store gets ten times the load that it can take refuses new locks, and no holder loses its lock. Another
//! partition in the same database goes on.
//!
//! A trigger slows PostgreSQL down. Half of the holders share their sessions with the load. With `TICKETLOCK_OVERLOAD=SECONDS`, this is
//! a benchmark: it also runs with twice the load, and checks the throughput and the memory of the server.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::print_stderr,
    reason = "tests"
)]

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use ticketlock_client::{Client, Outcome};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, interval};

const TTL: Duration = Duration::from_secs(10);
/// The time after which a load without the expected events fails the test.
const PATIENCE: Duration = Duration::from_secs(120);
const HOLDERS: usize = 1_000;
/// The number of clients with holders. Half of them also send the load.
const CLIENTS: usize = 8;
const SLOW_DOWN: &str = "create function slow() returns trigger language plpgsql as \
    'begin perform pg_sleep(length(new.data) / 100000.0); return new; end'; \
    create trigger slow before insert on journal for each row execute function slow()";

/// Locks and unlocks a key. Returns false if the server is overloaded.
async fn lock_and_unlock(client: Client, key: String) -> bool {
    match client.lock(key).no_wait().await {
        Ok(guard) => guard.unlock(Outcome::default()).await.map(|_| true).expect("unlocked"),
        Err(error) if error.reason() == "SHARD_BUSY" && error.retry_after().is_some() => false,
        Err(error) => panic!("{error}"),
    }
}

/// Returns the pairs per second of workers that wait for each reply, and so keep the store busy without overloading it.
async fn normal_throughput(clients: &[Client], duration: Duration) -> f64 {
    let started = Instant::now();
    let workers = clients.iter().cycle().zip(0..200).map(|(client, number)| async move {
        let mut pairs = 0;
        while started.elapsed() < duration {
            pairs += u32::from(lock_and_unlock(client.clone(), format!("load/{number:07}")).await);
        }
        pairs
    });
    f64::from(join_all(workers).await.into_iter().sum::<u32>()) / started.elapsed().as_secs_f64()
}

/// Starts this many pairs per second, without waiting for replies. The operator begins to act at the first refusal, and the load lasts
/// until the operator is done, but at least for `duration`. Returns the pairs per second that succeed, and the number of refusals.
async fn overload(clients: &[Client], operator: &Client, rate: f64, duration: Duration) -> (f64, u32) {
    let (started, mut ticks) = (Instant::now(), interval(Duration::from_secs_f64(1.0 / rate)));
    let (mut requests, mut results) = (JoinSet::new(), Vec::new());
    let mut actions: Option<JoinHandle<()>> = None;
    for (client, number) in clients.iter().cycle().zip(0_u32..) {
        let now = ticks.tick().await;
        if now > started + duration && actions.as_ref().is_some_and(JoinHandle::is_finished) {
            break;
        }
        assert!(now < started + duration + PATIENCE, "no refusal, or the operator hangs");
        requests.spawn(lock_and_unlock(client.clone(), format!("load/{number:07}")));
        while let Some(result) = requests.try_join_next() {
            let is_granted = result.expect("no other error");
            if !is_granted {
                actions.get_or_insert_with(|| tokio::spawn(act_and_look(operator.clone())));
            }
            results.push(is_granted);
        }
    }
    actions.expect("a refusal").await.expect("the operator is served");
    results.extend(requests.join_all().await);
    let count = |wanted| results.iter().map(|it| u32::from(*it == wanted)).sum::<u32>();
    (f64::from(count(true)) / started.elapsed().as_secs_f64(), count(false))
}

/// Uses another partition in the same database until the sender of `is_over` is dropped.
async fn slowest_pair(client: Client, is_over: watch::Receiver<()>) -> Duration {
    let (mut ticks, mut slowest) = (interval(Duration::from_millis(100)), Duration::ZERO);
    while is_over.has_changed().is_ok() {
        let started = ticks.tick().await;
        assert!(lock_and_unlock(client.clone(), "other/k".to_owned()).await);
        slowest = slowest.max(started.elapsed());
    }
    slowest
}

/// Does what an operator would do in an overload. The list must not wait for the store once for each shard.
async fn act_and_look(client: Client) {
    for number in 0..3 {
        let hold = client.hold(&format!("frozen/{number}"), TTL, "incident", "ops").await;
        hold.expect("an operator is not refused");
    }
    assert_eq!(client.list("held/99").await.expect("listed in time").len(), 11);
}

fn peak_mebibytes(server: &ServerProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.child.id())).expect("the server runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let peak = peak.and_then(|it| it.trim_end_matches("kB").trim().parse::<u64>().ok());
    peak.expect("a number") / 1024
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_keep_their_locks() {
    let benchmark = std::env::var("TICKETLOCK_OVERLOAD").ok();
    let benchmark = benchmark.map(|seconds| Duration::from_secs(seconds.parse().expect("a number")));
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let start = |name| ServerProcess::start_with(&format!("{store}?partition={name}"), "127.0.0.1:0");
    let (server, other) = (start("default"), start("other"));
    assert!(
        server
            .run(&["move", "other/", "other", "--store", &store])
            .status
            .success()
    );
    let neighbour = Client::builder()
        .endpoints([&other.endpoint])
        .connect()
        .await
        .expect("connected");
    let connect = |number| {
        Client::builder()
            .endpoints([&server.endpoint])
            .plain_streams(number == CLIENTS - 1)
    };
    let clients = try_join_all((0..CLIENTS).map(|number| connect(number).connect()));
    let clients = clients.await.expect("connected");
    let mut guards = Vec::new();
    for (client, number) in clients.iter().cycle().zip(0..HOLDERS) {
        guards.push(client.lock(format!("held/{number}")).ttl(TTL).await.expect("free"));
    }
    database.psql(SLOW_DOWN);
    let (loading, _) = clients.split_at(CLIENTS / 2);
    let normal = normal_throughput(loading, benchmark.unwrap_or(TTL / 3)).await;
    let memory = peak_mebibytes(&server);
    eprintln!("normal: {normal:.0} pairs/s, {memory} MiB");
    let (running, is_over) = watch::channel(());
    let neighbour = tokio::spawn(slowest_pair(neighbour, is_over));
    for factor in benchmark.map(|_| 2.0).into_iter().chain([10.0]) {
        let duration = benchmark.unwrap_or(TTL * 3 / 2);
        let (throughput, refused) = overload(loading, &clients[CLIENTS - 2], normal * factor, duration).await;
        let (lost, peak) = (
            guards.iter().filter(|it| !it.is_held()).count(),
            peak_mebibytes(&server),
        );
        let percent = throughput / normal * 100.0;
        eprintln!(
            "{factor} times: {throughput:.0} pairs/s ({percent:.0} %), {refused} refused, {lost} lost, {peak} MiB"
        );
        assert!(lost == 0 && refused > 0);
        assert!(benchmark.is_none() || (percent >= 80.0 && peak < memory + 64));
    }
    drop(running);
    eprintln!(
        "slowest pair of the other partition: {:?}",
        neighbour.await.expect("never refused")
    );
}
