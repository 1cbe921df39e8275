//! Measures Ticketlock with the memory store. Most clients run in `ticketlock bench`, the load generator that users have.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use tokio::process::Command;

use crate::cycles::Load;
use crate::process::Server;
use crate::report::Results;
use crate::sessions::{self, Call, SessionRuntime};
use crate::stubs::{self, Renewal};

pub async fn measure(program: &Path, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let (server, endpoint) = start(program, "memory:", &[]).await?;
    let seconds = format!("{}s", duration.as_secs());
    let bench = |arguments: &'static [&'static str]| run_bench(program, &endpoint, &seconds, arguments);

    let (pairs, cpu) = measure_pairs(program, &server, &endpoint, &seconds).await?;
    results.add("ticketlock pairs/s, 64 workers", pairs);
    results.add("ticketlock cpu us/pair", cpu);
    let pairs = bench(&["pairs", "--workers", "512"]).await?;
    results.add("ticketlock pairs/s, 512 workers", operations_per_second(&pairs, 0)?);
    measure_in_process("ticketlock", &endpoint, duration, results).await?;
    let hot = bench(&["hot", "--workers", "32"]).await?;
    results.add("ticketlock hot key/s", operations_per_second(&hot, 0)?);
    results.add("ticketlock hot most served", get_number(&hot, "/most_served")?);
    results.add("ticketlock hot least served", get_number(&hot, "/least_served")?);
    let handoff = bench(&["handoff"]).await?;
    results.add(
        "ticketlock hand-off us",
        get_number(&handoff, "/phases/0/p50_ns")? / 1e3,
    );
    for workers in [&["waiters", "--workers", "1000"], &["waiters", "--workers", "10000"]] {
        let drained = bench(workers).await?;
        let count = workers.last().context("a number")?;
        results.add(
            &format!("ticketlock queued/s of {count}"),
            operations_per_second(&drained, 0)?,
        );
        results.add(
            &format!("ticketlock drained/s of {count}"),
            operations_per_second(&drained, 1)?,
        );
    }
    server.stop().await?;
    let (server, endpoint) = start(program, "memory:", &["--no-metrics"]).await?;
    let (_, cpu) = measure_pairs(program, &server, &endpoint, &seconds).await?;
    results.add("ticketlock cpu us/pair, no metrics", cpu);
    server.stop().await?;
    measure_memory(program, results).await
}

/// Measures sessions and generated stubs on this program's runtime, like the echo benchmark with which they are compared.
pub async fn measure_in_process(
    label: &str,
    endpoint: &str,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    for workers in [64, 512] {
        let cycles = sessions::run_cycles(
            endpoint,
            Call::Guard,
            SessionRuntime::Shared,
            Load::new(workers, duration),
        )
        .await?;
        results.add(
            &format!("{label} pairs/s, {workers} workers, shared runtime"),
            cycles.per_second(),
        );
    }
    let cycles = stubs::run_cycles(endpoint, Renewal::AfterLateGrant, Load::new(64, duration)).await?;
    results.add(&format!("{label} pairs/s, stubs"), cycles.per_second());
    Ok(())
}

/// Measures the lock+unlock pairs per second of 64 workers, and the CPU time of the server per pair in microseconds.
pub async fn measure_pairs(
    program: &Path,
    server: &Server,
    endpoint: &str,
    seconds: &str,
) -> anyhow::Result<(f64, f64)> {
    let before = server.cpu_time()?;
    let report = run_bench(program, endpoint, seconds, &["pairs"]).await?;
    let used = server.cpu_time()?.saturating_sub(before);
    Ok((
        operations_per_second(&report, 0)?,
        used.as_secs_f64() * 1e6 / total_pairs(&report)?,
    ))
}

/// The number of lock+unlock pairs in a run, including the warm-up, which adds a tenth to the reported number.
pub fn total_pairs(report: &Value) -> anyhow::Result<f64> {
    Ok(get_number(report, "/phases/0/count")? * 1.1)
}

/// Measures the additional memory of the server per waiter, while 10,000 clients wait and at its peak.
async fn measure_memory(program: &Path, results: &mut Results) -> anyhow::Result<()> {
    for (name, connections) in [("sessions", &["4"] as &[&str]), ("plain streams", &["50", "--plain"])] {
        let (server, endpoint) = start(program, "memory:", &[]).await?;
        let ticketlock = |arguments: &[&str]| {
            let mut command = Command::new(program);
            command.args(arguments).env("TICKETLOCK_ENDPOINT", &endpoint);
            command
        };
        // Holds the key that `bench hot` locks, so that all its workers wait.
        let held = ticketlock(&["lock", "bench/hot", "--detach", "--ttl", "5m"])
            .output()
            .await?;
        anyhow::ensure!(held.status.success(), "the key bench/hot could not be locked");
        let before = server.resident_kib("VmRSS")?;
        let mut waiting = ticketlock(&[
            "bench",
            "hot",
            "--workers",
            "10000",
            "--duration",
            "5m",
            "--connections",
        ]);
        let waiting = Server::start(waiting.args(connections).stdout(std::process::Stdio::null()))?;
        loop {
            let listed = ticketlock(&["ls", "-o", "json"]).output().await?;
            let key: Value = serde_json::from_slice(&listed.stdout)?;
            if get_number(&key, "/waiters_total")? >= 10_000.0 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        for (suffix, field) in [("", "VmRSS"), (", at most", "VmHWM")] {
            let additional = server.resident_kib(field)? - before;
            results.add(&format!("ticketlock KiB/waiter, {name}{suffix}"), additional / 10_000.0);
        }
        waiting.stop().await?;
        server.stop().await?;
    }
    Ok(())
}

/// Starts a server on free ports, and returns it with its endpoint.
pub async fn start(program: &Path, store: &str, arguments: &[&str]) -> anyhow::Result<(Server, String)> {
    let mut command = Command::new(program);
    command.args([
        "serve",
        "--store",
        store,
        "--listen",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--log",
        "warn",
    ]);
    let (server, line) = Server::start_and_read(command.args(arguments)).await?;
    let address = line.split_whitespace().find_map(|word| word.strip_prefix("grpc="));
    let endpoint = format!(
        "http://{}",
        address.context("the first line of the server contains no grpc=ADDRESS")?
    );
    Ok((server, endpoint))
}

/// Runs `ticketlock bench`, and returns its JSON report.
pub async fn run_bench(program: &Path, endpoint: &str, seconds: &str, arguments: &[&str]) -> anyhow::Result<Value> {
    let output = Command::new(program)
        .args(["bench", "-o", "json", "--duration", seconds, "--endpoint", endpoint])
        .args(arguments)
        .kill_on_drop(true)
        .output()
        .await?;
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    anyhow::ensure!(output.status.success(), "ticketlock bench {arguments:?}: {errors}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The operations per second in a phase of a report.
pub fn operations_per_second(report: &Value, phase: usize) -> anyhow::Result<f64> {
    get_number(report, &format!("/phases/{phase}/per_second"))
}

/// Reads a number from a report. `path` is a JSON pointer.
pub fn get_number(report: &Value, path: &str) -> anyhow::Result<f64> {
    let value = report.pointer(path).and_then(Value::as_f64);
    value.with_context(|| format!("the report has no number at {path}: {report}"))
}
