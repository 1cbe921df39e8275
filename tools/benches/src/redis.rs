//! Measures Redis as a lock service: `SET NX PX` with a token, and a script that only deletes the key if the token matches.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use redis::{Client, Script};
use tokio::task::JoinSet;

use crate::process::{Server, free_port, server_command, wait_until_listening};
use crate::report::Results;

const CONNECTIONS: usize = 4;
/// Deletes the key only if it still contains the token of this holder.
const UNLOCK: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

/// Measures Redis without persistence, and then with a sync of each change before it is answered.
pub async fn measure(servers: Option<&Path>, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    for (name, is_synced) in [("redis pairs/s", false), ("redis pairs/s, every change synced", true)] {
        let folder = tempfile::tempdir()?;
        let port = free_port()?;
        let mut command = server_command(servers, "redis-server");
        command.args([
            "--port",
            &port.to_string(),
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--loglevel",
            "warning",
        ]);
        command
            .arg("--dir")
            .arg(folder.path())
            .stdout(std::process::Stdio::null());
        if is_synced {
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        }
        let server = Server::start(&mut command)?;
        wait_until_listening(port).await?;
        results.add(name, measure_pairs(port, 64, duration).await?);
        results.add(&format!("{name}, 512"), measure_pairs(port, 512, duration).await?);
        server.stop().await?;
    }
    Ok(())
}

/// Returns the lock+unlock pairs per second.
async fn measure_pairs(port: u16, workers: usize, duration: Duration) -> anyhow::Result<f64> {
    let client = Client::open(format!("redis://127.0.0.1:{port}/"))?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(client.get_multiplexed_async_connection().await?);
    }
    let count = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (worker, connection) in (0..workers).zip(connections.iter().cycle()) {
        let (connection, count) = (connection.clone(), Arc::clone(&count));
        tasks.spawn(async move { run_worker(connection, worker, started, duration, &count).await });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(count.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64())
}

async fn run_worker(
    mut connection: MultiplexedConnection,
    worker: usize,
    started: Instant,
    duration: Duration,
    count: &AtomicU64,
) -> anyhow::Result<()> {
    let script = Script::new(UNLOCK);
    let key = format!("bench/own/{worker}");
    for round in 0_u64.. {
        if started.elapsed() >= duration {
            break;
        }
        let token = format!("{worker}-{round}");
        let mut set = redis::cmd("SET");
        set.arg(&key).arg(&token).arg("NX").arg("PX").arg(30_000);
        let set: Option<String> = set.query_async(&mut connection).await?;
        anyhow::ensure!(
            set.is_some(),
            "{key} is already locked, although no other worker uses it"
        );
        let deleted: i64 = script.key(&key).arg(&token).invoke_async(&mut connection).await?;
        anyhow::ensure!(deleted == 1, "{key} was no longer locked with this token");
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
