//! Goal: a `HeartbeatDone` never confirms a lock that the server has not renewed. The tests read the raw messages,
//! because a client library may ignore a wrong confirmation.

use std::sync::Arc;
use std::time::Duration;

use test_support::PATIENCE;
use test_support::calls::{LockClient, hold, unlock};
use test_support::faulty_store::{Faults, FaultyStore};
use test_support::server::{TestServer, config, memory_store, start_server, start_server_over};
use test_support::test_session::{TestSession, graceful_lock, lock_call};
use test_support::wait::wait_until_async;
use ticketlock::internals::store::Role;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;
use tonic::transport::Endpoint;

/// The call ID of the lock that each test watches.
const HELD: u64 = 1;
const KEY: &str = "held";
/// The numbers of calls that precede the heartbeat. The server reads 400 calls over several turns, so it has delivered
/// the lock's error before it reads the heartbeat.
const BACKLOGS: [u64; 2] = [0, 400];

/// A session that holds `KEY`, and whose stream has a tiny flow control window.
struct Holder {
    session: TestSession,
    locks: LockClient,
    last_id: u64,
}

impl Holder {
    async fn start(server: &TestServer) -> Self {
        let endpoint = Endpoint::from_shared(server.endpoint.clone()).expect("an address");
        let endpoint = endpoint.initial_stream_window_size(256);
        let mut locks = LockClient::new(endpoint.connect().await.expect("connects"));
        let mut session = TestSession::open(&mut locks, "holder", 0).await;
        session.send_calls([(HELD, Call::Lock(graceful_lock(KEY, 1)))]);
        session.next_grant(HELD).await;
        Self {
            session,
            locks,
            last_id: HELD,
        }
    }

    /// Sends `count` calls that the server answers with an error, and waits until they have reached it.
    async fn send_invalid_calls(&mut self, count: u64) {
        let ids = self.last_id + 1..=self.last_id + count;
        self.last_id += count;
        self.session.send_calls(ids.map(|id| (id, lock_call(""))));
        self.flush().await;
    }

    /// Makes a round trip on the session's connection. It may fail if the server is shutting down.
    async fn flush(&mut self) {
        drop(self.locks.get_server_info(v1::GetServerInfoRequest {}).await);
    }

    /// Fills the window and the server's buffers, so that it stops reading the session until the test reads again.
    async fn pause(&mut self) {
        for _ in 0..3 {
            self.send_invalid_calls(5).await;
        }
    }

    /// Sends a heartbeat behind `backlog` calls, reads the session to its end, and checks that `KEY` is not confirmed.
    async fn expect_no_renewal(mut self, backlog: u64) {
        self.send_invalid_calls(backlog).await;
        let heartbeat = self.session.send_heartbeat();
        self.flush().await;

        let mut seen = 0;
        while let Ok(Some(message)) = self.session.next_message().await {
            seen = message.seen;
            if let Some(done) = message.heartbeat {
                assert!(done.not_renewed.contains(&HELD), "behind {backlog} calls: {done:?}");
            }
        }
        assert!(seen >= heartbeat - 1, "the server stopped reading at message {seen}");
    }
}

#[tokio::test]
async fn a_server_that_has_stepped_down_confirms_no_heartbeat() {
    for backlog in BACKLOGS {
        let config = config(|_| {});
        let faults = Faults::default();
        faults.set_role(Role::Active);
        let store = FaultyStore::new(memory_store(&config), faults.clone());
        let server = start_server_over(Arc::new(store), config).await;
        wait_until_async("the server is active", async || server.service.ready().is_ok()).await;
        let mut holder = Holder::start(&server).await;
        holder.pause().await;

        faults.set_role(Role::Standby {
            active_address: "".into(),
        });
        let has_stepped_down = async || server.service.read_key(KEY, 0, None).await.is_err();
        wait_until_async("the server has stepped down", has_stepped_down).await;

        holder.expect_no_renewal(backlog).await;
    }
}

#[tokio::test]
async fn a_server_that_has_shut_down_confirms_no_heartbeat() {
    for backlog in BACKLOGS {
        let server = start_server(config(|_| {})).await;
        let mut holder = Holder::start(&server).await;
        holder.pause().await;

        server.service.shutdown(Duration::from_millis(10)).await;

        holder.expect_no_renewal(backlog).await;
    }
}

/// A full outbox disconnects the session's locks without an event.
#[tokio::test]
async fn a_heartbeat_lists_the_locks_that_a_full_outbox_has_disconnected() {
    // The outbox has room for 16 events.
    let server = start_server(config(|config| config.limits.outbox_bytes_max = 4 * 1024)).await;
    let mut holder = Holder::start(&server).await;
    let mut holds = Vec::new();
    for id in 1_000..1_020 {
        let key = format!("key {id}");
        holder.session.send_calls([(id, lock_call(&key))]);
        let (_, granted) = holder.session.next_grant(id).await;
        holds.push(unlock(&key, "holder", granted.fencing_token));
    }
    holder.pause().await;

    let mut locks = server.locks().await;
    for request in holds {
        locks.unlock(request).await.expect("answered");
    }
    let is_disconnected = async || {
        let view = server.service.read_key(KEY, 0, None).await.expect("the shard answers");
        view.holders.iter().all(|holder| !holder.connected)
    };
    wait_until_async("the holder is disconnected", is_disconnected).await;

    holder.expect_no_renewal(0).await;
}

/// A drain ends the waiter's call at once, but gives the holder time to finish.
#[tokio::test]
async fn a_holder_beside_a_waiter_is_renewed_during_a_drain() {
    let server = start_server(config(|_| {})).await;
    let (_stream, _) = hold(&mut server.locks().await, "busy", "other").await;
    let mut session = Holder::start(&server).await.session;
    session.send_calls([(2, lock_call("busy"))]);
    assert!(matches!(session.next_event().await, (2, _, Event::Queued(_))));

    let service = server.service.clone();
    tokio::spawn(async move { service.shutdown(PATIENCE).await });
    assert!(matches!(session.next_event().await, (2, _, Event::Error(_))));

    let as_of = session.send_heartbeat();
    let renews_all = v1::HeartbeatDone {
        as_of,
        ..v1::HeartbeatDone::default()
    };
    assert_eq!(session.next_heartbeat_done().await, renews_all);
}
