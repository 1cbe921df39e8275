//! Checks each step against the rules for sessions, using only the clients' messages and the shard's public output.
//!
//! Grants:
//!
//! 1. A grant is brief if and only if it follows a wait and is for additional permits (G10). Otherwise, it is final if
//!    and only if it follows a wait, its request is short and simple, and its session is open and responsive (G9).
//! 2. A final grant needs no acknowledgment, is stored as acknowledged, and is marked as final only when it is first
//!    sent.
//! 3. A final grant is never withdrawn. Only an unlock, an operator or the `RELEASE` policy ends it before its lease.
//! 4. A brief grant is withdrawn after `ack_timeout`, and any other unacknowledged grant gets `ack_patience` on top.
//!    Both are stored as unacknowledged, unless G8 applies.
//! 5. A session that has missed a brief grant gets no further one until it sends a message. Its waiters for additional
//!    permits are dropped instead, and no other connected waiter is.
//!
//! Turn notices:
//!
//! 6. A notice goes only to an open session that has opted in, for a request whose grant can be final, and only if the
//!    session could be idle for too long by its turn.
//! 7. A notice goes only to the first connected waiter, once per pass through the queue, and neither during a freeze
//!    nor while its session holds the key.
//! 8. An idle waiter that meets these conditions gets a notice when it first becomes next, unless holds are long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::output::{KeyEvent, KeyEventKind, KeyView, Refused};
use ticketlock_core::types::{LostReason, OnDisconnect, RefusedReason, RequestId, StreamId, TicketId, Time, Token};

use super::clients::Hello;
use super::requests::{ACK_TIMEOUT, RECENTLY, Terms};
use crate::step_report::StepReport;

/// A situation that the random cases must reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    FinalGrant,
    FinalGrantAfterNotice,
    FinalGrantResent,
    FinalGrantRecovered,
    FinalGrantExpired,
    TooIdleForFinalGrant,
    BriefGrant,
    BriefGrantWhileActive,
    ExemptFromBriefGrant,
    BriefGrantMissed,
    WaiterDropped,
    TurnNotice,
    TurnNoticeRequired,
}

impl Situation {
    pub const ALL: [Self; 13] = [
        Self::FinalGrant,
        Self::FinalGrantAfterNotice,
        Self::FinalGrantResent,
        Self::FinalGrantRecovered,
        Self::FinalGrantExpired,
        Self::TooIdleForFinalGrant,
        Self::BriefGrant,
        Self::BriefGrantWhileActive,
        Self::ExemptFromBriefGrant,
        Self::BriefGrantMissed,
        Self::WaiterDropped,
        Self::TurnNotice,
        Self::TurnNoticeRequired,
    ];
}

/// A client's request that is waiting or holds its lock.
#[derive(Clone)]
pub struct Request {
    pub client: usize,
    /// The session on which the request was last sent, and its stream there.
    pub session: usize,
    pub stream: StreamId,
    pub id: RequestId,
    pub terms: Terms,
    pub is_promoted: bool,
}

struct Session {
    hello: Hello,
    is_open: bool,
    heard_at: Time,
    has_missed_grant: bool,
}

struct Hold {
    key: Arc<str>,
    token: Token,
    since: Time,
    kind: GrantKind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum GrantKind {
    Final { lease_end: Time },
    Brief { withdrawn_by: Time },
    Other,
}

#[derive(Default)]
pub struct Judge {
    pub presumes_acks: bool,
    pub requests: BTreeMap<TicketId, Request>,
    pub open_streams: BTreeSet<StreamId>,
    /// The clients with an unanswered turn notice.
    pub notified_clients: BTreeSet<usize>,
    pub situations: BTreeSet<Situation>,
    /// All sessions so far, including the closed ones.
    sessions: Vec<Session>,
    /// All current holds, including those outside of sessions.
    holds: BTreeMap<TicketId, Hold>,
    /// An upper bound on each key's mean hold time.
    longest_holds: BTreeMap<Arc<str>, Duration>,
    /// The tickets that got a notice, with the `order` that identifies their pass through the queue.
    notified: BTreeMap<TicketId, u64>,
    /// The tickets that have had no connected waiter ahead of them at some point.
    were_next: BTreeSet<TicketId>,
    previous: StepReport,
}

impl Judge {
    pub fn new(presumes_acks: bool) -> Self {
        Self {
            presumes_acks,
            ..Self::default()
        }
    }

    /// Returns the requests that hold their lock.
    pub fn holders(&self) -> Vec<TicketId> {
        let tickets = self.requests.keys().copied();
        tickets.filter(|ticket| self.holds.contains_key(ticket)).collect()
    }

    pub fn token_of(&self, holder: TicketId) -> Token {
        self.holds[&holder].token
    }

