//! Makes cycles with a client library of another language, through that client's benchmark program in `clients/`.
//!
//! The program acts as a service. For each key on its standard input, it starts a cycle without waiting for earlier
//! ones, and prints the key once that cycle has finished. The latency includes both pipes.

use std::collections::HashMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tokio::sync::{Mutex, oneshot};

use crate::cycles::{Cycles, Load, Locker};

/// Starts `command`, and measures it.
pub async fn run_cycles(command: &[String], load: Load) -> anyhow::Result<Cycles> {
    let (name, arguments) = command.split_first().context("the program is missing")?;
    let mut child = Command::new(name)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start {name}"))?;
    let program = Program {
        input: Arc::new(Mutex::new(child.stdin.take().context("no standard input")?)),
        running: Arc::default(),
    };
    let output = child.stdout.take().context("no standard output")?;

    let reader = tokio::spawn(program.clone().read_keys(output));
    tokio::select! {
        biased;
        cycles = load.run(vec![program]) => cycles,
        ended = reader => {
            ended??;
            anyhow::bail!("{name} exited during the measurement")
        }
    }
}

#[derive(Clone)]
struct Program {
    input: Arc<Mutex<ChildStdin>>,
    /// The unfinished cycles, by their keys.
    running: Arc<Mutex<HashMap<String, oneshot::Sender<()>>>>,
}

impl Program {
    async fn read_keys(self, output: ChildStdout) -> anyhow::Result<()> {
        let mut lines = BufReader::new(output).lines();
        while let Some(key) = lines.next_line().await? {
            let cycle = self.running.lock().await.remove(&key);
            let _ = cycle.with_context(|| format!("unexpected output: {key}"))?.send(());
        }
        Ok(())
    }
}

impl Locker for Program {
    async fn cycle(&mut self, key: &str, hold: Duration) -> anyhow::Result<()> {
        anyhow::ensure!(hold.is_zero(), "--hold-ms is only supported for the Rust clients");
        let (sender, finished) = oneshot::channel();
        self.running.lock().await.insert(key.to_owned(), sender);
        let line = format!("{key}\n");
        self.input.lock().await.write_all(line.as_bytes()).await?;
        Ok(finished.await?)
    }
}
