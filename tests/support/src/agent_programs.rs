//! The commands that start the agent programs of the clients. `tests/client_scenarios/agent.rs` describes what an agent does.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::built::{example_path, in_target};
use crate::programs::isolated;

/// The language of a client.
#[derive(Clone, Copy, Debug)]
pub enum Language {
    Rust,
    Python,
    TypeScript,
    Java,
    Go,
}

impl Language {
    /// Returns the command that starts the agent with these servers.
    pub fn agent(self, endpoints: &str) -> Command {
        let mut command = match self {
            Self::Rust => on_eight_cores(example_path("rust_agent")),
            Self::Python => python(&clients().join("python/tests/agent.py")),
            Self::TypeScript => node(&clients().join("typescript/test/agent.js")),
            Self::Java => java(Path::new("Agent")),
            Self::Go => on_eight_cores(prepared("clients/go/agent")),
        };
        command.env("TICKETLOCK_ENDPOINT", endpoints);
        // Programs often read it from a file, with its line break.
        command.env("TICKETLOCK_TOKEN", "secret\n");
        // Templates for deployments leave unused variables empty.
        command.envs(["TOKEN_FILE", "CA", "CERT", "CERT_KEY"].map(|name| (format!("TICKETLOCK_{name}"), "")));
        command
    }
}

/// Returns the command that starts an agent of `tests/python/agents`, which uses no client library.
pub fn api_agent(module: &str, endpoints: &str) -> Command {
    let mut command = on_eight_cores(prepared("venv/bin/python"));
    command.args(["-B", "-m"]).arg(format!("agents.{module}"));
    command.env("PYTHONPATH", repository().join("tests/python"));
    command.env("TICKETLOCK_ENDPOINT", endpoints);
    command
}

/// Returns a command whose runtime acts as on a machine with eight cores, because few cores hide faults. For example,
/// Java's `CompletableFuture` only uses the common pool with more than two. [`java`] sets an option instead.
pub fn on_eight_cores(program: impl AsRef<OsStr>) -> Command {
    let mut command = isolated(program);
    // Node.js has no such setting.
    for name in ["GOMAXPROCS", "TOKIO_WORKER_THREADS", "PYTHON_CPU_COUNT"] {
        command.env(name, "8");
    }
    command
}

fn repository() -> &'static Path {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    folder.ancestors().nth(2).expect("this crate is in tests/support")
}

pub fn clients() -> PathBuf {
    repository().join("clients")
}

/// Returns the path of something that `scripts/prepare.sh` builds. A relative path begins in the target folder.
pub fn prepared(path: impl AsRef<Path>) -> PathBuf {
    let path = in_target("").join(path);
    assert!(
        path.exists(),
        "{} is missing: run `scripts/prepare.sh test`",
        path.display()
    );
    path
}

/// Returns a command that runs a program with the Python client.
pub fn python(program: &Path) -> Command {
    let mut command = on_eight_cores(prepared("venv/bin/python"));
    command.env("PYTHONPATH", clients().join("python/src"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").arg(program);
    command
}

pub fn node(program: &Path) -> Command {
    prepared(clients().join("typescript/dist"));
    let mut command = isolated("node");
    command.arg(program);
    command
}

/// Returns a command that runs a class or a source file with the Java client.
pub fn java(program: &Path) -> Command {
    java_with(Path::new("clients/java/options"), program)
}

/// As [`java`], with the file of options that another build of the client has written.
pub(crate) fn java_with(options: &Path, program: &Path) -> Command {
    let mut command = isolated("java");
    command.arg("-XX:ActiveProcessorCount=8");
    // Without these flags, the JVM's own warnings would block at startup on a full standard error. Only the client of
    // 0.13.0 needs the second one.
    command.args([
        "--enable-native-access=ALL-UNNAMED",
        "--sun-misc-unsafe-memory-access=allow",
    ]);
    command.arg(format!("@{}", prepared(options).display()));
    command.arg(program);
    command
}
