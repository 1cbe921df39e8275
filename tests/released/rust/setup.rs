//! Starts servers and other programs for the tests of this package.

#[path = "../../../tests/support/databases.rs"]
pub mod databases;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use databases::{Database, DatabaseKind, PASSWORD};

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[track_caller]
pub fn check(name: &str, condition: bool) {
    assert!(condition, "{name}");
}

/// Returns the path of a file in the target folder.
pub fn built(path: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name(path)
}

/// The program `ticketlock` that is tested.
pub fn ticketlock() -> PathBuf {
    std::env::var_os("TICKETLOCK_BIN").map_or_else(|| built("debug/ticketlock"), PathBuf::from)
}

/// Runs a command that has to succeed, and returns its output.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the value of `serve --store` if a server can use this database.
pub fn store_url(database: &Database) -> Option<String> {
    let port = database.port;
    match database.kind {
        DatabaseKind::Postgres => Some(format!("postgres://postgres:{PASSWORD}@127.0.0.1:{port}/postgres")),
        DatabaseKind::Etcd => Some(format!("etcd://127.0.0.1:{port}")),
        _ => None,
    }
}

/// A server that is killed when this is dropped.
pub struct RunningServer {
    pub process: Child,
    pub endpoint: String,
}

impl RunningServer {
    pub fn in_memory() -> Self {
        Self::start(&ticketlock(), "memory:")
    }

    pub fn start(program: &Path, store: &str) -> Self {
        let mut command = Command::new(program);
        command.args([
            "serve",
            "--listen=127.0.0.1:0",
            "--http=off",
            "--log=error",
            "--store",
            store,
        ]);
        let mut process = command
            .stdout(Stdio::piped())
            .spawn()
            .expect("`cargo build` has built the server");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("a pipe"))
            .read_line(&mut line)
            .expect("the address");
        let endpoint = line.trim().replace("listening grpc=", "http://");
        Self { process, endpoint }
    }
}

impl Drop for RunningServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
