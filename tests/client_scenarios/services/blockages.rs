//! Goal: a callback is cancelled when its lock is lost, even if the same outage blocks the log or the token file.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use test_support::PATIENCE;
use test_support::cli_server::ServerProcess;
use test_support::hung_file::HungFile;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use super::scene::Form;
use crate::agent::Agent;

const RUN: &str = "run it k ttl=6000";

fn start_proxy(runtime: &Runtime, server: &ServerProcess) -> Proxy {
    let address = server.endpoint.trim_start_matches("http://").parse();
    runtime.block_on(Proxy::start(address.expect("an address")))
}

/// Returns the reading and the writing end of a full socket. Writes block until the test reads.
fn full_socket() -> (UnixStream, OwnedFd) {
    let (reader, mut writer) = UnixStream::pair().expect("a socket pair");
    writer.set_nonblocking(true).expect("an open socket");
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).expect("an open socket");
    reader.set_read_timeout(Some(PATIENCE)).expect("an open socket");
    (reader, writer.into())
}

pub fn a_blocked_log_does_not_withhold_the_signal(form: Form) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let proxy = start_proxy(&runtime, &server);
    let (log, stderr) = full_socket();
    let (language, mut command) = form.agent(&format!("http://{}", proxy.address));
    let mut agent = Agent::spawn(language, command.stderr(stderr));
    agent.ask(RUN, "began");

    proxy.link.send_replace(Link::Reset);
    agent.expect("it", "told");

    // The blocked record is not lost.
    let warning = match form {
        Form::Rust => "lock lost",
        Form::Python | Form::Asyncio => "lost",
        // These log nothing until the callback ignores its cancellation.
        Form::TypeScript | Form::Java | Form::Go => "still running",
    };
    let mut lines = BufReader::new(log).lines();
    assert!(lines.any(|line| line.expect("the warning arrives").contains(warning)));
}

pub fn a_hung_token_file_does_not_withhold_the_signal(form: Form) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let proxy = start_proxy(&runtime, &server);
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("token");
    fs::write(&path, "secret").expect("written");
    let (language, mut command) = form.agent(&format!("http://{}", proxy.address));
    let mut agent = Agent::spawn(language, command.env("TICKETLOCK_TOKEN_FILE", &path));
    agent.ask(RUN, "began");

    // Some clients reread the file only when they reconnect.
    let mut file = HungFile::replace(&path);
    wait_until("the client rereads the file", || {
        proxy.cut();
        file.has_reader()
    });
    // Java's read fails once a pipe is open, because it cannot seek. A pipe without a writer blocks its next attempt.
    let _next = HungFile::replace(&path);
    proxy.link.send_replace(Link::Reset);
    agent.expect("it", "told");
}
