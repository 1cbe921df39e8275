//! Measures Ticketlock with the PostgreSQL store, and what clients reach with the same database directly: advisory locks, and
//! rows that are inserted in transactions of their own.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use tokio::process::Command;

use crate::process::{Server, free_port, server_command, wait_until_listening};
use crate::report::Results;
use crate::ticketlock::{operations_per_second, run_bench, start};

pub async fn measure(
    program: &Path,
    servers: Option<&Path>,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let (data, port) = (folder.path().join("data"), free_port()?);
    let mut create = command(servers, "initdb");
    create.args([
        "--username=postgres",
        "--auth=trust",
        "--no-sync",
        "--locale=C",
        "--encoding=UTF8",
    ]);
    run(create.arg(&data)).await?;
    let mut postgres = command(servers, "postgres");
    postgres.arg("-D").arg(&data).arg("-k").arg(folder.path());
    postgres.args(["-h", "127.0.0.1", "-p", &port.to_string()]);
    let database = Server::start(postgres.stdout(Stdio::null()))?;
    wait_until_listening(port).await?;

    let seconds = duration.as_secs().to_string();
    let arguments = [
        "-h",
        "127.0.0.1",
        "-p",
        &port.to_string(),
        "-U",
        "postgres",
        "-d",
        "postgres",
    ]
    .map(str::to_owned);
    let create = "create table bare (number bigserial primary key, data text)";
    run(command(servers, "psql").args(&arguments).args(["-c", create])).await?;
    measure_pgbench(servers, folder.path(), &arguments, &seconds, results).await?;

    let store = format!("postgres://postgres@127.0.0.1:{port}/postgres");
    let (server, endpoint) = start(program, &store, &[]).await?;
    for workers in ["64", "512"] {
        let report = run_bench(
            program,
            &endpoint,
            &format!("{seconds}s"),
            &["pairs", "--workers", workers],
        )
        .await?;
        results.add(
            &format!("postgres pairs/s, {workers} workers"),
            operations_per_second(&report, 0)?,
        );
    }
    server.stop().await?;
    database.stop().await
}

/// Measures what clients reach with the database directly: rows that each of them inserts, and advisory locks.
async fn measure_pgbench(
    servers: Option<&Path>,
    folder: &Path,
    arguments: &[String],
    seconds: &str,
    results: &mut Results,
) -> anyhow::Result<()> {
    let script = folder.join("script.sql");
    for (name, sql) in [
        (
            "postgres inserts/s",
            "insert into bare (data) values ('a lock of a client');\n",
        ),
        (
            "postgres advisory locks, pairs/s",
            "select pg_advisory_lock(:client_id);\nselect pg_advisory_unlock(:client_id);\n",
        ),
    ] {
        std::fs::write(&script, sql)?;
        let mut clients = command(servers, "pgbench");
        clients
            .args(arguments)
            .args(["-n", "-M", "prepared", "-c", "64", "-j", "2", "-T", seconds, "-f"]);
        let output = run(clients.arg(&script)).await?;
        let rate = output
            .lines()
            .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next());
        results.add(name, rate.context("pgbench printed no rate")?.parse()?);
    }
    Ok(())
}

/// Returns a command for a program of PostgreSQL. The server refuses to run as root, so it gets another user id.
fn command(servers: Option<&Path>, name: &str) -> Command {
    let path = format!("../lib/postgresql/15/bin/{name}");
    let program = server_command(servers, &path);
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-user=1000", "--map-group=1000"]);
    command.arg(program.as_std().get_program());
    for (name, value) in program.as_std().get_envs() {
        command.env(name, value.unwrap_or_default());
    }
    command
}

async fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{:?}: {stderr}", command.as_std());
    Ok(String::from_utf8(output.stdout)?)
}
