//! A client of the `Session` call that only uses the generated code, so that tests control each message.

use std::collections::VecDeque;

use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::PATIENCE;
use crate::calls::{LockClient, expect_error, request, unlock};

/// A session, with the responses that the test has not read yet.
pub struct TestSession {
    pub requests: mpsc::UnboundedSender<v1::SessionRequest>,
    pub responses: Streaming<v1::SessionResponse>,
    /// The number of the last message that was sent.
    pub number: u64,
    pub events: VecDeque<v1::SessionEvent>,
    pub heartbeats: VecDeque<v1::HeartbeatDone>,
    pub is_draining: bool,
    pub welcome: v1::Welcome,
}

impl TestSession {
    /// Sends `Hello` and waits for `Welcome`.
    pub async fn open(locks: &mut LockClient, owner: &str, attach: u64) -> Self {
        let hello = v1::Hello {
            owner: owner.to_owned(),
            attach,
            ..v1::Hello::default()
        };
        Self::open_with(locks, hello).await
    }

    pub async fn open_with(locks: &mut LockClient, hello: v1::Hello) -> Self {
        let (requests, inbox) = mpsc::unbounded_channel();
        let hello = v1::SessionRequest {
            number: 1,
            hello: Some(hello),
            ..v1::SessionRequest::default()
        };
        requests.send(hello).expect("open");
        let responses = locks
            .session(UnboundedReceiverStream::new(inbox))
            .await
            .expect("opened");
        let mut session = Self {
            requests,
            responses: responses.into_inner(),
            number: 1,
            events: VecDeque::new(),
            heartbeats: VecDeque::new(),
            is_draining: false,
            welcome: v1::Welcome::default(),
        };
        let first = session.next_message().await.expect("no error").expect("not the end");
        session.welcome = first.welcome.expect("welcome comes first");
        session
    }

    /// Sends calls in one message. Returns the number of the message.
    pub fn send_calls(&mut self, calls: impl IntoIterator<Item = (u64, Call)>) -> u64 {
        let calls = calls
            .into_iter()
            .map(|(id, call)| v1::SessionCall { id, call: Some(call) });
        self.send_message(v1::SessionRequest {
            calls: calls.collect(),
            ..v1::SessionRequest::default()
        })
    }

    pub fn send_heartbeat(&mut self) -> u64 {
        self.send_message(v1::SessionRequest {
            heartbeat: true,
            ..v1::SessionRequest::default()
        })
    }

    pub fn send_message(&mut self, message: v1::SessionRequest) -> u64 {
        self.number += 1;
        let number = self.number;
        // Sending fails if the server has ended the session. The test sees that when it reads the responses.
        let _ = self.requests.send(v1::SessionRequest { number, ..message });
        number
    }

    pub async fn next_message(&mut self) -> Result<Option<v1::SessionResponse>, Status> {
        tokio::time::timeout(PATIENCE, self.responses.message())
            .await
            .expect("a message in time")
    }

    pub async fn read_message(&mut self) {
        let message = self.next_message().await.expect("no error").expect("not the end");
        self.events.extend(message.events);
        self.heartbeats.extend(message.heartbeat);
        self.is_draining |= message.server_draining.is_some();
    }

    /// Returns the next event of any call: the id of the call, `as_of` and the event.
    pub async fn next_event(&mut self) -> (u64, u64, Event) {
        while self.events.is_empty() {
            self.read_message().await;
        }
        let event = self.events.pop_front().expect("just read");
        (event.id, event.as_of, event.event.expect("a known event"))
    }

    /// Returns the next event, which must be the grant of this call, and its `as_of`.
    pub async fn next_grant(&mut self, id: u64) -> (u64, v1::Granted) {
        match self.next_event().await {
            (of, as_of, Event::Granted(granted)) if of == id => (as_of, granted),
            other => panic!("a grant of {id} was expected, not {other:?}"),
        }
    }

    pub async fn next_heartbeat_done(&mut self) -> v1::HeartbeatDone {
        while self.heartbeats.is_empty() {
            self.read_message().await;
        }
        self.heartbeats.pop_front().expect("just read")
    }

    /// Checks that the server ends the session with this error.
    pub async fn expect_failure(mut self, reason: ErrorReason) {
        let end = loop {
            match self.next_message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the session ended without an error"),
                Err(status) => break status,
            }
        };
        expect_error(Err::<(), _>(end), reason);
    }
}

pub fn lock_call(key: &str) -> Call {
    Call::Lock(request(key, ""))
}

pub fn graceful_lock(key: &str, id: u8) -> v1::LockRequest {
    v1::LockRequest {
        request_id: vec![id; 16],
        on_disconnect: v1::OnDisconnect::Grace.into(),
        ..request(key, "")
    }
}

pub fn unlock_call(key: &str, token: u64) -> Call {
    Call::Unlock(unlock(key, "", token))
}

pub fn renew_call(key: &str, fencing_token: u64) -> Call {
    Call::Renew(v1::RenewItem {
        key: key.into(),
        fencing_token,
        ttl: None,
        detach: false,
    })
}
