//! Goal: a request without a wait timeout survives a planned failover, although the server that is shutting down keeps
//! answering until the next one is ready.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use test_support::server::start_server;
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::Client;
use ticketlock_client::platform::{Dial, Io};
use ticketlock_proto::v1;
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn a_request_waits_for_the_successor_of_a_draining_server() {
    let draining = start_server(ServerConfig::default()).await;
    let next = start_server(ServerConfig::default()).await;
    let refusals_left = Arc::new(AtomicUsize::new(usize::MAX));
    let (refusals, next_port) = (Arc::clone(&refusals_left), next.address.port());
    let dial: Dial = Arc::new(move |_, port| {
        let count_down = |left: usize| left.checked_sub(1);
        let is_refused = port == next_port
            && refusals
                .try_update(Ordering::SeqCst, Ordering::SeqCst, count_down)
                .is_ok();
        Box::pin(async move {
            if is_refused {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            Ok(Box::new(TcpStream::connect(("127.0.0.1", port)).await?) as Box<dyn Io>)
        })
    });
    let endpoints = format!("http://{},http://{}", draining.address, next.address);
    let builder = Client::builder().endpoints(endpoints.split(',')).dial(dial);
    let client = builder.connect().await.expect("connected");

    // A memory server keeps draining while a lock is held.
    let holder = draining.client("holder").await;
    let _held = holder.lock("held").await.expect("granted");
    let mut stubs = draining.locks().await;
    let _stopping = draining.stop();
    let probe = v1::TryLockRequest {
        key: "held".to_owned(),
        owner: "prober".to_owned(),
        ..Default::default()
    };
    while stubs.try_lock(probe.clone()).await.is_ok() {}

    refusals_left.store(3, Ordering::SeqCst);
    let guard = client.lock("k").await.expect("granted by the next server");
    next.client("reader").await.try_lock("k").await.expect_err("held");
    drop(guard);
}
