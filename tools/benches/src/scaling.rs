//! Measures how the costs of the server grow with the number of clients, locks and keys, and with the number of cores.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_client::platform::{Dial, Io};
use ticketlock_client::{Client, Guard};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;

use crate::process::Server;
use crate::report::Results;
use crate::ticketlock::{measure_pairs, operations_per_second, run_bench, start, total_pairs};

/// The time for which the server is observed while its clients only keep their locks.
const IDLE: Duration = Duration::from_secs(10);
/// The number of locks that a client can have.
const LOCKS_PER_CLIENT: usize = 10_000;
/// The clients of one address can have 100,000 locks, and half of all connections.
const LOCKS_PER_ADDRESS: usize = 100_000;
const CLIENTS_PER_ADDRESS: usize = 5_000;

/// Connects up to 10,000 clients, each with its own connection and session. Then each of them acquires up to ten locks.
pub async fn measure_clients(program: &Path, results: &mut Results) -> anyhow::Result<()> {
    let (server, endpoint) = start(program, "memory:", &[]).await?;
    let before = server.resident_kib("VmRSS")?;
    let mut clients = Vec::new();
    for count in [1_000, 3_000, 10_000] {
        while clients.len() < count {
            clients.push(connect(&endpoint, clients.len() / CLIENTS_PER_ADDRESS).await?);
        }
        let name = format!("{count:>5} clients");
        add_costs(&server, before, count, &name, results).await?;
    }
    let (before, mut guards) = (server.resident_kib("VmRSS")?, Vec::new());
    for locks in [1, 3, 10] {
        for number in guards.len() / clients.len()..locks {
            lock_all(clients.iter().map(|client| (client, number)), &mut guards).await?;
        }
        let name = format!("{} clients with {locks:>2} locks", clients.len());
        add_costs(&server, before, clients.len(), &name, results).await?;
    }
    server.stop().await
}

/// A hundred clients acquire up to 1,000,000 locks, and renew them. Other clients lock and unlock at the same time, and
/// finally look at the web page.
pub async fn measure_keys(program: &Path, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let (server, endpoint) = start(program, "memory:", &[]).await?;
    // Each lock is renewed once in this time.
    let seconds = format!("{}s", duration.max(IDLE).as_secs());
    let (before, mut clients, mut guards) = (server.resident_kib("VmRSS")?, Vec::new(), Vec::new());
    for count in [10_000, 100_000, 1_000_000] {
        while guards.len() < count {
            let client = connect(&endpoint, guards.len() / LOCKS_PER_ADDRESS).await?;
            lock_all((0..LOCKS_PER_CLIENT).map(|number| (&client, number)), &mut guards).await?;
            clients.push(client);
        }
        let name = format!("{count:>7} held keys");
        let renewing = add_costs(&server, before, count, &name, results).await?;
        let (rate, cpu) = measure_pairs(program, &server, &endpoint, &seconds).await?;
        results.add(&format!("{name}: cpu us/pair of others"), cpu);
        results.add(&format!("{name}: of that, for renewals"), renewing * 1e6 / rate);
    }
    crate::page::measure(program, &endpoint, &seconds, results).await?;
    server.stop().await
}

/// Measures the server on one core, with its clients on the other one, and then both together on two cores.
pub async fn measure_cores(program: &Path, duration: Duration, results: &mut Results) -> anyhow::Result<()> {
    let (folder, seconds) = (tempfile::tempdir()?, format!("{}s", duration.as_secs()));
    let (first, second) = (on_core(folder.path(), program, 0)?, on_core(folder.path(), program, 1)?);
    for (cores, server_program, client_program) in [
        ("one core", first.as_path(), second.as_path()),
        ("two cores", program, program),
    ] {
        let (server, endpoint) = start(server_program, "memory:", &[]).await?;
        let before = server.cpu_time()?;
        let report = run_bench(client_program, &endpoint, &seconds, &["pairs", "--workers", "512"]).await?;
        let used = server.cpu_time()? - before;
        results.add(&format!("{cores}: pairs/s"), operations_per_second(&report, 0)?);
        results.add(
            &format!("{cores}: cpu us/pair"),
            used.as_secs_f64() * 1e6 / total_pairs(&report)?,
        );
        server.stop().await?;
    }
    Ok(())
}

/// Adds the memory of the server per unit, and its CPU time per unit and second while its clients are idle. Returns the share
/// of a core that the server has used.
async fn add_costs(
    server: &Server,
    before: f64,
    count: usize,
    name: &str,
    results: &mut Results,
) -> anyhow::Result<f64> {
    results.add(
        &format!("{name}: KiB each"),
        (server.resident_kib("VmRSS")? - before) / count as f64,
    );
    let used = server.cpu_time()?;
    tokio::time::sleep(IDLE).await;
    let used = server.cpu_time()? - used;
    let per_second = used.as_secs_f64() / IDLE.as_secs_f64();
    results.add(&format!("{name}: cpu us/s each"), per_second * 1e6 / count as f64);
    Ok(per_second)
}

/// Locks a key of its own for each client and number.
async fn lock_all(locks: impl Iterator<Item = (&Client, usize)>, guards: &mut Vec<Guard>) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    for (index, (client, number)) in locks.enumerate() {
        let (client, key) = (client.clone(), format!("held/{}/{index}/{number}", guards.len()));
        tasks.spawn(async move { client.lock(key).await });
    }
    while let Some(guard) = tasks.join_next().await {
        guards.push(guard??);
    }
    Ok(())
}

/// Connects from one of the addresses of this machine, because there are limits for the clients of each address.
async fn connect(endpoint: &str, address: usize) -> anyhow::Result<Client> {
    // 127.0.0.1 is the address of the other clients.
    let address = Ipv4Addr::new(127, 0, 0, u8::try_from(address + 2)?);
    let dial: Dial = Arc::new(move |host, port| {
        Box::pin(async move {
            let socket = TcpSocket::new_v4()?;
            socket.bind((address, 0).into())?;
            let server = host.parse::<Ipv4Addr>().map_err(std::io::Error::other)?;
            let stream = socket.connect((server, port).into()).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    });
    Ok(Client::builder().endpoint(endpoint).dial(dial).connect().await?)
}

/// Writes a script that runs the program on a single core.
fn on_core(folder: &Path, program: &Path, core: u32) -> anyhow::Result<PathBuf> {
    let path = folder.join(format!("core-{core}"));
    let program = program.canonicalize()?;
    std::fs::write(
        &path,
        format!("#!/bin/sh\nexec taskset -c {core} '{}' \"$@\"\n", program.display()),
    )?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}
