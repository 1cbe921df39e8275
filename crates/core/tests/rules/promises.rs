//! Goal: the shard keeps every lease that it reports to a client (T2).
//!
//! The reference model cannot show this: it computes a reported lease by the same formula as the shard. This test knows
//! no formula. It records each lease that a client may rely on, and compares it with the time at which the hold ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Renew, Reply, TryReply, UnlockReply};
use ticketlock_core::output::{KeyEvent, KeyEventKind};
use ticketlock_core::record::{ClaimRecord, TicketRecord};
use ticketlock_core::types::{
    DetachCause, KeptBy, LockSpec, LostReason, OnDisconnect, RequestId, StreamId, StreamKind, Time, Token,
};

use crate::harness::ShardHarness;
use crate::operations::{Operation, OperationResult, any_operation, operation_of_claims};
use crate::proptest_config;
use crate::step_report::StepReport;

proptest! {
    #![proptest_config(proptest_config(2_000))]

    #[test]
    fn no_hold_ends_before_a_reported_lease(operations in proptest::collection::vec(any_operation(), 1..200)) {
        check(&operations);
    }

    #[test]
    fn retries_and_reentries_keep_their_leases(operations in proptest::collection::vec(operation_of_claims(), 1..100)) {
        check(&operations);
    }
}

fn check(operations: &[Operation]) {
    let mut ledger = Ledger {
        harness: ShardHarness::new(Config::default()),
        streams: BTreeMap::new(),
        promises: Vec::new(),
    };
    let until_all_expired = Operation::AdvanceTime { millis: u16::MAX };
    for (number, operation) in (1..).zip(operations.iter().chain([&until_all_expired])) {
        ledger.run(operation, number);
    }
}

/// A lease that a client may rely on.
#[derive(Debug)]
struct Promise {
    token: Token,
    until: Time,
    /// The claim that received the lease. `None` for a renewal, which is for the whole hold.
    claim: Option<Claim>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Claim {
    key: Arc<str>,
    owner: Arc<str>,
    request_id: Option<RequestId>,
    /// Tells apart the claims without a request ID, which keep their first stream.
    only_stream: Option<StreamId>,
}

impl Claim {
    fn of(request: &LockRequest) -> Self {
        let stream = request.stream.filter(|_| request.spec.request_id.is_none());
        Self {
            key: Arc::clone(&request.spec.key),
            owner: Arc::clone(&request.spec.owner),
            request_id: request.spec.request_id,
            only_stream: stream.map(|stream| stream.id),
        }
    }
}

/// An open stream.
struct Attachment {
    claim: Claim,
    /// The policy of the claim's first request, which a retry does not change.
    on_disconnect: OnDisconnect,
    kind: StreamKind,
    kept_by: KeptBy,
    outlives_stream: bool,
    /// The token of the latest grant on this stream.
    token: Option<Token>,
    /// The TTL in that grant.
    granted_ttl: Duration,
    /// The end of `max_hold`, according to that grant.
    max_hold_end: Time,
}

impl Attachment {
    fn has_default_policy(&self) -> bool {
        self.on_disconnect == OnDisconnect::Release && self.outlives_stream
    }

    fn is_sign_of_life(&self) -> bool {
        self.kind == StreamKind::Plain && self.kept_by == KeptBy::StreamAndGrace
    }

    /// Returns true if the client may rely on the lease in a grant. Otherwise, the hold lasts as long as the stream.
    fn promises_lease(&self) -> bool {
        match self.on_disconnect {
            _ if self.kind == StreamKind::Session => true,
            OnDisconnect::Lease => true,
            OnDisconnect::Grace(_) => self.kept_by == KeptBy::Nothing,
            OnDisconnect::Release => self.outlives_stream,
        }
    }
}

/// A shard, and the promises that it has made.
struct Ledger {
    harness: ShardHarness,
    streams: BTreeMap<StreamId, Attachment>,
    promises: Vec<Promise>,
}

impl Ledger {
    fn run(&mut self, operation: &Operation, number: u64) {
        // After `RestartShard`, the harness reattaches streams to other claims and with other options than a server would.
        let operation = match operation {
            Operation::RestartShard => &Operation::Restart,
            other => other,
        };
        self.harness.reports = Some(Vec::new());
        let result = operation.run(&mut self.harness, number);

        let mut is_released_by_disconnect = false;
        match (&result, operation) {
            (OperationResult::Command(command, reply, _), _) => match (command, reply) {
                (Command::Detach { stream, cause, .. }, _) => is_released_by_disconnect = self.detach(*stream, *cause),
                _ => self.note_reply(command, reply),
            },
            (_, Operation::Restart) => self.streams.clear(),
            _ => {}
        }

        for report in self.harness.reports.take().unwrap() {
            self.note_grants(&report);
            for event in &report.events {
                self.check_end(event, report.now, is_released_by_disconnect);
            }
        }
    }

