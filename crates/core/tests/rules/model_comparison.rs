//! Applies random operations to a shard and to a simple model of the rules, and compares all replies, events and views.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use ticketlock_core::Config;
use ticketlock_core::cause::Cause;
use ticketlock_core::command::{Command, CommandError, ForceReply, Released, Reply, TryReply, UnlockReply};
use ticketlock_core::output::{Availability, Event, Refused};
use ticketlock_core::types::{LostReason, Token};

use crate::harness::{SentEvent, ShardHarness};
use crate::model::{AWAY_WAIT, Model, ModelEvent, ModelReply, ModelSkip};
use crate::operations::{Operation, OperationResult, operation_of_jobs, operation_of_pools, operation_on_time};
use crate::proptest_config;

proptest! {
    #![proptest_config(proptest_config(1_500))]

    /// The shard behaves like the model, for any sequence of commands, disconnects, restarts and waiting times.
    #[test]
    fn shard_behaves_like_the_model(operations in proptest::collection::vec(operation_on_time(), 1..200)) {
        check(&operations);
    }
}

proptest! {
    #![proptest_config(proptest_config(300))]

    #[test]
    fn jobs_behave_like_the_model(operations in proptest::collection::vec(operation_of_jobs(), 1..200)) {
        check(&operations);
    }

    #[test]
    fn pools_behave_like_the_model(operations in proptest::collection::vec(operation_of_pools(), 1..200)) {
        check(&operations);
    }
}

fn check(operations: &[Operation]) {
    let mut comparison = Comparison::new();
    for (number, operation) in (1..).zip(operations) {
        comparison.apply(operation, number);
    }
}

/// A shard and the model that it is compared with.
struct Comparison {
    harness: ShardHarness,
    model: Model,
    /// The index in `model.grants` for each token of the shard.
    tokens: BTreeMap<Token, usize>,
}

impl Comparison {
    fn new() -> Self {
        let config = Config {
            waiters_max: 6,
            claims_max: 3,
            away_wait: AWAY_WAIT,
            ..Config::default()
        };
        let model = Model {
            waiters_max: config.waiters_max as usize,
            claims_max: config.claims_max as usize,
            ..Model::default()
        };
        let mut harness = ShardHarness::new(config);
        harness.set_run_limits(1_000, 3);
        Self {
            harness,
            model,
            tokens: BTreeMap::new(),
        }
    }

    fn apply(&mut self, operation: &Operation, number: u64) {
        match operation.run(&mut self.harness, number) {
            OperationResult::NoTarget => {}
            OperationResult::Deadlines(deadlines) => {
                // The end of a freeze takes one step for each key.
                for steps in deadlines.chunk_by(|one, other| one.0 == other.0) {
                    self.model.handle_due_timers(steps[0].0);
                    self.match_tokens();
                    self.compare_events(steps.iter().flat_map(|it| it.1.clone()).collect());
                }
            }
            OperationResult::Controlled(control, refusal, sent) => {
                self.model.handle_due_timers(self.harness.now);
                assert_eq!(refusal.as_deref(), self.model.control(&control), "{control:?}");
                self.model.handle_due_timers(self.harness.now);
                self.match_tokens();
                self.compare_events(sent);
            }
            OperationResult::Restarted => {
                self.model.now = self.harness.now;
                self.model.restart();
                self.harness.advance(std::time::Duration::ZERO, |_, _, _| {});
                self.model.handle_due_timers(self.harness.now);
                self.model.events.clear();
            }
            OperationResult::Command(command, reply, sent) => {
                self.model.handle_due_timers(self.harness.now);
                let expected = self.apply_to_model(&command);
                self.match_tokens();
                let actual = self.translate_reply(reply);
                assert_eq!(actual, expected, "the reply to {command:?}");
                self.compare_events(sent);
            }
        }

        // The operation may have set timers that are already due.
        let mut events = Vec::new();
        self.harness
            .advance(std::time::Duration::ZERO, |_, sent, _| events.extend(sent));
        self.model.handle_due_timers(self.harness.now);
        self.match_tokens();
        self.compare_events(events);

        self.compare_views();
        for key in ["a", "b"] {
            self.compare_members(key);
            self.compare_skips(key);
        }
    }

