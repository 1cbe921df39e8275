//! Measures how the number of shards affects the throughput, and the memory of an idle server.

use std::path::Path;
use std::time::Duration;

use crate::report::Results;
use crate::ticketlock;

/// Adds the lock+unlock pairs per second for each number of shards and workers, and the memory of an idle server.
pub async fn measure(program: &Path, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    for shards in ["1", "8", "32", "128", "256"] {
        let (server, endpoint) = ticketlock::start(program, "memory:", &["--shards", shards]).await?;
        results.add(&format!("shards {shards:>3}: idle KiB"), server.resident_kib("VmRSS")?);
        for workers in ["8", "100", "512", "2000"] {
            let seconds = format!("{}s", duration.as_secs());
            let report = ticketlock::run_bench(program, &endpoint, &seconds, &["pairs", "--workers", workers]).await?;
            let name = format!("shards {shards:>3}: pairs/s, {workers:>4} workers");
            results.add(&name, ticketlock::operations_per_second(&report, 0)?);
        }
        server.stop().await?;
    }
    Ok(())
}
