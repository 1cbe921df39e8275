//! Sends the events and replies of committed steps, in order. "Release" here refers to steps, not to unlocking.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use ticketlock_core::command::Reply;
use ticketlock_core::job::Run;
use ticketlock_core::output::{Effect, Event};
use ticketlock_core::types::RefusedReason;

use super::commit_queue::{AfterCommit, CommitQueue, QueuedStep};
use super::event_queue::StreamItem;
use super::state::{OpenShard, ShardFailure, ShardPhase, ShardRunner, ShardState, panic_message};
use crate::status::ApiError;

impl ShardRunner {
    /// Sends the events and replies of the first `count` steps, which must be committed, and removes them from the
    /// queue.
    pub(super) fn release_steps(self: &Arc<Self>, state: &mut ShardState, count: usize) {
        let ShardPhase::Open(open) = &mut state.phase else {
            return;
        };
        let OpenShard {
            rules, position, queue, ..
        } = &mut **open;
        let subscribers = &mut state.subscribers;
        let watchers = &state.watchers;

        for _ in 0..count {
            let Some(QueuedStep {
                arrived, reply, then, ..
            }) = queue.steps.pop_front()
            else {
                break;
            };

            // Skip this for reads. They have no step in `output`, so the next turn notices belong to a later step,
            // which may be uncommitted.
            if reply.is_some() {
                for stream in queue.output.next_turn_notices() {
                    if let Some(subscriber) = subscribers.get(&stream) {
                        subscriber.send_turn_notice();
                    }
                }
            }

            let send = |effect| match effect {
                Effect::Push { stream, ticket, event } => {
                    let Some(subscriber) = subscribers.get_mut(&stream) else {
                        return;
                    };
                    if let Event::Refused(refused) = &event
                        && refused.reason == RefusedReason::WouldWait
                    {
                        self.context
                            .observer
                            .would_wait(&subscriber.spec.key, refused.cause.as_deref());
                    }
                    let is_last = subscriber.send(self.number, ticket, event);
                    if is_last {
                        subscribers.remove(&stream);
                        self.notify_stream_ended();
                    }
                }
                Effect::Publish(ref key_event) => {
                    position.revision += 1;
                    self.context.observer.key_changed(self.number, key_event, arrived);
                    if let Some(run) = &key_event.run {
                        self.observe_run(run);
                    }
                    if !watchers.is_empty() {
                        for watcher in watchers.watching(&key_event.spec.key) {
                            watcher.key_changed(self.number, *position, key_event);
                        }
                    }
                }
            };

            let release = || rules.release_step(&mut queue.output, || self.context.clock.now(), send);
            // A read has no step in the state machine, so it has no events to send.
            if reply.is_some()
                && let Err(panic) = catch_unwind(AssertUnwindSafe(release))
            {
                self.fail(state, &ShardFailure::Panic(panic_message(&*panic)));
                return then.fail(ApiError::Bug);
            }

            match (then, reply) {
                (AfterCommit::Reply(send_reply), reply) => send_reply(Ok((reply.unwrap_or_default(), *position))),
                (then, Some(Reply::Lock(Err(refusal)) | Reply::Unlock(Err(refusal)))) => {
                    then.fail(ApiError::Command(refusal))
                }
                (AfterCommit::ReportUnlock(client, call), Some(Reply::Unlock(Ok(reply)))) => {
                    client.push_reply(call, StreamItem::Unlock(Ok(reply)))
                }
                (AfterCommit::RemoveSubscriber(stream), _) => {
                    subscribers.remove(&stream);
                    self.notify_stream_ended();
                }
                _ => {}
            }
        }

        // Free the memory left over from a burst.
        if queue.steps.is_empty() && queue.steps.capacity() > 64 {
            *queue = CommitQueue::new();
        }
    }

    fn observe_run(&self, run: &Run) {
        if !self.context.config.is_permanent(&run.spec.key) {
            self.context.note_run(run);
            self.context.observer.run_ended(run);
        }
    }
}
