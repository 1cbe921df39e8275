//! Goal: the server logs why it rejects a client certificate, once for each reason, and the client's error refers to that
//! line. Port probes leave no trace.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;

use crate::running::assert_has;
use crate::setup::output_of;

#[test]
fn each_reason_is_logged_once_and_probes_are_not() {
    let directory = tempfile::tempdir().expect("a directory");
    let save = |name: &str, certified: &Certified| {
        let path = directory.path().join(name);
        certified.write(path.with_extension("pem"), path.with_extension("key"));
    };
    let ca = Certified::authority(&[]);
    let other_ca = Certified::authority_with(&[], |parameters| {
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "other");
    });
    save("ca", &ca);
    save("server", &ca.issue(&["127.0.0.1"]));
    save("stranger", &other_ca.issue(&[]));

    let log_path = directory.path().join("log");
    let mut command = serve_command(&["--store=memory:", "--http=off", "--log=info"]);
    command.args([
        "--tls-cert=server.pem",
        "--tls-key=server.key",
        "--tls-client-ca=ca.pem",
    ]);
    command.stderr(fs::File::create(&log_path).expect("a file"));
    let mut server = ServerProcess::spawn(command.current_dir(&directory));
    let address = server.endpoint.replace("http://", "");
    server.endpoint = format!("https://{address}");

    for bytes in ["", "\n", "GET / HTTP/1.0\r\n\r\n", "SSH-2.0-scanner\r\n"] {
        probe(&address, bytes);
    }
    for identity in [Some("stranger"), None, Some("ca")].repeat(3) {
        let mut health = server.command(&["health", "--ca=ca.pem"]);
        if let Some(name) = identity {
            health.args([format!("--cert={name}.pem"), format!("--cert-key={name}.key")]);
        }
        let error = output_of(health.current_dir(&directory), 69);
        assert_has(&error, &["search its log for \"client certificate rejected\""]);
    }

    let lines_about_clients = || {
        let log = fs::read_to_string(&log_path).expect("the log");
        Vec::from_iter(log.lines().filter(|line| line.contains("client=")).map(str::to_owned))
    };
    test_support::wait::wait_until("all reasons are logged", || lines_about_clients().len() >= 3);
    let lines = lines_about_clients();
    assert_eq!(lines.len(), 3, "{lines:#?}");
    for reason in ["not signed by a CA in tls-client-ca", "sent no certificate", "CA:FALSE"] {
        let line = lines.iter().find(|line| line.contains(reason)).expect(reason);
        assert_has(line, &["WARN", "client certificate rejected", "client=127.0.0.1"]);
    }
}

/// Sends the bytes, and waits until the server has closed the connection.
fn probe(address: &str, bytes: &str) {
    let mut socket = TcpStream::connect(address).expect("connected");
    socket.write_all(bytes.as_bytes()).expect("sent");
    // Both calls fail if the server has already reset the connection.
    let _ = socket.shutdown(Shutdown::Write);
    let _ = socket.read_to_end(&mut Vec::new());
}