    fn apply_to_model(&mut self, command: &Command) -> ModelReply {
        let grant = |token: Option<Token>| token.map(|token| self.tokens[&token]);
        match command {
            Command::Lock(request) => self.model.lock(request),
            Command::TryLock(request) => self.model.try_lock(request),
            Command::Unlock(unlock) => {
                let grant = grant(unlock.token);
                self.model.unlock(unlock, grant)
            }
            Command::Renew(renew) => self.model.renew(renew, self.tokens[&renew.token], true),
            Command::Heartbeat(renewals) => {
                let renew = &renewals[0];
                self.model.renew(renew, self.tokens[&renew.token], false)
            }
            Command::Reattach(_) | Command::FireTimers => {
                unreachable!("the random operations do not contain this command")
            }
            Command::Detach { stream, cause, .. } => self.model.detach(*stream, *cause),
            Command::CancelTicket { .. } => unreachable!("the random operations do not contain this command"),
            Command::ForceUnlock {
                key,
                token,
                by,
                message,
                ..
            } => {
                let grant = self.tokens[token];
                let (by, message) = (by.clone(), message.clone());
                self.model.force(key, grant, LostReason::Revoked { by, message })
            }
        }
    }

    /// Assigns the new tokens of each key to the new grants of the model. Both are in the same order, because the
    /// tokens of a key increase.
    fn match_tokens(&mut self) {
        let keys: Vec<_> = self.model.grants.clone();
        for key in ["a", "b"] {
            let of_model = (0..keys.len()).filter(|grant| *keys[*grant] == *key);
            let of_shard = self.harness.grants.iter().filter(|grant| *grant.key == *key);
            self.tokens.extend(of_shard.map(|grant| grant.token).zip(of_model));
        }
    }

    fn grant_index(&self, token: Token) -> usize {
        self.tokens.get(&token).copied().unwrap_or(usize::MAX)
    }

    fn translate_reply(&self, reply: Reply) -> ModelReply {
        let denied = |refusal| {
            ModelReply::Denied(match refusal {
                CommandError::LockBySelf { .. } => "by self",
                CommandError::CapacityMismatch { .. } => "capacity",
                CommandError::ModeMismatch => "mode",
                CommandError::RequestIdReused => "reused",
                CommandError::RequestIdRequired => "id required",
                CommandError::QueueFull { .. } => "full",
                CommandError::TooManyClaims { .. } => "claims",
                CommandError::TooManyJobIds { .. } | CommandError::TooManyIdsOfKey { .. } => "job ids",
                CommandError::Superseded => "superseded",
            })
        };

        match reply {
            Reply::Lock(Ok(ticket)) => ModelReply::Attached(ticket.is_some()),
            Reply::TryLock(Ok(TryReply::Granted(granted))) => ModelReply::Granted {
                grant: self.grant_index(granted.token),
            },
            Reply::TryLock(Ok(TryReply::Refused(Refused { reason, .. }))) => ModelReply::Refused(reason),
            Reply::Unlock(Ok(UnlockReply::Released(Released { claims, .. }))) => ModelReply::Released {
                claims: claims as usize,
            },
            Reply::Unlock(Ok(UnlockReply::Cancelled)) => ModelReply::Cancelled,
            Reply::Unlock(Ok(UnlockReply::AlreadyReleased { ended_by, .. })) => ModelReply::AlreadyReleased(ended_by),
            Reply::Unlock(Ok(UnlockReply::NotFound)) => ModelReply::NotFound,
            Reply::Unlock(Ok(UnlockReply::LockByOther)) => ModelReply::LockByOther,
            Reply::Lock(Err(refusal)) | Reply::TryLock(Err(refusal)) | Reply::Unlock(Err(refusal)) => denied(refusal),
            Reply::Renew(left) => ModelReply::Renewed(left),
            Reply::Heartbeat(lefts) => ModelReply::Renewed(lefts[0]),
            Reply::Reattach(_) => unreachable!("the random operations do not contain this command"),
            Reply::ForceUnlock(ForceReply::Revoked { .. }) => ModelReply::Revoked,
            Reply::ForceUnlock(ForceReply::AlreadyReleased) => ModelReply::AlreadyReleased(None),
            Reply::ForceUnlock(ForceReply::Requested { .. }) => {
                unreachable!("the random operations do not request releases")
            }
            Reply::ForceUnlock(ForceReply::NotFound) => ModelReply::NotFound,
            Reply::CancelTicket(_) => unreachable!("the random operations do not contain this command"),
            Reply::Done => ModelReply::Done,
        }
    }

