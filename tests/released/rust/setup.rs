//! Starts servers and other programs for the tests of this package.

use std::path::{Path, PathBuf};
use std::process::Command;

use test_support::built::binary;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind, PASSWORD};

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[track_caller]
pub fn check(name: &str, condition: bool) {
    assert!(condition, "{name}");
}

/// The program `ticketlock` that is tested.
pub fn ticketlock() -> PathBuf {
    std::env::var("TICKETLOCK_BIN").unwrap_or_else(|_| binary()).into()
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

/// Starts the server of any version on a free port.
pub fn start(program: &Path, store: &str) -> ServerProcess {
    ServerProcess::start_program(program, store, "127.0.0.1:0")
}

/// Starts the server that is tested, with the memory store.
pub fn start_in_memory() -> ServerProcess {
    start(&ticketlock(), "memory:")
}
