//! Goal: real clients that cannot reach the active server make its standby take over. `tests/stores/journal/failover` checks the
//! conditions, with a simulated clock.

#![expect(clippy::expect_used, reason = "tests")]

use std::time::Duration;

use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::ports::free_port;
use test_support::programs::serve_command;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until_async;
use ticketlock_client::{Client, Outcome, Unlocked};

/// The Rust client only sends `GetServerInfo` to a standby, so it depends on the header that marks its search.
#[tokio::test(flavor = "multi_thread")]
async fn a_rust_holder_keeps_its_lock_when_it_is_cut_off_from_the_active_server() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let listen = format!("127.0.0.1:{}", free_port());
    let proxy = Proxy::start(listen.parse().expect("an address")).await;
    let route = format!("http://{}", proxy.address);
    let mut serve = serve_command(&["--store", &store, "--listen", &listen]);
    let _active = ServerProcess::spawn(serve.args(["--advertise", &route, "--log", "error"]));

    // Connecting waits until the server is active.
    drop(Client::builder().endpoint(&route).connect().await.expect("connected"));
    let standby = ServerProcess::start_with(&store, "127.0.0.1:0");
    let builder = Client::builder().endpoints([route, standby.endpoint.clone()]);
    let client = builder.connect().await.expect("connected");
    let guard = client.lock("k").await.expect("free");

    proxy.link.send_replace(Link::NoRequests);
    let has_moved = async || {
        assert!(guard.valid_for() > Duration::ZERO, "lost");
        client.server_url() == standby.endpoint
    };
    wait_until_async("the client uses the standby", has_moved).await;
    let unlocked = guard.unlock(Outcome::default()).await;
    assert_eq!(unlocked.expect("answered"), Unlocked::Unlocked);
}