    /// Compares the events of each stream, including their order. The order between streams is undefined. The optional
    /// events `Contended`, `Expiring` and later `Queued` updates are only tested by the scripts.
    fn compare_events(&mut self, sent: Vec<SentEvent>) {
        let actual = sent
            .into_iter()
            .filter_map(|(stream, event)| match self.harness.done_streams.contains(&stream) {
                true => Some((stream, ModelEvent::AlreadyDone)),
                false => Some((stream, self.translate_event(event)?)),
            });
        let mut actual: Vec<(u64, ModelEvent)> = actual.collect();
        let mut expected = std::mem::take(&mut self.model.events);
        actual.sort_by_key(|(stream, _)| *stream);
        expected.sort_by_key(|(stream, _)| *stream);
        assert_eq!(actual, expected, "the events");
    }

    fn translate_event(&self, event: Event) -> Option<ModelEvent> {
        Some(match event {
            Event::Queued(queued) => ModelEvent::Queued {
                position: queued.position as usize,
                holders: queued.holders as usize,
            },
            Event::Granted(granted) => ModelEvent::Granted {
                grant: self.grant_index(granted.token),
                lowest_valid: self.grant_index(granted.lowest_valid),
                ttl: granted.ttl,
                claims: granted.claims as usize,
                waited: granted.waited,
                previous_outcome: granted.previous_outcome.status,
            },
            Event::Lost { token, reason } => ModelEvent::Lost {
                grant: self.grant_index(token),
                reason,
            },
            Event::Refused(Refused { reason, .. }) => ModelEvent::Refused(reason),
            Event::Unlocked => ModelEvent::Unlocked,
            Event::Superseded => ModelEvent::Superseded,
            Event::Contended { .. } | Event::Expiring { .. } | Event::RevokeRequested { .. } => return None,
        })
    }

    fn compare_views(&self) {
        for key in ["a", "b"] {
            let view = self.harness.shard.get(key, 100, None, self.harness.now);
            let holders: Vec<_> = view
                .holders
                .iter()
                .map(|holder| (self.grant_index(holder.token), holder.claims as usize))
                .collect();
            let expected = self.model.holders(key).into_iter().map(|index| {
                let ticket = &self.model.tickets[index];
                (ticket.hold.as_ref().unwrap().grant, ticket.claims.len())
            });
            assert_eq!(holders, expected.collect::<Vec<_>>(), "the holders of {key}");

            let waiters = view
                .waiters
                .iter()
                .map(|waiter| (waiter.spec.owner.clone(), waiter.spec.mode, waiter.connected));
            let expected = self.model.queue(key).into_iter().map(|index| {
                let ticket = &self.model.tickets[index];
                (ticket.owner.clone(), ticket.mode, ticket.is_connected())
            });
            assert_eq!(
                waiters.collect::<Vec<_>>(),
                expected.collect::<Vec<_>>(),
                "the queue of {key}"
            );

            let outcome = self.model.outcomes.get(key).map(|(status, _)| *status);
            assert_eq!(
                view.pending_outcome.map(|outcome| outcome.status),
                outcome,
                "the pending outcome of {key}"
            );

            let is_delayed = self.model.lock_delays.iter().any(|delay| *delay.key == *key);
            assert_eq!(view.lock_delay_left.is_some(), is_delayed, "the lock delay of {key}");
            let is_free = self.harness.availability(key) == Availability::Free;
            assert_eq!(is_free, self.model.is_free(key), "the availability of {key}");
        }
    }

    fn compare_members(&self, key: &str) {
        let shard = &self.harness.shard;
        let view = shard.get(key, 0, None, self.harness.now);
        let slots = Vec::from_iter(view.holders.iter().map(|holder| holder.permit_slot));
        assert_eq!(slots, self.model.slots_held(key), "the slots of {key}");
        if let Some(pool) = shard.pool_view(key, |_, _| false, 0, self.harness.now) {
            let names = Vec::from_iter(view.holders.into_iter().map(|holder| holder.members));
            assert_eq!(names, self.model.members_held(key), "the members of {key}");
            assert_eq!(
                pool.available,
                self.model.available(key),
                "the available members of {key}"
            );
        }
    }

    fn compare_skips(&self, key: &str) {
        let skips = self.harness.shard.jobs().skips().of_key(key);
        let skips = Vec::from_iter(skips.iter().map(|skip| ModelSkip {
            key: skip.spec.key.clone(),
            owner: skip.spec.owner.clone(),
            winner: skip.cause.winner().unwrap().owner.clone(),
            is_done: matches!(*skip.cause, Cause::Done(_)),
        }));

        // A success has no owner once its details are evicted (R7).
        let mut expected = self.model.latest_skips(key);
        for (expected, skip) in expected.iter_mut().zip(&skips) {
            if skip.winner.is_empty() {
                expected.winner = Arc::default();
            }
        }
        assert_eq!(skips, expected, "the skips of {key}");
    }
}
