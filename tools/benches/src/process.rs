//! Starts servers as child processes, measures their CPU time and memory, and stops them.

use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

/// A server process. It is killed when this value is dropped.
pub struct Server(Child);

impl Server {
    /// Starts a server. Its error output is discarded.
    pub fn start(command: &mut Command) -> anyhow::Result<Self> {
        let child = command
            .kill_on_drop(true)
            .stdin(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.as_std().get_program()))?;
        Ok(Self(child))
    }

    /// Starts a server, and returns it with the first line that it prints.
    pub async fn start_and_read(command: &mut Command) -> anyhow::Result<(Self, String)> {
        let mut server = Self::start(command.stdout(std::process::Stdio::piped()))?;
        let stdout = server.0.stdout.take().context("standard output is not piped")?;
        let line = BufReader::new(stdout).lines().next_line().await?;
        Ok((server, line.context("the server exited without any output")?))
    }

    /// The CPU time that the process has used so far.
    pub fn cpu_time(&self) -> anyhow::Result<Duration> {
        let pid = self.0.id().context("the server has exited")?;
        cpu_time_of(pid)
    }

    /// The resident memory in KiB. `field` is `VmRSS` for the current value, or `VmHWM` for the peak.
    pub fn resident_kib(&self, field: &str) -> anyhow::Result<f64> {
        let pid = self.0.id().context("the server has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        let number = line.and_then(|line| line.split_whitespace().next());
        Ok(number.context("/proc/PID/status has an unexpected format")?.parse()?)
    }

    /// Lets the server stop cleanly.
    pub async fn terminate(mut self) -> anyhow::Result<()> {
        let pid = self.0.id().context("the server has exited")?;
        let pid = Pid::from_raw(pid.try_into()?).context("a process id is not 0")?;
        kill_process(pid, Signal::TERM)?;
        self.0.wait().await?;
        Ok(())
    }

    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.0.kill().await?;
        Ok(())
    }
}

/// The CPU time that the process with this id has used so far.
pub fn cpu_time_of(pid: u32) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name of the process may contain spaces, so fields are counted from its end. The state is field 3; the user and
    // the system time are fields 14 and 15, in 1/100 s.
    let (_, rest) = stat
        .rsplit_once(')')
        .context("/proc/PID/stat has an unexpected format")?;
    let ticks = rest.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks: u64 = ticks.sum::<Result<u64, _>>()?;
    Ok(Duration::from_millis(ticks * 10))
}

/// Returns a free port that it has not returned before. It is below those of outgoing connections, which could take it at any time.
pub fn free_port() -> anyhow::Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let mut ports = std::iter::repeat_with(|| NEXT.fetch_add(1, Ordering::Relaxed)).take_while(|port| *port < 32_768);
    let free = ports.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.context("no port below 32768 is free")
}

/// Waits until a server accepts connections on this port.
pub async fn wait_until_listening(port: u16) -> anyhow::Result<()> {
    for _ in 0..600 {
        if TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    anyhow::bail!("no server listens on port {port} after 30 s")
}

/// Returns a command for an installed program, or for one in the directory `servers` together with its unpacked libraries.
pub fn server_command(servers: Option<&Path>, name: &str) -> Command {
    let Some(servers) = servers else {
        return Command::new(name);
    };
    let found = ["usr/bin", "usr/sbin"].map(|folder| servers.join(folder).join(name));
    let path = found.into_iter().find(|path| path.exists());
    let mut command = Command::new(path.unwrap_or_else(|| name.into()));
    command.env(
        "LD_LIBRARY_PATH",
        servers
            .join("usr/lib")
            .join(format!("{}-linux-gnu", std::env::consts::ARCH)),
    );
    command
}
