//! The number of connections that a client opens.

use test_support::wait::wait_until_async;
use ticketlock_client::{Client, Guard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use test_support::examples::ExampleServer;

/// Reads the value of a gauge from `/metrics`.
async fn read_gauge(server: &ExampleServer, name: &str) -> u64 {
    let mut stream = TcpStream::connect(server.http)
        .await
        .expect("the server accepts the connection");
    let request = b"GET /metrics HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.expect("the request is sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("the response is UTF-8");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.expect(name).parse().expect("the value is a number")
}

async fn wait_for_gauge(server: &ExampleServer, name: &str, value: u64) {
    let has_value = async || read_gauge(server, name).await == value;
    wait_until_async(&format!("{name} is {value}"), has_value).await;
}

/// The locks of the session, the locks of other owners with their own streams, watches and unary calls share one
/// connection. Another client has its own connection.
#[tokio::test(flavor = "multi_thread")]
async fn all_streams_of_a_client_share_one_connection() {
    let server = ExampleServer::new().await;
    let client = &server.client;
    let mut guards: Vec<Guard> = Vec::new();
    for number in 0..300 {
        guards.push(
            client
                .lock(format!("session/{number}"))
                .await
                .expect("the lock is free"),
        );
    }
    // With the session and the watch, these are the 80 long streams that a connection can have.
    for number in 0..78 {
        let other = client.on_behalf_of(format!("owner-{number}"));
        guards.push(other.lock(format!("plain/{number}")).await.expect("the lock is free"));
        assert!(other.try_lock("session/0").await.is_err());
    }
    let _watch = client.watch("session/").await.expect("the watch starts");
    assert_eq!(client.list("plain/").await.expect("the server responds").len(), 78);
    // The stream of a refused request ends after its response.
    wait_for_gauge(&server, "ticketlock_live_streams{rpc=\"Lock\"}", 78).await;
    assert_eq!(read_gauge(&server, "ticketlock_live_streams{rpc=\"Session\"}").await, 1);
    assert_eq!(
        read_gauge(&server, "ticketlock_live_streams{rpc=\"WatchLocks\"}").await,
        1
    );
    assert_eq!(read_gauge(&server, "ticketlock_connections").await, 1);

    let second = Client::connect(&server.endpoint).await.expect("the server responds");
    assert_eq!(read_gauge(&server, "ticketlock_connections").await, 2);
    drop(second);
    wait_for_gauge(&server, "ticketlock_connections", 1).await;

    // Behind a proxy that allows 100 streams, more locks on this connection would leave none for renewals.
    guards.push(
        client
            .on_behalf_of("last")
            .lock("last")
            .await
            .expect("the lock is free"),
    );
    assert_eq!(read_gauge(&server, "ticketlock_connections").await, 2);
}
