//! Goal: a web page whose hostname resolves to 127.0.0.1 cannot use an unauthenticated server.

#![expect(clippy::expect_used, reason = "tests")]

use std::io::Write as _;
use std::net::TcpStream;

use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;

use crate::running::assert_has;

fn serve(options: &[&str]) -> ServerProcess {
    ServerProcess::spawn(serve_command(&["--store=memory:", "--log=error"]).args(options))
}

/// Returns the response to an HTTP/1.0 request, in which `Host` is optional.
fn request(server: &ServerProcess, start: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(server.endpoint.trim_start_matches("http://")).expect("connected");
    let request = format!("{start} HTTP/1.0\r\n{headers}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sent");
    std::io::read_to_string(stream).expect("a response")
}

#[test]
fn only_local_names_are_accepted() {
    let server = serve(&["--advertise=http://Locks.test:80"]);
    for host in [
        "localhost",
        "LOCALHOST.:1",
        "locks.localhost:8476",
        "127.0.0.1:8476",
        "192.0.2.1",
        "[::1]:8476",
        "locks.test:8080",
    ] {
        assert_has(
            &request(&server, "GET /v1/locks", &format!("Host: {host}")),
            &[" 200 OK"],
        );
    }
    assert_has(&request(&server, "GET /v1/locks", "Accept: */*"), &[" 200 OK"]);

    for start in [
        "GET /",
        "GET /v1/locks",
        "POST /v1/unlock",
        "POST /ticketlock.v1.LockService/Unlock",
    ] {
        for headers in [
            "Host: other.test:8476",
            "Host: localhost.other.test",
            "Host: notlocalhost",
            "Host: 127.0.0.1.other.test",
            "Host: other.test\r\nX-Forwarded-Host: localhost",
            "Host: other.test\r\nContent-Type: application/grpc",
        ] {
            assert_has(
                &request(&server, start, headers),
                &[" 403 Forbidden", "--advertise http://NAME:PORT"],
            );
        }
    }
}

#[test]
fn a_server_with_an_access_file_accepts_any_name() {
    let access = tempfile::NamedTempFile::new().expect("a file");
    let server = serve(&[&format!("--access={}", access.path().display())]);
    assert_has(&request(&server, "GET /v1/info", "Host: other.test"), &[" 200 OK"]);
}
