//! Three clients with one session each, and their random operations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::select;
use ticketlock_core::Config;
use ticketlock_core::command::{Command, Renew, Reply, Unlock};
use ticketlock_core::control::Scope;
use ticketlock_core::session::ClientSession;
use ticketlock_core::types::{DetachCause, RequestId, StreamId, StreamKind, TicketId};

use super::judge::{Judge, Request, Situation};
use super::requests::{Terms, any_terms};
use crate::control::Control;
use crate::harness::ShardHarness;
use crate::operations::{Operation, any_operation};

/// The owner of each client. Two share a name, so the rules have to tell their sessions apart. No other operation uses
/// these names, so it cannot retry or reenter the requests of a session.
const OWNERS: [&str; 3] = ["s", "s", "t"];

/// `holder` and `request` are indexes into the current holders and requests of all sessions.
#[derive(Clone, Debug)]
pub enum SessionOperation {
    /// The client makes `count` requests with the same terms.
    Lock {
        client: usize,
        terms: Terms,
        count: usize,
    },
    Acknowledge {
        holder: usize,
    },
    Unlock {
        holder: usize,
    },
    Cancel {
        request: usize,
    },
    /// The client sends a message without calls.
    Send {
        client: usize,
    },
    AnswerTurnNotices,
    Close {
        client: usize,
        cause: DetachCause,
    },
    /// The client opens a new session, even if the server has not noticed the end of the old one.
    Reconnect {
        client: usize,
        hello: Hello,
    },
    AdvanceTime {
        millis: u64,
    },
    Other(Operation),
}

/// The options of a session.
#[derive(Clone, Copy, Debug)]
pub struct Hello {
    pub accepts_final_grants: bool,
    pub accepts_turn_notices: bool,
}

pub fn session_operation() -> impl Strategy<Value = SessionOperation> {
    let client = || 0..OWNERS.len();
    let mostly = || proptest::bool::weighted(0.7);
    let hello = (mostly(), mostly()).prop_map(|(accepts_final_grants, accepts_turn_notices)| Hello {
        accepts_final_grants,
        accepts_turn_notices,
    });
    let cause = select(&[DetachCause::Closed, DetachCause::Unreachable]);
    let millis = select(&[1, 1, 10, 20, 21, 21, 100, 500, 1_000]);
    let semaphore = any_terms().prop_map(Terms::for_one_permit);
    let freeze = Control::Freeze(Scope::new("b", false), "op".into(), Duration::from_millis(300));
    prop_oneof![
        20 => (client(), any_terms()).prop_map(|(client, terms)| SessionOperation::Lock { client, terms, count: 1 }),
        2 => (client(), semaphore, 2..7_usize)
            .prop_map(|(client, terms, count)| SessionOperation::Lock { client, terms, count }),
        4 => (0..8_usize).prop_map(|holder| SessionOperation::Acknowledge { holder }),
        16 => (0..8_usize).prop_map(|holder| SessionOperation::Unlock { holder }),
        2 => (0..16_usize).prop_map(|request| SessionOperation::Cancel { request }),
        3 => client().prop_map(|client| SessionOperation::Send { client }),
        6 => Just(SessionOperation::AnswerTurnNotices),
        2 => (client(), cause).prop_map(|(client, cause)| SessionOperation::Close { client, cause }),
        2 => (client(), hello).prop_map(|(client, hello)| SessionOperation::Reconnect { client, hello }),
        26 => millis.prop_map(|millis| SessionOperation::AdvanceTime { millis }),
        2 => Just(SessionOperation::Other(Operation::Control(freeze))),
        12 => any_operation().prop_map(SessionOperation::Other),
    ]
}

pub struct Clients {
    harness: ShardHarness,
    judge: Judge,
    /// Each client's open session, with its index in the judge's sessions.
    sessions: [Option<(usize, Arc<ClientSession>)>; OWNERS.len()],
    requests_made: u128,
}

impl Clients {
    pub fn new(config: Config, presumes_acks: bool) -> Self {
        let mut harness = ShardHarness::new(Config {
            presumes_acks,
            ..config
        });
        harness.reports = Some(Vec::new());
        Self {
            harness,
            judge: Judge::new(presumes_acks),
            sessions: Default::default(),
            requests_made: 0,
        }
    }

    pub fn run(&mut self, operation: &SessionOperation, number: u64) {
        match *operation {
            SessionOperation::Lock {
                client,
                ref terms,
                count,
            } => {
                self.send_message(client);
                for _ in 0..count {
                    self.requests_made += 1;
                    self.send_lock(client, terms.clone(), RequestId(self.requests_made.to_be_bytes()));
                }
            }
            SessionOperation::Acknowledge { holder } => self.acknowledge(pick(&self.judge.holders(), holder)),
            SessionOperation::Unlock { holder } => self.unlock(pick(&self.judge.holders(), holder)),
            SessionOperation::Cancel { request } => {
                let tickets = Vec::from_iter(self.judge.requests.keys().copied());
                self.unlock(pick(&tickets, request));
            }
            SessionOperation::Send { client } => self.send_message(client),
            SessionOperation::AnswerTurnNotices => {
                for client in std::mem::take(&mut self.judge.notified_clients) {
                    self.send_message(client);
                }
            }
            SessionOperation::Close { client, cause } => self.close(client, cause),
            SessionOperation::Reconnect { client, hello } => self.connect(client, hello),
            SessionOperation::AdvanceTime { millis } => self.advance(Duration::from_millis(millis)),
            SessionOperation::Other(ref operation) => self.run_other(operation, number),
        }
    }

