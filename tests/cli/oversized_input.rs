//! Goal: input of the wrong size is rejected before it can exhaust the memory.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};
use test_support::wait::wait_until;

use crate::running::assert_has;
use crate::setup::{Site, output_of};

#[test]
fn toml_files_are_limited() {
    let site = Site::new("localhost");
    let check = |option: &str, code| {
        let mut command = serve_command(&["--check-config", "--store=memory:", option]);
        output_of(command.arg(site.path("access.toml")), code)
    };
    site.write("access.toml", &"#".repeat(4 << 20));
    check("--access", 0);
    assert_has(
        &site.run("invite ann --operator", 1),
        &["would exceed the size limit of 4 MiB"],
    );
    check("--access", 0);

    site.write("access.toml", &"#".repeat((4 << 20) + 1));
    for option in ["--access", "--config"] {
        assert_has(&check(option, 78), &["limit of 4 MiB"]);
    }
}

#[test]
fn restore_rejects_a_wrong_header_without_reading_the_rest() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut command = ticketlock_command();
    command
        .args(["restore", "-"])
        .arg(folder.path())
        .stdin(Stdio::piped())
        .stderr(Stdio::piped());
    let mut restore = command.spawn().expect("it starts");
    let mut input = restore.stdin.take().expect("piped");
    input
        .write_all("-- PostgreSQL database dump\n".repeat(10).as_bytes())
        .expect("written");

    wait_until("restore exits although its input is still open", || {
        restore.try_wait().expect("a status").is_some()
    });
    let output = restore.wait_with_output().expect("it has exited");
    assert_has(&String::from_utf8_lossy(&output.stderr), &["is not a valid backup"]);
}

#[test]
fn http_1_headers_are_limited() {
    let options = ["--store=memory:", "--log=error", "--header-list-bytes-max=4000"];
    let server = ServerProcess::spawn(&mut serve_command(&options));
    for (bytes, expected) in [(3_900, " 200 "), (4_100, " 431 "), (30_000, " 431 ")] {
        let mut stream = TcpStream::connect(server.endpoint.trim_start_matches("http://")).expect("connected");
        let request = format!(
            "GET /v1/info HTTP/1.1\r\nHost: localhost\r\nCookie: {}\r\n\r\n",
            "a".repeat(bytes)
        );
        stream.write_all(request.as_bytes()).expect("sent");
        let status = BufReader::new(stream).lines().next().expect("a response");
        assert_has(&status.expect("text"), &[expected]);
    }
}
