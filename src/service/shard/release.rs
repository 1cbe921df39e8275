//! Sends the events and replies of committed steps, in their order.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use ticketlock_core::command::Reply;
use ticketlock_core::output::{Effect, EffectDetails};

use super::commit_queue::{AfterCommit, CommitQueue, QueuedStep};
use super::event_queue::CallReply;
use super::state::{OpenShard, Shard, ShardFailure, ShardPhase, ShardState, panic_message};
use crate::service::context::error::ServiceError;

impl Shard {
    fn observe(&self, details: &EffectDetails) {
        let (observer, options) = (&self.context.observer, &self.context.options);
        if let Some(run) = details.run.as_ref().filter(|it| !options.is_permanent(&it.spec.key)) {
            observer.run_ended(run);
        }
        details
            .forgotten_keys
            .iter()
            .for_each(|key| observer.key_forgotten(key));
    }

    /// Sends the events and replies of the first steps.
    pub(super) fn release_steps(self: &Arc<Self>, state: &mut ShardState, count: usize) {
        let ShardPhase::Open(open) = &mut state.phase else {
            return;
        };
        let OpenShard {
            rules, position, queue, ..
        } = &mut **open;
        let (subscribers, watchers) = (&mut state.subscribers, &state.watchers);
        for _ in 0..count {
            let Some(QueuedStep { reply, then, .. }) = queue.steps.pop_front() else {
                break;
            };
            let send = |effect, details: Option<&EffectDetails>| match effect {
                Effect::Push { stream, ticket, event } => {
                    let subscriber = subscribers.get_mut(&stream);
                    if subscriber.is_some_and(|it| it.send(self.number, ticket, event, details)) {
                        subscribers.remove(&stream);
                        self.notify_stream_ended();
                    }
                }
                Effect::Publish(ref key_event) => {
                    position.revision += 1;
                    self.context.observer.key_changed(self.number, key_event);
                    details.inspect(|it| self.observe(it));
                    if !watchers.is_empty() {
                        let watching = watchers.watching(&key_event.spec.key);
                        watching.for_each(|watcher| watcher.key_changed(self.number, *position, key_event));
                    }
                }
            };
            let release = || rules.release_with_details(&mut queue.output, || self.context.clock.now(), send);
            if reply.is_some()
                && let Err(panic) = catch_unwind(AssertUnwindSafe(release))
            {
                self.fail(state, &ShardFailure::Panic(panic_message(&*panic)));
                return then.fail(ServiceError::Bug);
            }
            match (then, reply) {
                (AfterCommit::Reply(send_reply), reply) => send_reply(Ok((reply.unwrap_or_default(), *position))),
                (then, Some(Reply::Lock(Err(refusal)) | Reply::Unlock(Err(refusal)))) => {
                    then.fail(ServiceError::Refused(refusal))
                }
                (AfterCommit::ReportUnlock(client, call), Some(Reply::Unlock(Ok(reply)))) => {
                    client.push_reply(call, CallReply::Unlock(Ok(reply)))
                }
                (AfterCommit::RemoveSubscriber(stream), _) => {
                    subscribers.remove(&stream);
                    self.notify_stream_ended();
                }
                _ => {}
            }
        }
        // Frees the memory of a burst.
        if queue.steps.is_empty() && queue.steps.capacity() > 64 {
            *queue = CommitQueue::default();
        }
    }
}
