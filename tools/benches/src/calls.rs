//! Measures the calls of the Rust client as a service makes them: 64 tasks share one client with its defaults, and each has its own key.
//! The server and Redis first run in memory, and then sync each change. Redis's tasks share one connection.

use std::path::Path;
use std::time::Duration;

use crate::cycles::Load;
use crate::file_store::store_argument;
use crate::process::cpu_time_of;
use crate::redis::{Folders, Rival};
use crate::report::Results;
use crate::sessions::{Call, SessionRuntime, run_cycles};
use crate::ticketlock::start;

const TASKS: usize = 64;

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
    let load = Load {
        connections: 1,
        ..Load::new(TASKS, duration)
    };
    for (name, call) in [("guard", Call::Guard), ("run", Call::Run), ("handler", Call::Handler)] {
        let cpu_before = cpu_time_of(std::process::id())?;
        let rate = run_cycles(&endpoint, call, SessionRuntime::OwnThread, load)
            .await?
            .per_second();
        let cpu = cpu_time_of(std::process::id())?.saturating_sub(cpu_before);
        let pairs_with_warm_up = rate * duration.as_secs_f64() * 1.1;
        results.add(&format!("{label}: {name} pairs/s"), rate);
        results.add(
            &format!("{label}: {name} client cpu us/pair"),
            cpu.as_secs_f64() * 1e6 / pairs_with_warm_up,
        );
    }
    server.stop().await
}
