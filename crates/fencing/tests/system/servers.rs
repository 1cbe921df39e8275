//! Real servers for the tests. Each test starts the servers that it needs in a temporary directory, and stops them by
//! dropping their value.

use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use test_support::built::in_target;
use test_support::databases::PASSWORD;

use crate::azure;

/// A server process that is killed when the value is dropped.
struct ServerProcess(Child);

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // An error means that the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Reads the output until a line contains `text`, and returns this line. The rest of the output is read in the
/// background and ignored, so that the server never blocks.
fn wait_for_output(output: impl Read + Send + 'static, text: &str) -> String {
    let mut output = BufReader::new(output);
    let mut received = String::new();
    loop {
        let before = received.len();
        let read = output.read_line(&mut received).expect("readable output");
        assert_ne!(read, 0, "the server ended with this output:\n{received}");
        if let Some(line) = received.get(before..).filter(|line| line.contains(text)) {
            let line = line.to_owned();
            std::thread::spawn(move || io::copy(&mut output, &mut io::sink()));
            return line;
        }
    }
}

/// Connects to MariaDB. `found_rows` sets `CLIENT_FOUND_ROWS`, which `Dialect::MySql` requires.
pub async fn connect(socket: &Path, found_rows: bool) -> mysql_async::Conn {
    let options = mysql_async::OptsBuilder::default()
        .socket(Some(socket.display().to_string()))
        .user(Some("root"))
        .pass(Some(PASSWORD))
        .db_name(Some("locks"))
        .client_found_rows(found_rows);
    mysql_async::Conn::new(options).await.expect("connected")
}

/// Azurite, Microsoft's emulator for Azure Blob Storage, which stores all data in memory.
pub struct Azurite {
    /// The URL of the server, `http://HOST:PORT`.
    pub address: String,
    _process: ServerProcess,
}

impl Azurite {
    /// Starts the server without any containers.
    pub fn start() -> Self {
        let main = in_target("tools/azurite/node_modules/azurite/dist/src/blob/main.js");
        assert!(main.exists(), "Azurite is not installed: run `scripts/prepare.sh test`");
        let mut child = Command::new("node")
            .arg(main)
            .args(["--blobHost", "127.0.0.1", "--blobPort", "0", "--inMemoryPersistence"])
            .args(["--silent", "--disableTelemetry", "--skipApiVersionCheck"])
            .env("AZURITE_ACCOUNTS", format!("{}:{}", azure::ACCOUNT, azure::KEY))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("node starts");
        let stdout = child.stdout.take().expect("piped");
        let process = ServerProcess(child);
        let line = wait_for_output(stdout, "successfully listens on");
        let address = line.split_whitespace().last().expect("an address").to_owned();
        Self {
            address,
            _process: process,
        }
    }
}
