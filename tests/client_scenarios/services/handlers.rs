//! Goal: the request handler in the README of each client never works on an order twice at once, with two replicas and
//! callers that hang up and retry.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command};

use tempfile::{NamedTempFile, TempDir};
use test_support::PATIENCE;
use test_support::agent_programs::{clients, java, node, prepared, python};
use test_support::built::example_path;
use test_support::cli_server::ServerProcess;
use test_support::ports::free_port;
use test_support::programs::isolated;
use test_support::wait::wait_until;

#[test]
fn axum() {
    let example = fs::read_to_string(clients().join("../client-rs/examples/handler.rs")).expect("the example");
    assert!(example.ends_with(&handler_of("../client-rs")));
    check(|_| isolated(example_path("handler")));
}

#[test]
fn asgi() {
    let folder = save_handler("python", "handler.py");
    check(|port| {
        let mut command = python(Path::new("-muvicorn"));
        command.args(["handler:app", "--log-level=warning", &format!("--port={port}")]);
        command.current_dir(&folder);
        command
    });
}

#[test]
fn node_http() {
    let folder = save_handler("typescript", "handler.mjs");
    let modules = folder.path().join("node_modules");
    fs::create_dir(&modules).expect("a folder");
    symlink(clients().join("typescript"), modules.join("ticketlock")).expect("a link");
    check(|_| node(&folder.path().join("handler.mjs")));
}

#[test]
fn jdk_http_server() {
    let folder = save_handler("java", "Handler.java");
    check(|_| java(&folder.path().join("Handler.java")));
}

/// `build.sh` compiles the program in the README.
#[test]
fn net_http() {
    check(|_| isolated(prepared("clients/go/example-handler")));
}

fn handler_of(client: &str) -> String {
    let text = fs::read_to_string(clients().join(client).join("README.md")).expect("the README");
    let (_, section) = text.split_once("## In a request handler\n").expect("the section");
    let block = section.split("```").nth(1).expect("a program");
    let (_language, program) = block.split_once('\n').expect("its lines");
    program.to_owned()
}

fn save_handler(client: &str, file: &str) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    fs::write(folder.path().join(file), handler_of(client)).expect("written");
    folder
}

fn check(program: impl Fn(u16) -> Command) {
    let server = ServerProcess::start();
    // Both replicas append to this file, so it has the order of their steps.
    let log = NamedTempFile::new().expect("a file");
    let steps = || fs::read_to_string(&log).expect("readable");
    let [first, second] = [(); 2].map(|()| {
        let port = free_port();
        let mut command = program(port);
        command
            .env("TICKETLOCK_ENDPOINT", &server.endpoint)
            .env("PORT", port.to_string());
        command.stdout(fs::File::options().append(true).open(&log).expect("opened"));
        Replica {
            child: command.spawn().expect("it starts"),
            port,
        }
    });
    for replica in [&first, &second] {
        wait_until("the replica works", || status_of(replica.post()) == "200");
    }

    for (abandoned, retried) in [(&first, &second), (&second, &first), (&first, &first)] {
        let before = steps();
        let call = abandoned.post();
        wait_until("the work begins", || steps() != before);
        drop(retried.post());
        drop(call);
        wait_until("a retry succeeds", || status_of(retried.post()) == "200");
    }

    let idle = server.run(&["lock", "jobs/orders/7", "--detach", "--wait=20s"]);
    assert!(idle.status.success(), "{idle:?}");
    let before = steps();
    for pair in Vec::from_iter(before.lines()).chunks(2) {
        let is_whole = matches!(pair, [begin, end] if begin.replace("begin", "end") == *end);
        assert!(is_whole, "the work overlaps:\n{before}");
    }

    drop(server);
    assert_eq!(status_of(first.post()), "503");
    assert_eq!(steps(), before);
}

/// A running web server, which is killed when this is dropped.
struct Replica {
    child: Child,
    port: u16,
}

impl Replica {
    /// Sends a request. Dropping the stream hangs up.
    fn post(&self) -> TcpStream {
        let mut stream = wait_until("the replica listens", || {
            TcpStream::connect(("127.0.0.1", self.port)).ok()
        });
        let request = "POST /orders/7 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn status_of(call: TcpStream) -> String {
    call.set_read_timeout(Some(PATIENCE)).expect("set");
    let line = BufReader::new(call)
        .lines()
        .next()
        .expect("a response")
        .expect("in time");
    line.split(' ').nth(1).expect("a status").to_owned()
}