    fn note_reply(&mut self, command: &Command, reply: &Reply) {
        match (command, reply) {
            (Command::Lock(request), Reply::Lock(Ok(Some(_)))) => self.attach(request),
            (Command::TryLock(request), Reply::TryLock(Ok(TryReply::Granted(granted)))) => {
                let claim = Claim::of(request);
                let lasts_with_stream = |open: &Attachment| open.claim == claim && !open.promises_lease();
                if !self.streams.values().any(lasts_with_stream) {
                    self.promise(granted.token, self.harness.now.after(granted.ttl), Some(claim));
                }
            }
            (Command::Renew(renew), Reply::Renew(left)) => self.note_renewal(renew, *left),
            (Command::Heartbeat(renewals), Reply::Heartbeat(leases)) => self.note_renewal(&renewals[0], leases[0]),
            (Command::Unlock(unlock), Reply::Unlock(Ok(UnlockReply::Released(_)))) => {
                let claim = Claim {
                    key: Arc::clone(&unlock.key),
                    owner: Arc::clone(&unlock.owner),
                    request_id: unlock.request_id,
                    only_stream: None,
                };
                self.waive(&claim);
                // The claim's stream has ended, and says nothing about a later claim with the same request ID.
                self.streams.retain(|_, open| open.claim != claim);
            }
            _ => {}
        }
    }

    fn attach(&mut self, request: &LockRequest) {
        let claim = Claim::of(request);
        let stream = request.stream.unwrap();
        let attachment = Attachment {
            claim: claim.clone(),
            on_disconnect: self.first_spec(&request.spec).on_disconnect,
            kind: stream.kind,
            kept_by: request.options.kept_by,
            outlives_stream: request.options.outlives_stream,
            token: None,
            granted_ttl: Duration::ZERO,
            max_hold_end: Time::NEVER,
        };
        if !attachment.promises_lease() {
            self.waive(&claim);
        }
        self.streams.retain(|_, earlier| earlier.claim != claim);
        self.streams.insert(stream.id, attachment);
    }

    /// Returns the first attempt of a request.
    fn first_spec<'a>(&'a self, spec: &'a LockSpec) -> &'a LockSpec {
        let claims = self.harness.records.tickets.iter().flat_map(|ticket| &ticket.claims);
        let mut specs = claims.map(|claim| &*claim.spec);
        let is_retried = |first: &&LockSpec| {
            spec.request_id.is_some()
                && (&first.key, &first.owner, first.request_id) == (&spec.key, &spec.owner, spec.request_id)
        };
        specs.find(is_retried).unwrap_or(spec)
    }

    /// Returns true if the client gives up its claim by closing this stream.
    fn detach(&mut self, stream: StreamId, cause: DetachCause) -> bool {
        let Some(attachment) = self.streams.remove(&stream) else {
            return false;
        };
        if attachment.has_default_policy() {
            self.note_last_sign_of_life(&attachment);
            return false;
        }
        let releases = attachment.on_disconnect == OnDisconnect::Release && cause == DetachCause::Closed;
        if releases {
            self.waive(&attachment.claim);
        }
        releases
    }

    /// With the default policy, a stream that keeps a hold alive promises one more TTL when it ends (T11).
    fn note_last_sign_of_life(&mut self, attachment: &Attachment) {
        let Some(token) = attachment.token else { return };
        let is_held = |ticket: &&TicketRecord| ticket.hold.as_ref().is_some_and(|hold| hold.token == token);
        // The stream of a claim that was unlocked promises nothing, although other claims may keep the hold.
        let is_own = |claim: &ClaimRecord| claim.spec.request_id == attachment.claim.request_id;
        if let Some(ticket) = self.harness.records.tickets.iter().find(is_held)
            && ticket.claims.iter().any(is_own)
            && attachment.is_sign_of_life()
        {
            let ttl = ticket.ttl.max(attachment.granted_ttl);
            let length = ttl.min(attachment.max_hold_end.since(self.harness.now));
            self.promise(token, self.harness.now.after(length), Some(attachment.claim.clone()));
        }
    }

    fn note_renewal(&mut self, renew: &Renew, left: Option<Duration>) {
        if let Some(left) = left {
            self.promise(renew.token, self.harness.now.after(left), None);
        }
    }

    /// Counts each lease from its grant. A client counts from an earlier time, at which it sent a request.
    fn note_grants(&mut self, report: &StepReport) {
        for (stream, granted) in &report.grants {
            let Some(attachment) = self.streams.get_mut(stream).filter(|open| open.promises_lease()) else {
                continue;
            };
            attachment.token = Some(granted.token);
            attachment.granted_ttl = granted.ttl;
            attachment.max_hold_end = granted.max_hold_left.map_or(Time::NEVER, |left| report.now.after(left));

            let needs_ack = attachment.kind == StreamKind::Session && report.withdrawn_in(granted.ticket).is_some();
            let length = if needs_ack {
                granted.ttl.min(Config::default().ack_timeout)
            } else {
                granted.ttl
            };
            let claim = attachment.claim.clone();
            self.promise(granted.token, report.now.after(length), Some(claim));
        }
    }

    fn promise(&mut self, token: Token, until: Time, claim: Option<Claim>) {
        self.promises.push(Promise { token, until, claim });
    }

    /// Drops the promises to a claim whose client no longer relies on them.
    fn waive(&mut self, claim: &Claim) {
        self.promises.retain(|promise| promise.claim.as_ref() != Some(claim));
    }

    fn check_end(&self, event: &KeyEvent, now: Time, is_released_by_disconnect: bool) {
        match &event.kind {
            KeyEventKind::Lost {
                reason: LostReason::Revoked { .. },
                ..
            } => return,
            KeyEventKind::Lost { .. } | KeyEventKind::Withdrawn => {}
            _ => return,
        }
        let token = event.token.unwrap();
        for promise in self.promises.iter().filter(|promise| promise.token == token) {
            let is_waived = is_released_by_disconnect && promise.claim.is_none();
            let left = promise.until.since(now);
            assert!(
                left.is_zero() || is_waived,
                "{:?} ends a hold {left:?} too early for {promise:?}",
                event.kind
            );
        }
    }
}
