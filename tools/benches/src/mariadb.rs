//! Measures `GET_LOCK` of MariaDB. Each worker has its own connection, because such a lock belongs to its connection.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, OptsBuilder};
use tokio::task::JoinSet;

use crate::process::{Server, server_command};
use crate::report::Results;

const WORKERS: usize = 64;

pub async fn measure(servers: Option<&Path>, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("socket");
    let data = folder.path().join("data");
    let mut bootstrap = server_command(servers, "mariadb-install-db");
    bootstrap
        .arg("--no-defaults")
        .arg("--auth-root-authentication-method=normal")
        .arg("--skip-test-db");
    bootstrap.arg(format!("--datadir={}", data.display()));
    if let Some(servers) = servers {
        bootstrap.arg(format!("--basedir={}", servers.join("usr").display()));
    }
    let installed = bootstrap.output().await?;
    anyhow::ensure!(
        installed.status.success(),
        "mariadb-install-db failed: {}",
        String::from_utf8_lossy(&installed.stderr)
    );
    let mut command = server_command(servers, "mariadbd");
    command.args([
        "--no-defaults",
        "--skip-networking",
        "--user=root",
        "--max-connections=200",
    ]);
    if let Some(servers) = servers {
        command.arg(format!("--basedir={}", servers.join("usr").display()));
    }
    command
        .arg(format!("--datadir={}", data.display()))
        .arg(format!("--socket={}", socket.display()));
    let server = Server::start(command.stdout(std::process::Stdio::null()))?;
    let opts = OptsBuilder::default()
        .socket(Some(socket.display().to_string()))
        .user(Some("root"));
    results.add("mariadb pairs/s", measure_pairs(&opts, duration).await?);
    server.stop().await
}

/// Retries for 30 s, because the server needs time to create its files when it starts for the first time.
async fn connect(opts: &OptsBuilder) -> anyhow::Result<Conn> {
    for _ in 0..600 {
        if let Ok(connection) = Conn::new(opts.clone()).await {
            return Ok(connection);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(Conn::new(opts.clone()).await?)
}

/// Returns the lock+unlock pairs per second.
async fn measure_pairs(opts: &OptsBuilder, duration: Duration) -> anyhow::Result<f64> {
    let mut connections = Vec::new();
    for _ in 0..WORKERS {
        connections.push(connect(opts).await?);
    }
    let count = Arc::new(AtomicU64::new(0));
    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for (worker, mut connection) in connections.into_iter().enumerate() {
        let count = Arc::clone(&count);
        tasks.spawn(async move {
            let lock = format!("SELECT GET_LOCK('bench/own/{worker}', 10)");
            let unlock = format!("SELECT RELEASE_LOCK('bench/own/{worker}')");
            while started.elapsed() < duration {
                let locked: Option<Option<i64>> = connection.query_first(lock.as_str()).await?;
                let unlocked: Option<Option<i64>> = connection.query_first(unlock.as_str()).await?;
                anyhow::ensure!(
                    locked == Some(Some(1)) && unlocked == Some(Some(1)),
                    "GET_LOCK or RELEASE_LOCK failed"
                );
                count.fetch_add(1, Ordering::Relaxed);
            }
            connection.disconnect().await?;
            Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(count.load(Ordering::Relaxed) as f64 / started.elapsed().as_secs_f64())
}