    /// Returns the index of the new session.
    pub fn on_session_opened(&mut self, hello: Hello, now: Time) -> usize {
        self.sessions.push(Session {
            hello,
            is_open: true,
            heard_at: now,
            has_missed_grant: false,
        });
        self.sessions.len() - 1
    }

    pub fn on_session_closed(&mut self, session: usize) {
        self.sessions[session].is_open = false;
    }

    pub fn on_message(&mut self, session: usize, now: Time) {
        self.sessions[session].heard_at = now;
        self.sessions[session].has_missed_grant = false;
    }

    /// Records a new or resent request. A resent grant has a new `ack_timeout`.
    pub fn on_request(&mut self, ticket: TicketId, request: Request, now: Time) {
        self.requests.insert(ticket, request);
        match self.holds.get_mut(&ticket).map(|hold| &mut hold.kind) {
            Some(GrantKind::Brief { withdrawn_by }) => *withdrawn_by = now.after(ACK_TIMEOUT),
            Some(GrantKind::Final { .. }) => _ = self.situations.insert(Situation::FinalGrantResent),
            Some(GrantKind::Other) | None => {}
        }
    }

    /// A stalled server gives its clients a new `ack_timeout` (T1).
    pub fn on_stall(&mut self, now: Time) {
        for hold in self.holds.values_mut() {
            if let GrantKind::Brief { withdrawn_by } = &mut hold.kind {
                *withdrawn_by = now.after(ACK_TIMEOUT);
            }
        }
    }

    /// A restart closes all sessions, and forgets the turn notices and which grants were brief (T4).
    pub fn on_restart(&mut self) {
        for session in &mut self.sessions {
            session.is_open = false;
        }
        // A shard's restart reattaches the streams without their sessions. No stream has this ID.
        for request in self.requests.values_mut() {
            request.stream = StreamId(0);
        }
        self.notified.clear();
        for hold in self.holds.values_mut() {
            match hold.kind {
                GrantKind::Final { .. } => _ = self.situations.insert(Situation::FinalGrantRecovered),
                GrantKind::Brief { .. } | GrantKind::Other => hold.kind = GrantKind::Other,
            }
        }
    }

    pub fn check(&mut self, mut step: StepReport) {
        for event in std::mem::take(&mut step.events) {
            self.check_event(&event, &mut step);
        }
        assert_eq!(step.final_grants, BTreeSet::new(), "2: not a new grant after a wait");
        self.check_pending_grants(&step);

        for &stream in &step.turn_notices {
            self.check_turn_notice(stream, &step);
        }
        for view in &step.keys {
            self.check_next_waiter(view, &step);
        }

        self.requests.retain(|ticket, _| step.records.contains_key(ticket));
        self.longest_holds
            .retain(|key, _| step.keys.iter().any(|view| view.key == *key));
        self.previous = step;
    }

    fn check_event(&mut self, event: &KeyEvent, step: &mut StepReport) {
        let ticket = event.ticket;
        match &event.kind {
            KeyEventKind::Granted { waited, .. } => {
                let mut kind = GrantKind::Other;
                if waited.is_some() && self.is_connected(ticket) {
                    kind = self.check_grant_after_wait(ticket, step);
                    step.final_grants.remove(&ticket);
                } else if waited.is_none() {
                    assert_eq!(step.withdrawn_in(ticket), None, "1: an immediate grant needs an ack");
                }
                let hold = Hold {
                    key: event.spec.key.clone(),
                    token: event.token.unwrap(),
                    since: step.now,
                    kind,
                };
                self.holds.insert(ticket, hold);
            }
            KeyEventKind::Released { held, .. } => {
                self.holds.remove(&ticket);
                let longest = self.longest_holds.entry(event.spec.key.clone()).or_default();
                *longest = (*longest).max(*held);
            }
            KeyEventKind::Lost { reason, .. } => self.check_loss(ticket, reason, step.now),
            KeyEventKind::Withdrawn => self.check_loss(ticket, &LostReason::NotAcked, step.now),
            KeyEventKind::Left {
                refused:
                    Refused {
                        reason: RefusedReason::Disconnected,
                        ..
                    },
                ..
            } if self.is_connected(ticket) => {
                let has_missed_grant = self.session_of(ticket).has_missed_grant;
                let may_drop = has_missed_grant && self.asks_for_additional_permits(ticket, step);
                assert!(may_drop, "5: a connected waiter was dropped");
                self.situations.insert(Situation::WaiterDropped);
            }
            KeyEventKind::Queued | KeyEventKind::Left { .. } => {}
        }
    }

