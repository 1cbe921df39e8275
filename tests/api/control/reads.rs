//! Goal: `get` on a session tells the same about a key as `GetLock`.

use test_support::calls::{granted, hold, lock, request};
use test_support::server::{config, start_server};
use test_support::test_session::TestSession;
use ticketlock::internals::config::AdminAccess;
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

use super::{freeze, pool};

/// Removes the times that pass between two reads.
fn without_times(mut response: v1::GetLockResponse) -> v1::GetLockResponse {
    for holder in &mut response.lock.as_mut().expect("a key").holders {
        holder.held = None;
        holder.lease_left = None;
    }
    response
}

#[tokio::test]
async fn get_on_a_session_agrees_with_get_lock() {
    let server = start_server(config(|config| config.admin = AdminAccess::AllClients)).await;
    let mut locks = server.locks().await;
    let mut control = ControlServiceClient::new(server.channel().await);
    let _held = hold(&mut locks, "held", "ann").await;
    control.freeze(freeze("frozen")).await.expect("frozen");
    control.set_pool(pool("pool", 1)).await.expect("set");
    let one_member = v1::LockRequest {
        mode: v1::LockMode::Permits.into(),
        permits: 1,
        ..request("pool", "bob")
    };
    let mut member = lock(&mut locks, one_member).await.expect("accepted");
    granted(&mut member).await;

    let mut session = TestSession::open(&mut locks, "bob", 1).await;
    for (key, expected) in [
        ("free", v1::Availability::Free),
        ("held", v1::Availability::Held),
        ("frozen", v1::Availability::Frozen),
        ("pool", v1::Availability::Held),
    ] {
        let get = v1::GetLockRequest {
            key: key.into(),
            owner: "ann".into(),
            ..Default::default()
        };
        let of_call = locks.get_lock(get.clone()).await.expect("read").into_inner();
        session.send_calls([(session.number, Call::Get(get))]);
        let (_, _, Event::Get(of_session)) = session.next_event().await else {
            panic!("the state of {key} was expected")
        };

        assert_eq!(
            of_session.lock.as_ref().expect("a key").availability(),
            expected,
            "{key}"
        );
        assert_eq!(without_times(of_session), without_times(of_call), "{key}");
    }
}
