//! Test of a session whose client does not read its events.

use test_support::calls::{LockClient, hold, unlock};
use test_support::server::{config, start_server};
use test_support::test_session::{TestSession, lock_call};
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1::session_event::Event;
use tonic::transport::Endpoint;

/// The client's default window has room for all events of the test, so the server would not notice that they are unread.
const WINDOW_BYTES: u32 = 256;
/// This is room for 16 events.
const OUTBOX_BYTES: usize = 4 * 1024;
/// So many grants exceed the window and the outbox together.
const GRANTS: u64 = 100;

/// Goal: if a client stops reading, only its own session ends: with `OUTBOX_FULL`, which it receives when it reads
/// again. Its requests end before that, and other clients never wait for it.
#[tokio::test]
async fn only_the_session_that_does_not_read_ends() {
    let server = start_server(config(|config| config.limits.outbox_bytes_max = OUTBOX_BYTES)).await;
    let mut others = server.locks().await;
    let mut reading = TestSession::open(&mut others, "reading", 0).await;
    let endpoint = Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES);
    let mut locks = LockClient::new(endpoint.connect().await.expect("connects"));
    let mut stuck = TestSession::open(&mut locks, "stuck", 0).await;

    let mut holds = Vec::new();
    for id in 1..=GRANTS {
        let key = format!("key {id}");
        let (stream, token) = hold(&mut others, &key, "holder").await;
        enqueue(&mut stuck, id, &key).await;
        holds.push((key, token, stream));
    }
    let (_stream, last_token) = hold(&mut others, "last", "holder").await;
    enqueue(&mut stuck, GRANTS + 1, "last").await;

    // From here on, the session is not read.
    for (key, token, _stream) in holds {
        others.unlock(unlock(&key, "holder", token)).await.expect("answered");
    }
    server.until_waiters("last", 0).await;

    enqueue(&mut reading, 1, "last").await;
    let request = unlock("last", "holder", last_token);
    others.unlock(request).await.expect("answered");
    reading.next_grant(1).await;

    stuck.expect_failure(ErrorReason::OutboxFull).await;
    drop(reading);
    server.until_empty().await;
}

/// Requests a key that is held, and reads the position in its queue.
async fn enqueue(session: &mut TestSession, id: u64, key: &str) {
    session.send_calls([(id, lock_call(key))]);
    let (_, _, event) = session.next_event().await;
    assert!(matches!(event, Event::Queued(_)), "{event:?}");
}
