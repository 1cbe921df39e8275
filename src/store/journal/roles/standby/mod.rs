//! The standby role: waits until no other server is writing to the journal, and then takes it over.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `watch` | polling the newest entry |
//! | `decision` | deciding when to take over |
//! | `tail` | loading the records |
//! | `take_over` | becoming the journal's only writer |

mod decision;
mod logs;
mod tail;
mod take_over;
mod watch;

use std::time::Duration;

use futures_util::FutureExt as _;
use ticketlock_core::types::Time;

use super::active::{Active, PreviousTerm, SteppedDown};
use crate::store::journal::driver::{DriverError, JournalDriver};
use crate::store::journal::entry::{EntryHeader, EntryId, StoreIdentity, WriterId};
use crate::store::journal::inbox::{Queued, WriterRequest};
use crate::store::journal::rollback::RollbackDetector;
use crate::store::journal::writer::{Stop, Writer};
use crate::store::types::StoreError;
use decision::TakeoverCause;
use logs::OutageLog;
use tail::Tail;
use take_over::Loaded;

/// How long a server loads the journal before it takes over with an incomplete copy. A warm standby needs 2 s of silence
/// and a poll, whereas a server that has lost its database resumes as soon as that is back.
const LOAD_FIRST_MAX: Duration = Duration::from_secs(3);
/// The retry delay after a failure to take over or load the journal, which gives another server a chance to try.
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The retry delay after a takeover failed because the database is full.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between takeover attempts after a rollback. These attempts do not wait for the journal to become idle.
const URGENT_INTERVAL: Duration = Duration::from_millis(50);

/// The writer while this server is a standby.
pub(in crate::store::journal) struct Standby<D> {
    pub(super) writer: Writer<D>,
    /// The store that this process started with.
    store: StoreIdentity,
    /// `None` if this server has never been active.
    previous: Option<PreviousTerm>,
    /// The writer ID of this server's latest attempt to take over. Only meaningful if it has been active.
    own_writer: WriterId,
    /// True from a step-down after a database failure until this server sees another writer's entry. Meanwhile, it takes
    /// over again without waiting for the journal to be idle.
    is_resumable: bool,
    /// The last entry that showed that a server was active, and when this server wrote or first saw it. Used to log the
    /// length of the outage after a takeover.
    last_progress: Option<(EntryId, Time)>,
    rollbacks: RollbackDetector,
    outages: OutageLog,
    /// The requests to acquire a shard, which wait until this server is active.
    acquires: Vec<WriterRequest>,
}

impl<D: JournalDriver> Standby<D> {
    /// Creates the standby of a server that has just started. `newest` is the header of the journal's newest entry.
    pub(super) fn new(writer: Writer<D>, newest: &EntryHeader) -> Self {
        Self {
            rollbacks: RollbackDetector::new(&writer.status, writer.clock),
            writer,
            store: newest.store,
            previous: None,
            own_writer: newest.id.writer,
            is_resumable: false,
            last_progress: None,
            outages: OutageLog::default(),
            acquires: Vec::new(),
        }
    }

    /// Creates the standby of a server that was active.
    pub(super) fn after_step_down(stepped_down: SteppedDown<D>) -> Self {
        let SteppedDown {
            writer,
            newest,
            term,
            rollbacks,
        } = stepped_down;
        Self {
            previous: Some(term),
            is_resumable: term.had_database_failure,
            last_progress: Some((term.last_committed, term.last_appended_at)),
            rollbacks,
            ..Self::new(writer, &newest)
        }
    }

    /// Takes over and loads a journal that no other server can use.
    pub(super) async fn take_over_unshared(mut self, newest: &EntryHeader) -> Result<Active<D>, DriverError> {
        let (mut tail, _) = Tail::new(&self.writer);
        let claim = self.take_over(newest, tail.complete(newest)).await?;
        let loaded = claim.into_loaded(newest, &mut tail)?;
        Ok(self.into_active(newest, loaded))
    }

