//! Measures one server in memory, one that syncs each change, and one that syncs in the background.

use std::path::Path;
use std::time::Duration;

use crate::file_store::store_argument;
use crate::report::Results;
use crate::ticketlock::{operations_per_second, run_bench, start};

/// The name of each load, and its arguments for `ticketlock bench`.
const LOADS: [(&str, &[&str]); 3] = [
    ("1 worker", &["pairs", "--workers", "1"]),
    ("64 workers", &["pairs", "--workers", "64"]),
    ("hot key", &["hot", "--workers", "32"]),
];

pub async fn measure(program: &Path, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let seconds = format!("{}s", duration.as_secs());
    let (synced, background) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let servers: [(&str, String, &[&str]); 3] = [
        ("in memory", "memory:".to_owned(), &[]),
        ("synced", store_argument(synced.path())?, &[]),
        (
            "background",
            store_argument(background.path())?,
            &["--sync", "background"],
        ),
    ];
    for (name, store, options) in servers {
        let (server, endpoint) = start(program, &store, options).await?;
        for (load, arguments) in LOADS {
            let report = run_bench(program, &endpoint, &seconds, arguments).await?;
            results.add(&format!("{name} pairs/s, {load}"), operations_per_second(&report, 0)?);
        }
        // A killed server would leave its file in /dev/shm.
        server.terminate().await?;
    }
    Ok(())
}
