//! Waits for a queued manual hold to be granted.
//!
//! The server counts a manual hold's duration from the request. So the CLI extends the request while it waits, and sets
//! the final expiry after the grant. If the CLI is killed, the request expires like one made with `hold --queue`.

use std::time::{Duration, SystemTime};

use ticketlock_client::platform::{BootClock, Clock as _};
use ticketlock_client::{Client, Error, LockInfo};
use tokio::time::sleep;

use super::action::as_operator;
use crate::cli::args::connection::ConnectionArgs;
use crate::cli::args::local_time::{now, parse_time};
use crate::cli::client::{RETRY_PAUSE, connect};
use crate::cli::output::{
    commands, describe_freeze, describe_holders, describe_obstacle, print_message, printable, shown_key,
};

/// There are no events for a freeze or a pool, and none during a failover, so the key is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time by which a waiting request is extended, so that it survives a failover.
const EXTENSION_MIN: Duration = Duration::from_secs(60);

pub struct QueuedHold<'a> {
    pub connection: &'a ConnectionArgs,
    pub key: &'a str,
    pub ticket: u64,
    pub duration: Duration,
    pub reason: &'a str,
}

impl QueuedHold<'_> {
    /// Waits for the grant, and makes the hold expire `duration` later. Returns that expiry, or `None` if the request
    /// has left the queue without a grant.
    pub async fn granted(&self) -> anyhow::Result<Option<SystemTime>> {
        let mut progress = WaitProgress {
            extend_at: BootClock.now() + self.duration.saturating_sub(EXTENSION_MIN) / 2,
            was_frozen: None,
        };
        loop {
            match self.poll(&mut progress).await {
                Err(error) if error.downcast_ref().is_some_and(Error::is_unavailable) => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Like [`granted`](Self::granted), but fails if the server becomes unavailable.
    async fn poll(&self, progress: &mut WaitProgress) -> anyhow::Result<Option<SystemTime>> {
        let reader = connect(self.connection).await?;
        loop {
            let info = reader.get(self.key).await.map_err(explain_denied_read)?;
            if self.is_held(&reader, &info).await? {
                return self.extend(self.duration, &info).await;
            }
            if info.waiters.iter().all(|waiter| waiter.ticket != self.ticket) {
                if info.waiters.len() as u64 == info.waiters_total {
                    return Ok(None);
                }
                // The queue is too long to list, so only an extension reveals that the request was cancelled.
                progress.extend_at = progress.extend_at.min(BootClock.now() + EXTENSION_MIN / 2);
            }

            if BootClock.now() >= progress.extend_at {
                let extension = self.duration.max(EXTENSION_MIN);
                if self.extend(extension, &info).await?.is_none() {
                    return Ok(None);
                }
                progress.extend_at = BootClock.now() + extension / 2;
            }

            let is_frozen = Some(info.freeze.is_some());
            if progress.was_frozen != is_frozen {
                progress.was_frozen = is_frozen;
                print_message(&format!(
                    "waiting for {}: {}",
                    shown_key(self.key),
                    describe_wait(&info)
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_held(&self, reader: &Client, info: &LockInfo) -> Result<bool, Error> {
        if info.holders.len() as u64 == info.holders_total {
            return Ok(info.holders.iter().any(|holder| holder.ticket == self.ticket));
        }
        Ok(!members_of(reader, self.key, self.ticket).await?.is_empty())
    }

    /// Makes the hold expire after `duration`, unless a colleague has extended it beyond that. Returns its expiry.
    async fn extend(&self, duration: Duration, info: &LockInfo) -> anyhow::Result<Option<SystemTime>> {
        if let Some(until) = self.end_set_by_colleague(info)
            && until > now() + duration
        {
            return Ok(Some(until));
        }

        let extended = as_operator(self.connection, async |client| {
            client
                .extend_hold(self.key, Some(self.ticket), duration, self.reason, client.owner())
                .await
        });
        Ok(extended.await?.map(|extended| extended.until))
    }

    fn end_set_by_colleague(&self, info: &LockInfo) -> Option<SystemTime> {
        let holders = info.holders.iter().map(|holder| (holder.ticket, &holder.metadata));
        let waiters = info.waiters.iter().map(|waiter| (waiter.ticket, &waiter.metadata));
        let (_, metadata) = holders.chain(waiters).find(|(ticket, _)| *ticket == self.ticket)?;
        let until = metadata.get("until").filter(|_| metadata.contains_key("extended_by"))?;
        parse_time(until).ok()
    }

    /// Removes the request from the queue, or releases it if it has just been granted. If that fails, tells the
    /// operator how to do it.
    pub async fn withdraw(&self) {
        let released = as_operator(self.connection, async |client| {
            client
                .release_hold(self.key, Some(self.ticket), "stopped waiting", client.owner())
                .await
        });
        if let Err(error) = released.await {
            print_message(&format!(
                "warning: failed to withdraw the request, so it may still be granted: {error:#}\n  To withdraw it: {}",
                commands::release(self.key, self.ticket)
            ));
        }
    }
}

/// The state of a wait that survives a reconnect.
struct WaitProgress {
    /// When to extend the request next, on the `BootClock`.
    extend_at: Duration,
    /// Whether the key was frozen when the last message was printed. `None` before the first message.
    was_frozen: Option<bool>,
}

fn explain_denied_read(error: Error) -> anyhow::Error {
    match error.reason() {
        "PERMISSION_DENIED" => anyhow::Error::new(error).context(
            "the key is not free, and waiting requires the inspect permission; to queue the hold, use --queue",
        ),
        _ => error.into(),
    }
}

/// Says what a request for the key is waiting for.
pub fn describe_wait(info: &LockInfo) -> String {
    let mut obstacles = Vec::from_iter(info.freeze.as_deref().map(describe_freeze));
    if !info.holders.is_empty() {
        obstacles.push(printable(&describe_holders(&info.holders)));
    }
    if obstacles.is_empty() {
        return describe_obstacle(info.availability).unwrap_or("not free").to_owned();
    }
    obstacles.join("; ")
}

/// Returns the names of the pool members that a ticket holds.
pub async fn members_of(client: &Client, key: &str, ticket: u64) -> Result<Vec<String>, Error> {
    let mut members = client.pool(key).await?.map(|pool| pool.members).unwrap_or_default();
    members.retain(|member| member.holder.as_ref().is_some_and(|holder| holder.ticket == ticket));
    Ok(members.into_iter().map(|member| member.name).collect())
}
