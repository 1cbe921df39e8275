//! Goal: the command reads unusual and malformed entries of `NO_PROXY`. `tests/client_scenarios/settings.toml` has the usual ones.
//!
//! The endpoints have the address 0.0.0.0, which leads to this machine, but does not count as loopback.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::Output;

use test_support::cli_server::{ServerProcess, exit_code};
use test_support::ports::free_port;
use test_support::programs::ticketlock_command;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

/// Starts a proxy that leads all tunnels to one server, and returns its address.
async fn start_tunnel_proxy(server: &ServerProcess) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let upstream = server.endpoint.replace("http://", "");
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(serve_tunnel(near, upstream.clone()));
        }
    });
    address
}

async fn serve_tunnel(near: TcpStream, upstream: String) -> std::io::Result<()> {
    let mut near = BufReader::new(near);
    let mut head = String::new();
    while near.read_line(&mut head).await? > "\r\n".len() {}
    near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    let mut far = TcpStream::connect(upstream).await?;
    copy_bidirectional(&mut near, &mut far).await?;
    Ok(())
}

/// Runs `ticketlock lock` with only these variables.
async fn lock(endpoint: &str, variables: &[(&str, &str)]) -> Output {
    let mut command = Command::from(ticketlock_command());
    command.args(["lock", "k", "--no-wait", "--endpoint", endpoint, "/bin/sh", "-c", ":"]);
    command.env_clear().envs(variables.iter().copied());
    command.output().await.expect("the command runs")
}

#[tokio::test]
async fn exceptions_are_not_sent_to_the_proxy() {
    let server = ServerProcess::start();
    let proxy = start_tunnel_proxy(&server).await;
    let endpoint = format!("http://0.0.0.0:{}", free_port());
    let with_port = endpoint.replace("http://", "");
    let exceptions = ["0.1.0.0/8", &with_port];
    let others = [",", "0.0", "0.0.0.0:1", "0.1.0.0/16", "0.0.0.0/33", "::/0"];
    for list in exceptions.into_iter().chain(others) {
        let output = lock(&endpoint, &[("https_proxy", &proxy), ("NO_PROXY", list)]).await;
        let expected = if exceptions.contains(&list) { 69 } else { 0 };
        assert_eq!(exit_code(&output), expected, "{list}: {output:?}");
    }
}
