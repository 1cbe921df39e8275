//! Goal: a client never applies a heartbeat to a call that has ended.
//!
//! The protocol requires a client to process a message's events before its heartbeat. A relay adds a lock's error to a real
//! server's confirming `HeartbeatDone`, and then forwards nothing more.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use test_support::server::{config, start_server};
use test_support::wait::wait_until;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;
use tokio::runtime::Runtime;
use tonic::Code;

use super::agent::{Agent, Language};
use super::session_editor::{Editor, start_relay};

const TTL: Duration = Duration::from_secs(6);

pub fn a_heartbeat_does_not_renew_a_call_that_has_ended(language: Language) {
    std::thread::scope(|scope| {
        for reason in ["NOT_ACTIVE", "STORE_UNAVAILABLE"] {
            scope.spawn(move || check(language, reason));
        }
    });
}

fn check(language: Language, reason: &'static str) {
    let runtime = Runtime::new().expect("a runtime");
    let server = runtime.block_on(start_server(config(|_| {})));
    let script = Arc::new(Mutex::new(Script {
        reason,
        lock_call: None,
        confirmed_at: Instant::now(),
        has_ended: false,
    }));
    let relay = runtime.block_on(start_relay(server.address, Arc::clone(&script)));
    let mut agent = Agent::start(language, &format!("http://{relay}"));
    agent.ask(&format!("lock it k {} -", TTL.as_millis()), "granted");

    let lease_end = wait_until("the scripted message is sent", || {
        let script = script.lock().expect("no panic");
        script.has_ended.then_some(script.confirmed_at + TTL)
    });
    wait_until("the client reports the loss", || {
        let left_max = lease_end.saturating_duration_since(Instant::now());
        agent.send("lease it");
        let (event, value) = agent.next_event("it");
        if event == "lease" {
            let left_ms: f64 = value.parse().expect("a number");
            assert!(
                left_ms <= left_max.as_secs_f64() * 1e3,
                "{reason}: {left_ms} ms exceeds {left_max:?}"
            );
        }
        event == "lost"
    });
}

struct Script {
    /// The reason of the error that ends the lock's call.
    reason: &'static str,
    /// The call ID of the lock, once it is granted.
    lock_call: Option<u64>,
    /// When the relay forwarded the last unedited message, which may have confirmed the lease.
    confirmed_at: Instant,
    /// The scripted message has been sent.
    has_ended: bool,
}

impl Editor for Script {
    /// Adds the lock's error to the first heartbeat response that would extend the lease noticeably.
    fn edit(&mut self, message: &mut v1::SessionResponse) {
        if let Some(id) = self.lock_call
            && message.heartbeat.is_some()
            && message.events.is_empty()
            && self.confirmed_at.elapsed() > TTL / 6
        {
            let error = v1::SessionError {
                code: Code::Unavailable.into(),
                reason: self.reason.to_owned(),
                ..v1::SessionError::default()
            };
            message.events.push(v1::SessionEvent {
                id,
                event: Some(Event::Error(error)),
                ..v1::SessionEvent::default()
            });
            self.has_ended = true;
            return;
        }

        self.confirmed_at = Instant::now();
        for event in &message.events {
            if matches!(event.event, Some(Event::Granted(_))) {
                self.lock_call = Some(event.id);
            }
        }
    }

    fn has_ended(&self) -> bool {
        self.has_ended
    }
}
