//! Graceful shutdown within a timeout: rejects new lock requests, notifies clients, ends their streams, and closes the
//! shards and the store.

use std::time::Duration;

use ticketlock_core::types::Time;

use super::shard::{Shards, StreamItem};
use super::streams::Sessions;
use crate::status::ApiError;
use crate::store::Successor;
use crate::store::roster::ServerState;
use crate::sync::{Ordering, watch};

/// One tenth of the shutdown timeout is reserved for the last commits and for closing the shards and the store.
const RESERVED_TIME_DIVISOR: u32 = 10;
/// How long in-flight calls get to finish if the store is persistent. Clients do not need time to unlock in that case,
/// because the next server recovers their locks.
const PERSISTENT_STREAMS_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a server tries to tell the others that it has stopped.
const STOP_REPORT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long after its request a drain waits for another server to take over.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
/// That wait takes at most a third of the shutdown timeout, because the server closes the caller's connection after half
/// of it.
const SUCCESSOR_TIME_DIVISOR: u32 = 3;

/// Shuts the service down. If a shutdown is already in progress, waits for it to complete.
pub(super) async fn shutdown(shards: &Shards, sessions: &Sessions, timeout: Duration) {
    let context = &shards.context;
    if context.draining.swap(true, Ordering::SeqCst) {
        return until_closed(shards).await;
    }

    context.hold_may_end.notify_one();

    let now = context.clock.now();
    let keeps_tickets = context.store.info().is_persistent;
    let mut streams_timeout = timeout - timeout / RESERVED_TIME_DIVISOR;
    if keeps_tickets {
        streams_timeout = streams_timeout.min(PERSISTENT_STREAMS_TIMEOUT);
    }
    let streams_end = now.after(streams_timeout);
    let end = now.after(timeout);

    sessions.for_each(|queue| queue.push_reply(0, StreamItem::Draining(streams_timeout)));
    for shard in shards.iter() {
        shard.drain(keeps_tickets);
    }
    context
        .clock
        .run_until(streams_end, until_streams_have_ended(shards))
        .await;

    for shard in shards.iter() {
        shard.stop_streams();
    }
    sessions.for_each(|queue| queue.stop(ApiError::Draining.with_unknown_outcome()));

    let committed = async {
        for shard in shards.iter() {
            shard.until_committed().await;
        }
    };
    context.clock.run_until(end, committed).await;
    close_shards(shards, end).await;
    report_stop(shards, end).await;
    context.closed.send_replace(true);
}

pub(super) async fn until_closed(shards: &Shards) {
    let mut closed = shards.context.closed.subscribe();
    // This cannot fail, because the shards own the sender.
    let _ = closed.wait_for(|closed| *closed).await;
}

/// Waits until another server is active, for a drain that was requested at `requested_at`. A signal ends the wait.
pub(super) async fn wait_for_successor(
    shards: &Shards,
    mut successor: watch::Receiver<Successor>,
    requested_at: Time,
) -> Successor {
    let context = &shards.context;
    let timeout = SUCCESSOR_TIMEOUT.min(context.config.shutdown_timeout / SUCCESSOR_TIME_DIVISOR);
    let mut is_signalled = context.is_signalled.subscribe();
    tokio::select! {
        biased;
        _ = successor.wait_for(|found| matches!(found, Successor::Active(_))) => {}
        _ = is_signalled.wait_for(|is_signalled| *is_signalled) => return Successor::Unknown,
        () = context.clock.sleep_until(requested_at.after(timeout)) => {}
    }
    successor.borrow().clone()
}

async fn until_streams_have_ended(shards: &Shards) {
    loop {
        // Order: register for notifications before the check, so that none is missed.
        let ended = shards.context.stream_ended.notified();
        if shards.iter().all(|shard| shard.live_streams() == 0) {
            return;
        }
        ended.await;
    }
}

/// Closes all shards, and then the store.
async fn close_shards(shards: &Shards, end: Time) {
    for shard in shards.iter() {
        shard.close();
    }
    let context = &shards.context;
    let is_closed = context.clock.run_until(end, context.store.close()).await;
    if !is_closed {
        tracing::warn!("timed out closing the store during shutdown");
    }
}

/// Tells the other servers that this one has stopped. If that fails, they find it missing a few seconds later.
async fn report_stop(shards: &Shards, end: Time) {
    let context = &shards.context;
    if let Some(roster) = &context.store.info().roster
        && roster.is_known()
    {
        let report = async { drop(roster.publish(&context.config.host, ServerState::Stopped).await) };
        let deadline = end.min(context.clock.now().after(STOP_REPORT_TIMEOUT));
        context.clock.run_until(deadline, report).await;
    }
}