    /// Waits until this server has taken over and loaded a shared journal.
    pub(super) async fn become_active(mut self) -> Result<Active<D>, Stop> {
        let clock = self.writer.clock;
        let (mut tail, polled) = Tail::new(&self.writer);
        loop {
            let (newest, cause) = tokio::select! {
                biased;
                due = self.watch(&polled) => due?,
                never = tail.follow() => match never {},
            };

            let started = clock.now();
            let replay = tail.complete(&newest).shared();
            if self.may_load_first(&newest, cause) {
                // A warm standby finishes first, and so gets the role (J13). A lone server loses no time, because the
                // same replay continues after its append.
                tokio::select! {
                    biased;
                    _ = replay.clone() => {}
                    () = clock.sleep(LOAD_FIRST_MAX) => {}
                    changed = self.until_changed(newest.id) => {
                        changed?;
                        continue;
                    }
                }
            }

            let claim = self.take_over(&newest, replay).await;
            match claim.and_then(|claim| claim.into_loaded(&newest, &mut tail)) {
                Ok(loaded) => {
                    self.log_takeover(&newest, cause, &loaded, started);
                    let active = self.into_active(&newest, loaded);
                    active.writer.status.become_active();
                    active.writer.failover.set_takeover_near(false);
                    return Ok(active);
                }
                Err(error) => self.wait_after_failed_takeover(&newest, error).await?,
            }
        }
    }

    /// Returns false if the role must not go to a warmer standby: only this server may know to pause grants after a
    /// rollback, and only this one is known to be reachable if clients cannot reach the active server.
    fn may_load_first(&self, before: &EntryHeader, cause: TakeoverCause) -> bool {
        !self.rollbacks.has_seen_rollback(before.id) && cause != TakeoverCause::Unreachable
    }

    fn log_takeover(&self, before: &EntryHeader, cause: TakeoverCause, loaded: &Loaded, started: Time) {
        // A journal restored from a backup also has only entry 0, so check its records too.
        let is_new = before.id.number == 0 && loaded.live.numbered().next().is_none();
        match loaded.live.holders() {
            0 if is_new => tracing::info!("new store"),
            locks => tracing::info!(locks, "existing store"),
        }

        let now = self.writer.clock.now();
        let outage_start = self.last_progress.map_or(started, |(_, since)| since);
        tracing::info!(
            cause = cause.describe(),
            outage = ?now.since(outage_start),
            took = ?now.since(started),
            previous = before.address,
            partition = self.writer.partition.as_ref().map(|partition| partition.name()),
            "became the active server"
        );
    }

    async fn wait_after_failed_takeover(&mut self, before: &EntryHeader, error: DriverError) -> Result<(), Stop> {
        let clock = self.writer.clock;
        // After `Taken`, the next poll shows whether this server will try again.
        if error != DriverError::Taken {
            self.writer.failover.set_takeover_near(false);
        }
        match error {
            DriverError::Taken if self.rollbacks.is_takeover_urgent(before.id) => {
                self.reject_commits_until(clock.now().after(URGENT_INTERVAL)).await
            }
            DriverError::Taken => Ok(()),
            DriverError::Full => {
                self.writer.report_full_database();
                self.reject_commits_until(clock.now().after(FULL_RETRY_DELAY)).await
            }
            error => {
                tracing::error!(%error, "failed to take over and load the store; retrying in 5s unless another server takes over");
                clock.sleep(LOAD_RETRY_DELAY).await;
                Ok(())
            }
        }
    }

    /// Rejects commits until `deadline`. Requests to acquire a shard stay queued until this server is active.
    async fn reject_commits_until(&mut self, deadline: Time) -> Result<(), Stop> {
        let mut requests = Vec::new();
        while self.writer.clock.now() < deadline {
            self.writer
                .inbox
                .wait_for(Queued::ANY_REQUEST, &self.writer.clock, deadline)
                .await;
            if !self.writer.inbox.take(&mut requests) {
                return Err(Stop::Closed);
            }
            for request in requests.drain(..) {
                self.writer.inbox.finish(request.bytes());
                match request {
                    WriterRequest::Acquire { .. } => self.acquires.push(request),
                    WriterRequest::Commit { callback, .. } | WriterRequest::SetAccess(_, callback) => {
                        callback.report(Err(StoreError::NotActive));
                    }
                    WriterRequest::EndPause { reply, .. } => drop(reply.send(Err(StoreError::NotActive))),
                    WriterRequest::Backup(_)
                    | WriterRequest::History(..)
                    | WriterRequest::Heartbeat
                    | WriterRequest::CheckFork(_)
                    | WriterRequest::EndDoubt => {}
                }
            }
        }
        Ok(())
    }
}