    fn check_grant_after_wait(&mut self, ticket: TicketId, step: &StepReport) -> GrantKind {
        let terms = self.requests[&ticket].terms.clone();
        let idle_time = self.idle_time(ticket, step.now);
        let is_brief = self.asks_for_additional_permits(ticket, step);
        let is_final = !is_brief && self.can_be_final(ticket) && idle_time <= terms.idle_time_max();
        assert_eq!(step.final_grants.contains(&ticket), is_final, "1: the grant is final");

        let withdrawn_in = step.withdrawn_in(ticket);
        let is_stored_as_unacked = step.records[&ticket].hold.as_ref().unwrap().unacked;
        let lease = step.lease(ticket).unwrap();
        if is_final {
            assert_eq!(withdrawn_in, None, "2: a final grant needs an ack");
            assert!(!is_stored_as_unacked, "2: a final grant is stored as unacknowledged");
            self.situations.insert(Situation::FinalGrant);
            if self.notified.contains_key(&ticket) {
                self.situations.insert(Situation::FinalGrantAfterNotice);
            }
            let lease_end = step.now.after(lease);
            return GrantKind::Final { lease_end };
        }

        let matches_g8 = self.presumes_acks && terms.is_short();
        assert_eq!(is_stored_as_unacked, !matches_g8, "4: stored as unacknowledged");
        if is_brief {
            assert_eq!(withdrawn_in, Some(ACK_TIMEOUT), "4: the deadline of a brief grant");
            assert!(!self.session_of(ticket).has_missed_grant, "5: another brief grant");
            self.situations.insert(Situation::BriefGrant);
            if idle_time <= RECENTLY {
                self.situations.insert(Situation::BriefGrantWhileActive);
            }
            let withdrawn_by = step.now.after(ACK_TIMEOUT);
            return GrantKind::Brief { withdrawn_by };
        }

        let expected = (ACK_TIMEOUT + terms.ack_patience).min(lease).max(ACK_TIMEOUT);
        assert_eq!(withdrawn_in, Some(expected), "4: the deadline of an ordinary grant");
        if self.can_be_final(ticket) {
            self.situations.insert(Situation::TooIdleForFinalGrant);
        }
        GrantKind::Other
    }

    fn check_loss(&mut self, ticket: TicketId, reason: &LostReason, now: Time) {
        let hold = self.holds.remove(&ticket).unwrap();
        match hold.kind {
            GrantKind::Final { lease_end } => {
                assert_ne!(*reason, LostReason::NotAcked, "3: a final grant was withdrawn");
                let is_released = *reason == LostReason::Disconnected
                    && self.requests[&ticket].terms.on_disconnect == OnDisconnect::Release;
                if !is_released && !matches!(reason, LostReason::Revoked { .. }) {
                    assert!(now >= lease_end, "3: a final grant ended early: {reason:?}");
                    self.situations.insert(Situation::FinalGrantExpired);
                }
            }
            GrantKind::Brief { .. } if *reason == LostReason::NotAcked => {
                let session = &mut self.sessions[self.requests[&ticket].session];
                if session.heard_at <= hold.since {
                    session.has_missed_grant = true;
                    self.situations.insert(Situation::BriefGrantMissed);
                }
            }
            GrantKind::Brief { .. } | GrantKind::Other => {}
        }
    }

    fn check_pending_grants(&self, step: &StepReport) {
        for (&ticket, hold) in &self.holds {
            let Some(left) = step.withdrawn_in(ticket) else {
                continue;
            };
            match hold.kind {
                GrantKind::Final { .. } => panic!("3: a final grant can be withdrawn"),
                GrantKind::Brief { withdrawn_by } => {
                    assert!(step.now.after(left) <= withdrawn_by, "4: a brief grant lasts too long");
                }
                GrantKind::Other => {}
            }
        }
    }

    fn check_turn_notice(&mut self, stream: StreamId, step: &StepReport) {
        let found = self.requests.iter().find(|(_, request)| request.stream == stream);
        let (&ticket, request) = found.expect("6: a notice for a stream without a session");
        assert!(self.accepts_turn_notice(ticket), "6: a notice that cannot help");
        let idle_time = self.idle_time(ticket, step.now) + self.longest_hold(request.terms.key());
        assert!(idle_time > request.terms.idle_time_max(), "6: a needless notice");
        self.notified_clients.insert(request.client);
        self.situations.insert(Situation::TurnNotice);

        // A later timer of the same step may have granted or removed the waiter.
        let is_waiting = |view: &KeyView| view.waiters.iter().any(|waiter| waiter.ticket == ticket);
        let Some(view) = step.keys.iter().find(|view| is_waiting(view)) else {
            return;
        };
        let first = view.waiters.iter().find(|waiter| waiter.connected);
        assert_eq!(first.map(|waiter| waiter.ticket), Some(ticket), "7: the next waiter");
        assert!(view.freeze.is_none() || request.is_promoted, "7: a freeze");
        assert!(self.latest_hold_of_session(ticket).is_none(), "7: a holder");
        let order = step.records[&ticket].order;
        assert_ne!(self.notified.insert(ticket, order), Some(order), "7: a second notice");
    }

