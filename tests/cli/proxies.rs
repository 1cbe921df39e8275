//! Goal: the command uses the proxy of its environment, and still works if that proxy is only meant for the internet.
//!
//! The endpoints have the address 0.0.0.0, which leads to this machine, but does not count as loopback.

#![expect(clippy::expect_used, reason = "tests")]

use std::process::Output;
use std::sync::{Arc, Mutex};

use test_support::built::binary;
use test_support::cli_server::{ServerProcess, exit_code};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::Command;

/// A proxy that leads all tunnels to one server.
struct TunnelProxy {
    address: String,
    /// The heads of the requests that it has received.
    requests: Arc<Mutex<Vec<String>>>,
}

impl TunnelProxy {
    /// Starts a proxy that responds with `status`.
    async fn start(server: &ServerProcess, status: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let received = Arc::clone(&requests);
        let upstream = server.endpoint.replace("http://", "");
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(serve_tunnel(near, upstream.clone(), status, Arc::clone(&received)));
            }
        });
        Self { address, requests }
    }

    fn requests(&self) -> String {
        self.requests.lock().expect("no panic").concat()
    }
}

async fn serve_tunnel(
    near: TcpStream,
    upstream: String,
    status: u16,
    requests: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let mut near = BufReader::new(near);
    let mut head = String::new();
    while near.read_line(&mut head).await? > "\r\n".len() {}
    requests.lock().expect("no panic").push(head);
    near.write_all(format!("HTTP/1.1 {status} Text\r\n\r\n").as_bytes())
        .await?;
    if status == 200 {
        let mut far = TcpStream::connect(upstream).await?;
        copy_bidirectional(&mut near, &mut far).await?;
    }
    Ok(())
}

/// Returns an endpoint that refuses connections for as long as the socket exists.
fn closed_endpoint() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let port = socket.local_addr().expect("an address").port();
    (socket, format!("http://0.0.0.0:{port}"))
}

fn direct_endpoint(server: &ServerProcess) -> String {
    server.endpoint.replace("127.0.0.1", "0.0.0.0")
}

/// Runs `ticketlock lock` with only these variables.
async fn lock(endpoint: &str, variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(binary());
    command.args(["lock", "k", "--no-wait", "--endpoint", endpoint, "/bin/true"]);
    command.env_clear().envs(variables.iter().copied());
    command.output().await.expect("the command runs")
}

#[tokio::test]
async fn each_variable_leads_through_the_proxy() {
    let server = ServerProcess::start();
    let (_socket, endpoint) = closed_endpoint();
    for name in ["grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy"] {
        let proxy = TunnelProxy::start(&server, 200).await;
        let url = format!("http://us%40er:p%3Ass@{}/", proxy.address);
        let output = lock(&endpoint, &[(name, &url)]).await;
        assert_eq!(exit_code(&output), 0, "{name}: {output:?}");
        let requests = proxy.requests();
        assert!(
            requests.starts_with(&endpoint.replace("http://", "CONNECT ")),
            "{requests}"
        );
        assert!(
            requests.contains("Proxy-Authorization: Basic dXNAZXI6cDpzcw==\r\n"),
            "{requests}"
        );
        assert!(requests.contains("User-Agent: ticketlock-command/"), "{requests}");
    }
}

#[tokio::test]
async fn exceptions_are_not_sent_to_the_proxy() {
    let server = ServerProcess::start();
    let proxy = TunnelProxy::start(&server, 200).await;
    let (_socket, endpoint) = closed_endpoint();
    let with_port = endpoint.replace("http://", "");
    let exceptions = ["*", ",a.test 0.0.0.0", "0.1.0.0/8", &with_port];
    let others = [",", "0.0", "0.0.0.0:1", "0.1.0.0/16", "0.0.0.0/33", "::/0"];
    for list in exceptions.into_iter().chain(others) {
        let output = lock(&endpoint, &[("https_proxy", &proxy.address), ("NO_PROXY", list)]).await;
        let expected = if exceptions.contains(&list) { 69 } else { 0 };
        assert_eq!(exit_code(&output), expected, "{list}: {output:?}");
    }
    let loopback = endpoint.replace("0.0.0.0", "127.0.0.1");
    assert_eq!(
        exit_code(&lock(&loopback, &[("https_proxy", &proxy.address)]).await),
        69
    );
}

#[tokio::test]
async fn the_direct_way_follows_a_useless_proxy() {
    let server = ServerProcess::start();
    let refusing = TunnelProxy::start(&server, 403).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let silent_url = silent.local_addr().expect("an address").to_string();
    let (_socket, unreachable) = closed_endpoint();
    for url in [&refusing.address, &silent_url, &unreachable, "socks5://127.0.0.1:1"] {
        let output = lock(&direct_endpoint(&server), &[("https_proxy", url)]).await;
        assert_eq!(exit_code(&output), 0, "{url}: {output:?}");
    }
}

#[tokio::test]
async fn an_error_names_both_ways_but_no_password() {
    let server = ServerProcess::start();
    let proxy = TunnelProxy::start(&server, 407).await;
    let (_socket, endpoint) = closed_endpoint();
    for (scheme, problem) in [("http", "HTTP 407"), ("https", "invalid URL")] {
        let url = format!("{scheme}://user:sesame@{}", proxy.address);
        let output = lock(&endpoint, &[("HTTPS_PROXY", &url)]).await;
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(&format!("(HTTPS_PROXY): {problem}")), "{message}");
        assert!(message.contains("directly: Connection refused"), "{message}");
        assert!(!message.contains("sesame"), "{message}");
    }
}
