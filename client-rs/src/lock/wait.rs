//! Waits for the result of a lock request, and enforces its wait timeout if the server does not.

use std::time::Duration;

use crate::Error;
use crate::lock::status::Grant;
use crate::session::handle::LockHandle;
use crate::types::refusal::RefusedReason;

/// How long after the wait timeout a healthy server may take to respond to a lock request.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Replaces `ANSWER_TIMEOUT` for a call with a `timeout`, whose caller expects it to return promptly.
pub(crate) const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(100);

/// Waits for the grant or an error, and enforces the wait timeout on the client side. `waited` is the time already
/// elapsed since the request was made.
///
/// If this future is dropped or fails, dropping `handle` sends an unlock, which also covers a grant that is in flight.
pub(super) async fn wait_for_grant(handle: &LockHandle, waited: Duration) -> Result<Grant, Error> {
    let Some(wait) = handle.options.wait else {
        return handle.status.grant().await;
    };
    let inner = &handle.inner;
    // Even a no-wait request needs time to connect to a server.
    let limit = if wait.is_zero() {
        inner.transport.connect_timeout
    } else {
        wait
    };
    let (limit, answer_timeout) = match handle.options.timeout {
        Some(timeout) => (limit.min(timeout), LAST_ANSWER_TIMEOUT),
        None => (limit, ANSWER_TIMEOUT),
    };
    // Boxed, so that the timer does not increase the size of every lock future.
    let timeout = Box::pin(async {
        let left = limit.saturating_add(answer_timeout).saturating_sub(waited);
        inner.background.timer(left).await;
        // Slow DNS resolution does not count against the default connect timeout.
        if wait.is_zero() && inner.connections.was_delayed() {
            let stated = handle.options.timeout.unwrap_or(Duration::MAX);
            let extended = inner.transport.lookup_timeout.min(stated);
            inner.background.timer(extended.saturating_sub(limit)).await;
        }
    });
    tokio::select! {
        biased;
        answer = handle.status.grant() => return answer,
        () = timeout => {}
    }

    Box::pin(wait_for_acknowledgment(handle, limit)).await
}

/// Decides the result of a request whose wait timeout, `limit`, has expired. A request that was granted in time gets
/// extra time for the acknowledgment.
async fn wait_for_acknowledgment(handle: &LockHandle, limit: Duration) -> Result<Grant, Error> {
    let inner = &handle.inner;
    let is_granted_job = handle.options.is_job() && handle.options.timeout.is_none() && handle.is_granted();
    let timeout = async {
        if is_granted_job && handle.overrun_left().is_none() {
            let limit = inner.transport.connect_timeout;
            inner.background.timer(limit).await;
            return timeout_error(handle, limit);
        }
        // A grant that is repeated after a reconnect extends the overrun.
        while let Some(left) = handle.overrun_left() {
            inner.background.timer(left).await;
        }
        timeout_error(handle, limit)
    };
    let answer = tokio::select! {
        biased;
        answer = handle.status.grant() => answer,
        error = timeout => Err(error),
    };
    match answer {
        // The caller would requeue, but the wait has expired.
        Err(error) if has_lost_place(&error) => Err(wait_timeout(handle)),
        answer => answer,
    }
}

/// Returns true if the server has dropped the request because the client was unresponsive or disconnected.
pub(super) fn has_lost_place(error: &Error) -> bool {
    matches!(
        error,
        Error::NotAcquired {
            reason: RefusedReason::NotAcked | RefusedReason::Disconnected,
            ..
        }
    )
}

/// The error for a wait that the client has ended itself, so that there is no refusal to name the holder.
pub(super) fn wait_timeout(handle: &LockHandle) -> Error {
    Error::NotAcquired {
        reason: RefusedReason::WaitTimeout,
        obstacle: handle.status.last_blocker(&handle.options.key),
    }
}

/// Returns the error that best explains why a request got no response within `limit`.
fn timeout_error(handle: &LockHandle, limit: Duration) -> Error {
    let connections = &handle.inner.connections;
    // With a `timeout`, the client may stop waiting before even a healthy server reports `WAIT_TIMEOUT`.
    let was_busy = handle.options.timeout.is_some() && handle.has_had_ticket();
    match connections.last_error() {
        // The server is reachable but returned an error, for example because a limit was exceeded.
        Some(error) if !error.is_unavailable() => error,
        Some(error) => no_answer(handle, error.to_string()),
        None if was_busy || handle.status.read().was_disconnected => wait_timeout(handle),
        // The server's timer may have started later than the client's, for example after a failover.
        None if handle.is_waiting_in_queue() => wait_timeout(handle),
        None => match connections.unfinished_lookup() {
            Some(lookup) => no_answer(handle, lookup.to_string()),
            None => no_answer(
                handle,
                format!("{} did not respond within {limit:.1?}", connections.url()),
            ),
        },
    }
}

/// Returns `NO_ANSWER` with `message`, followed by the holder if the request had been queued behind one.
fn no_answer(handle: &LockHandle, message: String) -> Error {
    let key = &handle.options.key;
    match handle.status.last_blocker(key) {
        Some(blocker) => Error::no_answer(format!("{message} (lock {key} was {blocker})")),
        None => Error::no_answer(message),
    }
}
