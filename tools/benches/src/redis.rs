//! Measures Redis and Valkey as lock services: `SET NX PX` with a token, and their fastest way to delete the key if the token matches.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo as _};
use tempfile::TempDir;
use tokio::process::Command;

use crate::cycles::{Cycles, Load, Locker, work};
use crate::process::{Server, free_port, server_command, wait_until_listening};
use crate::report::Results;

const CONNECTIONS: usize = 4;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const UNLOCK_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

/// A way to delete a key only if it still contains the token of its holder.
#[derive(Clone)]
enum Unlock {
    /// Since Redis 8.4.
    Delex,
    /// Since Valkey 9.
    Delifeq,
    /// The hash of [`UNLOCK_SCRIPT`].
    Script(String),
}

impl Unlock {
    async fn fastest(connection: &mut MultiplexedConnection) -> anyhow::Result<(Self, &'static str)> {
        for (unlock, name) in [(Self::Delex, "DELEX"), (Self::Delifeq, "DELIFEQ")] {
            if unlock.command("unused", "0").exec_async(connection).await.is_ok() {
                return Ok((unlock, name));
            }
        }
        let mut load = redis::cmd("SCRIPT");
        let hash = load.arg("LOAD").arg(UNLOCK_SCRIPT).query_async(connection).await?;
        Ok((Self::Script(hash), "a script"))
    }

    fn command(&self, key: &str, token: &str) -> Cmd {
        let mut command = Cmd::new();
        match self {
            Self::Delex => command.arg("DELEX").arg(key).arg("IFEQ"),
            Self::Delifeq => command.arg("DELIFEQ").arg(key),
            Self::Script(hash) => command.arg("EVALSHA").arg(hash).arg(1).arg(key),
        }
        .arg(token);
        command
    }
}

/// The folders in which the programs of the servers may be.
#[derive(Clone, Copy)]
pub struct Folders<'a> {
    /// The newest Redis and Valkey.
    pub newest: Option<&'a Path>,
    /// Debian's unpacked packages.
    pub packages: Option<&'a Path>,
}

impl Folders<'_> {
    fn newest_program(self, rival: &str) -> Option<PathBuf> {
        let name = format!("{rival}-server");
        let program = self.newest?.join(&name).join("bin").join(&name);
        program.exists().then_some(program)
    }
}

/// A running server of Redis or Valkey.
pub struct Rival {
    server: Server,
    address: String,
    _folder: TempDir,
}

impl Rival {
    /// Starts the newest `redis` or `valkey`, or else that of Debian. `syncs` is its `appendfsync`, or `None` for no persistence.
    pub async fn start(
        rival: &str,
        folders: Folders<'_>,
        syncs: Option<&str>,
        results: &mut Results,
    ) -> anyhow::Result<Self> {
        let name = format!("{rival}-server");
        let (folder, port) = (tempfile::tempdir()?, free_port()?);
        let mut command = match folders.newest_program(rival) {
            Some(program) => Command::new(program),
            None => server_command(folders.packages, &name),
        };
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        if let Some(syncs) = syncs {
            command.args(["--appendonly", "yes", "--appendfsync", syncs]);
        }
        let server = Server::start(
            command
                .arg("--dir")
                .arg(folder.path())
                .stdout(std::process::Stdio::null()),
        )?;
        wait_until_listening(port).await?;

        let address = format!("127.0.0.1:{port}");
        let client = Client::open(format!("redis://{address}/"))?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        let (_, way) = Unlock::fastest(&mut connection).await?;
        let about: String = redis::cmd("INFO").arg("server").query_async(&mut connection).await?;
        let field = format!("{rival}_version:");
        let version = about.lines().find_map(|line| line.strip_prefix(&field));
        let version = version.with_context(|| format!("{name} does not report its version"))?;
        results.add_remark(format!("{rival}: version {version}, unlocks with {way}"));
        Ok(Self {
            server,
            address,
            _folder: folder,
        })
    }

    /// Returns the lock+unlock pairs per second of workers that share this number of connections.
    pub async fn measure_pairs(&self, workers: usize, connections: usize, duration: Duration) -> anyhow::Result<f64> {
        let load = Load {
            connections,
            ..Load::new(workers, duration)
        };
        Ok(run_cycles(&self.address, load).await?.per_second())
    }

    pub async fn stop(self) -> anyhow::Result<()> {
        self.server.stop().await
    }
}

/// Measures `rival`, which is `redis` or `valkey`: without persistence, with a sync of each change, and with a sync each second.
pub async fn measure(
    rival: &str,
    folders: Folders<'_>,
    duration: Duration,
    results: &mut Results,
) -> anyhow::Result<()> {
    if rival == "valkey" && folders.newest_program(rival).is_none() {
        results.add_remark("valkey: not measured, because `make bench` needs micromamba to install it".to_owned());
        return Ok(());
    }
    for (suffix, syncs) in [
        ("", None),
        (", every change synced", Some("always")),
        (", synced each second", Some("everysec")),
    ] {
        let server = Rival::start(rival, folders, syncs, results).await?;
        for (workers, label) in [(1, ", 1"), (64, ""), (512, ", 512")] {
            let pairs = server.measure_pairs(workers, CONNECTIONS, duration).await?;
            results.add(&format!("{rival} pairs/s{suffix}{label}"), pairs);
        }
        server.stop().await?;
    }
    Ok(())
}

/// Measures the server at `address`. The cycles on a connection pipeline their commands.
pub async fn run_cycles(address: &str, load: Load) -> anyhow::Result<Cycles> {
    // Ticketlock and etcd clients disable Nagle's algorithm. With it, pipelined commands would wait an extra round trip.
    let tcp = TcpSettings::default().set_nodelay(true);
    let server = format!("redis://{address}/").into_connection_info()?;
    let client = Client::open(server.set_tcp_settings(tcp))?;
    // With the default timeout, one slow fsync would abort the benchmark.
    let config = AsyncConnectionConfig::new().set_response_timeout(Some(RESPONSE_TIMEOUT));
    let mut lockers = Vec::new();
    for _ in 0..load.connections {
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let (unlock, _) = Unlock::fastest(&mut connection).await?;
        lockers.push(RedisLocker { connection, unlock });
    }
    load.run(lockers).await
}

#[derive(Clone)]
struct RedisLocker {
    connection: MultiplexedConnection,
    unlock: Unlock,
}

impl Locker for RedisLocker {
    async fn cycle(&mut self, key: &str, hold: Duration) -> anyhow::Result<()> {
        let token = fastrand::u64(..).to_string();
        let mut set = redis::cmd("SET");
        set.arg(key).arg(&token).arg("NX").arg("PX").arg(30_000);
        let set: Option<String> = set.query_async(&mut self.connection).await?;
        anyhow::ensure!(
            set.is_some(),
            "{key} is already locked, although no other cycle uses it"
        );

        work(hold).await;
        let unlock = self.unlock.command(key, &token);
        let deleted: i64 = unlock.query_async(&mut self.connection).await?;
        anyhow::ensure!(deleted == 1, "{key} was no longer locked with this token");
        Ok(())
    }
}