    /// Lets all clients die, checks that the shard becomes empty, and returns the situations that have occurred.
    pub fn finish(mut self) -> BTreeSet<Situation> {
        for client in 0..OWNERS.len() {
            self.close(client, DetachCause::Unreachable);
        }
        self.advance(Duration::from_secs(120));

        self.harness.reports = None;
        self.harness.drain();
        self.judge.situations
    }

    /// Lets the server hear from the client, which first reconnects if it has no session.
    fn send_message(&mut self, client: usize) {
        if let Some((index, session)) = &self.sessions[client] {
            session.hear(self.harness.now);
            self.judge.on_message(*index, self.harness.now);
        } else {
            let hello = Hello {
                accepts_final_grants: true,
                accepts_turn_notices: true,
            };
            self.connect(client, hello);
        }
    }

    /// Opens a session, and resends the client's requests on it.
    fn connect(&mut self, client: usize, hello: Hello) {
        let index = self.judge.on_session_opened(hello, self.harness.now);
        let session = ClientSession::new(index as u64, hello.accepts_final_grants, self.harness.now);
        let session = session.with_turn_notices(hello.accepts_turn_notices);
        self.sessions[client] = Some((index, Arc::new(session)));

        for ticket in Vec::from_iter(self.judge.requests.keys().copied()) {
            self.advance(Duration::ZERO);
            // A disconnected waiter can lose its promotion without an event, so the judge could not follow it.
            let request = self.judge.requests.get(&ticket);
            if let Some(request) = request.filter(|request| request.client == client && !request.is_promoted) {
                self.send_lock(client, request.terms.clone(), request.id);
            }
        }
    }

    fn close(&mut self, client: usize, cause: DetachCause) {
        let Some((index, session)) = self.sessions[client].take() else {
            return;
        };
        session.close();
        self.judge.on_session_closed(index);

        let requests = self.judge.requests.values().filter(|request| request.session == index);
        for stream in Vec::from_iter(requests.map(|request| request.stream)) {
            self.advance(Duration::ZERO);
            if let Some((key, ticket)) = self.harness.streams.remove(&stream.0) {
                self.harness.apply(Command::Detach {
                    key,
                    ticket,
                    stream,
                    cause,
                });
                self.check_steps();
            }
        }
    }

    fn send_lock(&mut self, client: usize, terms: Terms, id: RequestId) {
        self.advance(Duration::ZERO);
        let (index, session) = self.sessions[client].clone().unwrap();
        let stream = self.harness.new_stream(StreamKind::Session);
        let mut request = terms.to_request(OWNERS[client], id);
        request.options.session = Some(session);
        request.stream = Some(stream);
        request.attach_number = index as u64;

        let (reply, _) = self.harness.apply(Command::Lock(request));
        if let Reply::Lock(Ok(Some(ticket))) = reply {
            let request = Request {
                client,
                session: index,
                stream: stream.id,
                id,
                terms,
                is_promoted: false,
            };
            self.judge.on_request(ticket, request, self.harness.now);
        }
        self.check_steps();
    }

    fn acknowledge(&mut self, holder: Option<TicketId>) {
        let Some(ticket) = holder else { return };
        let Request { client, terms, .. } = self.judge.requests[&ticket].clone();
        let renew = Renew {
            key: terms.key().into(),
            owner: OWNERS[client].into(),
            token: self.judge.token_of(ticket),
            ..Renew::default()
        };
        self.send_call(client, Command::Renew(renew));
    }

    fn unlock(&mut self, ticket: Option<TicketId>) {
        let Some(ticket) = ticket else { return };
        let Request { client, terms, id, .. } = self.judge.requests[&ticket].clone();
        let unlock = Unlock {
            key: terms.key().into(),
            owner: OWNERS[client].into(),
            token: None,
            request_id: Some(id),
            ..Unlock::default()
        };
        self.send_call(client, Command::Unlock(unlock));
    }

    fn send_call(&mut self, client: usize, command: Command) {
        self.send_message(client);
        self.advance(Duration::ZERO);
        self.harness.apply(command);
        self.check_steps();
    }

    fn run_other(&mut self, operation: &Operation, number: u64) {
        self.advance(Duration::ZERO);
        if let Operation::Control(Control::Promote { key, position, .. }) = operation {
            let waiters = self.harness.shard.get(key, usize::MAX, None, self.harness.now).waiters;
            let ticket = waiters.get(*position).map(|waiter| waiter.ticket);
            if let Some(request) = ticket.and_then(|ticket| self.judge.requests.get_mut(&ticket)) {
                request.is_promoted = true;
            }
        }

        operation.run_now(&mut self.harness, number);
        match operation {
            Operation::Restart | Operation::RestartShard => {
                self.sessions = Default::default();
                self.judge.on_restart();
                // A recovered hold counts as granted now, and no client can reconnect in the same instant.
                self.advance(Duration::from_millis(1));
            }
            Operation::Stall { .. } => self.judge.on_stall(self.harness.now),
            _ => {}
        }
        self.check_steps();
    }

    /// Lets time pass. Call this before each command, so that due timers get their own steps. The judge could not tell
    /// otherwise whether they fired before or after the command took effect.
    fn advance(&mut self, by: Duration) {
        self.harness.advance(by, |_, _, _| {});
        self.check_steps();
    }

    fn check_steps(&mut self) {
        let open_streams = self.harness.streams.keys().map(|&id| StreamId(id)).collect();
        self.judge.open_streams = open_streams;
        for report in self.harness.reports.replace(Vec::new()).unwrap() {
            self.judge.check(report);
        }
    }
}

fn pick(tickets: &[TicketId], index: usize) -> Option<TicketId> {
    tickets.get(index.checked_rem(tickets.len())?).copied()
}
