//! Goal: an idle waiter gets a final grant by answering its turn notice, and a client that closes never blocks the key.

use std::time::Duration;

use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::wait::{outlast, wait_until};
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::commits::lease_ms;
use super::session_tap::SessionTap;

/// The long key tells the calls for the lock from heartbeats and pings.
const KEY_BYTES: usize = 500;
/// The idle time up to which a grant is final. The default of 20 ms is too short for a busy machine.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// A key with a holder and two waiters. The agent is the second waiter, and the test plays the others.
struct Queue {
    key: String,
    agent: Agent,
    others: TestSession,
    token: u64,
    proxy: Proxy,
    tap: SessionTap,
    server: TestServer,
    runtime: Runtime,
}

impl Queue {
    fn start(language: Language) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let server = runtime.block_on(start_server(config(|config| config.core.ack_timeout = IDLE_MAX * 50)));
        let tap = runtime.block_on(SessionTap::start(server.address));
        let proxy = runtime.block_on(Proxy::start(tap.address));

        let key = "k".repeat(KEY_BYTES);
        let mut agent = Agent::start(language, &format!("http://{}", proxy.address));
        // A slow start of the agent must not lengthen the next hold, because long holds cause no notices.
        agent.lock("first", &key);
        agent.unlock("first");

        let mut others = runtime.block_on(async { TestSession::open(&mut server.locks().await, "others", 0).await });
        others.send_calls([(1, lock_call(&key)), (2, lock_call(&key))]);
        let (_, granted) = runtime.block_on(others.next_grant(1));
        agent.ask(&format!("lock it {key} 60000 -"), "queued");
        // The agent's request is then too old for a final grant. After such a long hold, the server sends the notice
        // even if the agent has sent a heartbeat in the meantime.
        outlast(IDLE_MAX + Duration::from_millis(100));

        Self {
            key,
            agent,
            others,
            token: granted.fencing_token,
            proxy,
            tap,
            server,
            runtime,
        }
    }

    /// Passes the lock to the first waiter. Returns the number of the message with the agent's turn notice.
    fn make_agent_next(&mut self) -> u64 {
        self.others.send_calls([(3, unlock_call(&self.key, self.token))]);
        self.token = loop {
            if let (2, _, Event::Granted(granted)) = self.runtime.block_on(self.others.next_event()) {
                break granted.fencing_token;
            }
        };
        wait_until("the server has sent a turn notice", || {
            let notice = self.tap.responses().into_iter().find(|message| message.turn_notice);
            notice.map(|message| message.number)
        })
    }

    /// Makes the agent the next waiter, and returns its first message after the notice. Later ones are held back.
    fn await_answer(&mut self) -> v1::SessionRequest {
        let notice = self.make_agent_next();
        let answer = wait_until("the agent has sent a message after the notice", || {
            self.tap.requests().into_iter().find(|message| message.seen >= notice)
        });
        self.proxy.link.send_replace(Link::NoRequests);
        answer
    }

    /// Closes the agent's client. The server does not get the cancellation yet, so the request stays in the queue.
    fn begin_close(&mut self) {
        self.proxy.link.send_replace(Link::NoRequests);
        let bytes_before = self.proxy.request_bytes();
        self.agent.send("close");
        wait_until("the client has cancelled its request", || {
            self.proxy.request_bytes() > bytes_before + KEY_BYTES
        });
    }

    fn finish_close(&mut self) {
        self.proxy.link.send_replace(Link::Open);
        self.agent.next_event("closed");
    }

    /// Passes the lock to the agent, and returns the event with its grant.
    fn grant_to_agent(&mut self) -> v1::SessionEvent {
        self.others.send_calls([(4, unlock_call(&self.key, self.token))]);
        wait_until("the server has sent the grant", || {
            let mut events = self.tap.responses().into_iter().flat_map(|message| message.events);
            events.find(|event| matches!(&event.event, Some(Event::Granted(it)) if it.fencing_token > self.token))
        })
    }
}

fn is_empty(message: &v1::SessionRequest) -> bool {
    message.hello.is_none() && !message.heartbeat && message.calls.is_empty()
}

pub fn an_idle_waiter_answers_its_turn_notice_and_gets_a_final_grant(language: Language) {
    // After a stall, the answer can be too old, or share its message with a heartbeat. Such a round proves nothing.
    let mut queue = wait_until("an empty answer has caused a final grant", || {
        let mut queue = Queue::start(language);
        let answer = queue.await_answer();
        let grant = queue.grant_to_agent();
        (is_empty(&answer) && grant.is_final_grant && grant.as_of == answer.number).then_some(queue)
    });

    // No acknowledgment can reach the server, so the agent relies on the send time of its answer.
    queue.agent.expect_grant("it");
    assert!(lease_ms(&mut queue.agent, "it") > 30_000.0);

    queue.proxy.link.send_replace(Link::Open);
    queue.agent.unlock("it");
    // If the test stalls before the grant, the server repeats its notice.
    let answers = queue.tap.requests().into_iter().filter(is_empty).count();
    let notices = queue
        .tap
        .responses()
        .iter()
        .filter(|message| message.turn_notice)
        .count();
    assert!(answers <= notices, "{answers} answers to {notices} notices");
}

pub fn a_closing_client_does_not_answer_its_turn_notice(language: Language) {
    let mut queue = Queue::start(language);
    queue.begin_close();
    queue.make_agent_next();
    outlast(Duration::from_millis(300));
    queue.finish_close();
    let requests = queue.tap.requests();
    assert!(!requests.iter().any(is_empty), "{requests:?}");
}

pub fn a_client_that_closes_after_its_answer_releases_its_final_grant(language: Language) {
    let mut queue = wait_until("a final grant has crossed the cancellation", || {
        let mut queue = Queue::start(language);
        queue.await_answer();
        queue.begin_close();
        queue.grant_to_agent().is_final_grant.then_some(queue)
    });
    queue.finish_close();

    let request = v1::GetLockRequest {
        key: queue.key.clone(),
        ..v1::GetLockRequest::default()
    };
    let state = queue
        .runtime
        .block_on(async { queue.server.locks().await.get_lock(request).await });
    assert!(!state.expect("a response").into_inner().held);
}