    fn check_next_waiter(&mut self, view: &KeyView, step: &StepReport) {
        if let Some(first) = view.waiters.first()
            && !self.were_next.contains(&first.ticket)
            && !view.holders.is_empty()
            && view.freeze.is_none()
            && self.needs_turn_notice(first.ticket, step.now)
        {
            let stream = self.requests[&first.ticket].stream;
            assert!(step.turn_notices.contains(&stream), "8: a missing notice");
            self.situations.insert(Situation::TurnNoticeRequired);
        }

        for waiter in &view.waiters {
            self.were_next.insert(waiter.ticket);
            if waiter.connected {
                break;
            }
        }
    }

    /// Returns true if this waiter needs a notice, whatever its key's mean hold time is exactly.
    fn needs_turn_notice(&self, ticket: TicketId, now: Time) -> bool {
        if !self.is_connected(ticket) || !self.accepts_turn_notice(ticket) {
            return false;
        }
        let terms = &self.requests[&ticket].terms;
        let is_idle = self.idle_time(ticket, now) > terms.idle_time_max();
        // The server repeats a notice for 500 ms, and the last answer then stays fresh for the idle time.
        let is_turn_near = self.longest_hold(terms.key()) <= Duration::from_millis(500) + terms.idle_time_max();

        // The waiter may have become next before its session's hold ended in the same step.
        let earlier_views = self.previous.keys.iter().filter(|view| &*view.key == terms.key());
        let mut earlier_holders = earlier_views.flat_map(|view| &view.holders);
        let held_key = earlier_holders.any(|holder| self.is_same_session(holder.ticket, ticket));
        is_idle && is_turn_near && !held_key && self.latest_hold_of_session(ticket).is_none()
    }

    fn asks_for_additional_permits(&mut self, ticket: TicketId, step: &StepReport) -> bool {
        let request = &self.requests[&ticket];
        if !request.terms.accepts_brief_grant() || request.is_promoted {
            return false;
        }
        let Some(latest) = self.latest_hold_of_session(ticket) else {
            return false;
        };

        let has_sent_since_grant = self.session_of(ticket).heard_at > latest.since;
        let owes_ack = |holder| {
            self.previous
                .withdrawn_in(holder)
                .or(step.withdrawn_in(holder))
                .is_some()
        };
        let has_other_holder = self.holds.iter().any(|(&holder, hold)| {
            hold.key == latest.key && !self.is_same_session(holder, ticket) && !owes_ack(holder)
        });
        let is_exempt = self.idle_time(ticket, step.now) <= RECENTLY && (has_sent_since_grant || has_other_holder);
        if is_exempt {
            self.situations.insert(Situation::ExemptFromBriefGrant);
        }
        !is_exempt
    }

    fn can_be_final(&self, ticket: TicketId) -> bool {
        let session = self.session_of(ticket);
        let terms = &self.requests[&ticket].terms;
        session.is_open && session.hello.accepts_final_grants && terms.is_short() && terms.is_simple()
    }

    fn accepts_turn_notice(&self, ticket: TicketId) -> bool {
        self.can_be_final(ticket) && self.session_of(ticket).hello.accepts_turn_notices
    }

    fn latest_hold_of_session(&self, waiter: TicketId) -> Option<&Hold> {
        let key = self.requests[&waiter].terms.key();
        let holds = self.holds.iter().filter(|(_, hold)| &*hold.key == key);
        let own = holds.filter(|(holder, _)| self.is_same_session(**holder, waiter));
        own.map(|(_, hold)| hold).max_by_key(|hold| hold.token)
    }

    /// Returns true if the ticket belongs to a session, and is attached to it.
    fn is_connected(&self, ticket: TicketId) -> bool {
        let request = self.requests.get(&ticket);
        request.is_some_and(|request| self.open_streams.contains(&request.stream))
    }

    fn is_same_session(&self, other: TicketId, ticket: TicketId) -> bool {
        let session = self.requests[&ticket].session;
        self.requests.get(&other).is_some_and(|other| other.session == session)
    }

    fn session_of(&self, ticket: TicketId) -> &Session {
        &self.sessions[self.requests[&ticket].session]
    }

    fn idle_time(&self, ticket: TicketId, now: Time) -> Duration {
        now.since(self.session_of(ticket).heard_at)
    }

    fn longest_hold(&self, key: &str) -> Duration {
        self.longest_holds.get(key).copied().unwrap_or_default()
    }
}
