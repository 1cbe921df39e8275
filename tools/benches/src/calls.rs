//! Measures the calls of the Rust client as a service makes them: 64 tasks share one client with its defaults, and each has its own key.
//! The server and Redis first run in memory, and then sync each change. Redis's tasks share one connection.

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use ticketlock_client::{Client, Outcome};
use tokio::task::JoinSet;

use crate::file_store::store_argument;
use crate::process::cpu_time_of;
use crate::redis::{Folders, Rival};
use crate::report::Results;
use crate::ticketlock::start;

const TASKS: usize = 64;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Call {
    Guard,
    Run,
    /// `run` with the options of the README's handler.
    Handler,
}

pub async fn measure(
    program: &Path,
    folders: Folders<'_>,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let file_store = store_argument(folder.path())?;
    for (label, store, syncs) in [
        ("calls", "memory:", None),
        ("calls on disk", file_store.as_str(), Some("always")),
    ] {
        measure_store(program, store, label, duration, results).await?;

        let redis = Rival::start("redis", folders, syncs, results).await?;
        let pairs = redis.measure_pairs(TASKS, 1, duration).await?;
        results.add(&format!("{label}: redis pairs/s"), pairs);
        redis.stop().await?;
    }
    Ok(())
}

async fn measure_store(
    program: &Path,
    store: &str,
    label: &str,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    let (server, endpoint) = start(program, store, &[]).await?;
    let client = Client::connect(endpoint).await?;
    // The first calls also pay for the growth of buffers and tables.
    count_pairs(&client, Call::Guard, duration / 10).await?;
    for (name, call) in [("guard", Call::Guard), ("run", Call::Run), ("handler", Call::Handler)] {
        let cpu_before = cpu_time_of(std::process::id())?;
        let began = Instant::now();
        let pairs = count_pairs(&client, call, duration).await?;
        results.add(
            &format!("{label}: {name} pairs/s"),
            pairs / began.elapsed().as_secs_f64(),
        );
        let cpu = cpu_time_of(std::process::id())?.saturating_sub(cpu_before);
        results.add(
            &format!("{label}: {name} client cpu us/pair"),
            cpu.as_secs_f64() * 1e6 / pairs,
        );
    }
    server.stop().await
}

async fn count_pairs(client: &Client, call: Call, duration: Duration) -> anyhow::Result<f64> {
    let end = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            let key = format!("bench/own/{task}");
            let mut pairs = 0_u32;
            while Instant::now() < end {
                lock_and_unlock(&client, &key, call).await?;
                pairs += 1;
            }
            anyhow::Ok(f64::from(pairs))
        });
    }
    tasks.join_all().await.into_iter().sum()
}

async fn lock_and_unlock(client: &Client, key: &str, call: Call) -> anyhow::Result<()> {
    let request = client.lock(key);
    let request = match call {
        Call::Guard => {
            request.await?.unlock(Outcome::success()).await?;
            return Ok(());
        }
        Call::Run => request,
        Call::Handler => request.timeout(5 * SECOND).ttl(10 * SECOND).max_hold(30 * SECOND),
    };
    Ok(request.run(async |_, _| Ok::<_, Infallible>(())).await?)
}
