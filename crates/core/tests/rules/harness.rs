//! A shard together with the records that a store would keep for it. All tests of the rules use it.
//!
//! After each step, it applies the changes to the records, checks the invariants of the shard, and checks properties
//! that depend on earlier steps: tokens increase, a ticket is never granted after its end, and the records match the
//! tickets. A wait that ends must have the same cause on its stream, in the published event and in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::cause::Cause;
use ticketlock_core::command::{Command, ForceReply, LockRequest, Reply};
use ticketlock_core::job::{Census, ForgottenId, HistoryLimits, PackedRun};
use ticketlock_core::output::{Availability, Effect, Event, KeyEvent, KeyEventKind};
use ticketlock_core::record::{ActivePeriod, Change, NumberedRecord, Records, Revoke};
use ticketlock_core::shard::{ManualChange, ManualHold};
use ticketlock_core::types::{LockSpec, RequestId, Stream, StreamId, StreamKind, TicketId, Time, Token};
use ticketlock_core::{Config, Recovery, Shard, Step};

use crate::step_report::StepReport;
use crate::stored_records::StoredRecords;

/// The time at which a new shard starts. It is greater than zero, because time spans can start before a recovery.
pub const START: Time = Time(1 << 50);

/// An event and the stream that receives it.
pub type SentEvent = (u64, Event);

/// The tickets that a step has deleted, with the causes that were stored for them.
type DeletedTickets = BTreeMap<TicketId, Option<Arc<Cause>>>;

/// A shard, its records, and what its clients have received so far.
pub struct ShardHarness {
    pub shard: Shard,
    pub now: Time,
    pub records: StoredRecords,
    /// The active time at which the times of each ticket and lock delay have started, by their number.
    starts: BTreeMap<u64, Duration>,
    delay_starts: BTreeMap<Token, Duration>,
    downtime: Duration,
    /// The streams that were told that their job is done.
    pub done_streams: BTreeSet<u64>,
    /// The events that were sent to streams, in their order.
    pub sent: Vec<Event>,
    /// The published events, in their order.
    pub published: Vec<KeyEvent>,
    /// The time since 1970 at the start of the test.
    pub wall_clock: Duration,
    /// The open streams, with the keys and tickets that they follow.
    pub streams: BTreeMap<u64, (Arc<str>, TicketId)>,
    /// All grants that were sent so far, in the order of their tokens for each key.
    pub grants: Vec<Grant>,
    /// True if the latest step had to be synced.
    pub needed_sync: bool,
    /// If this is set, each step adds its report.
    pub reports: Option<Vec<StepReport>>,
    config: Config,
    ended_tickets: BTreeSet<TicketId>,
    next_stream: u64,
}

/// A grant that was sent to a client.
#[derive(Clone, Debug)]
pub struct Grant {
    pub key: Arc<str>,
    pub owner: Arc<str>,
    pub token: Token,
}

impl ShardHarness {
    pub fn new(config: Config) -> Self {
        let now = START;
        Self {
            shard: Shard::recover(config.clone(), Records::default(), Recovery::at(now)),
            now,
            records: StoredRecords::default(),
            starts: BTreeMap::new(),
            delay_starts: BTreeMap::new(),
            downtime: Duration::ZERO,
            done_streams: BTreeSet::new(),
            sent: Vec::new(),
            published: Vec::new(),
            wall_clock: Duration::from_secs(1 << 30),
            streams: BTreeMap::new(),
            grants: Vec::new(),
            needed_sync: false,
            reports: None,
            config,
            ended_tickets: BTreeSet::new(),
            next_stream: 0,
        }
    }

    pub fn set_run_limits(&mut self, keys_max: usize, runs_per_key_max: usize) {
        self.change_run_limits(|limits| {
            limits.keys_max = keys_max;
            limits.runs_per_key_max = runs_per_key_max;
        });
    }

    pub fn change_run_limits(&mut self, change: impl FnOnce(&mut HistoryLimits)) {
        self.configure(|config| change(&mut config.history));
    }

    /// Changes the configuration, which reloads the shard from its records.
    pub fn configure(&mut self, change: impl FnOnce(&mut Config)) {
        change(&mut self.config);
        self.reload(|_| {});
    }

    pub fn import_runs(&mut self, runs: &[Arc<PackedRun>]) {
        self.change(|shard, now, step| shard.import_runs(runs, now, step));
    }

    /// Lets `change` add a step, and commits and releases it.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Shard, Time, &mut Step) -> T) -> (T, Vec<SentEvent>) {
        let mut step = step_at(self.unix_time().as_secs());
        let result = change(&mut self.shard, self.now, &mut step);
        (result, self.commit_and_release(step))
    }

    pub fn unix_time(&self) -> Duration {
        self.wall_clock + self.now.since(START)
    }

    /// Returns what the shard says about a request for this key.
    pub fn availability(&self, key: &str) -> Availability {
        self.shard.get(key, 0, None, self.now).availability
    }

    /// Returns the stored runs, with and without details.
    pub fn runs(&self) -> Vec<Arc<PackedRun>> {
        let runs = self.records.numbered.values().filter_map(|record| match record {
            NumberedRecord::Run(run) => Some(Arc::clone(run)),
            _ => None,
        });
        runs.collect()
    }

    /// Enforces the limits on the history as a server with only this shard does.
    pub fn trim_history(&mut self) -> Vec<ForgottenId> {
        let mut forgotten = Vec::new();
        loop {
            let now = self.unix_time().as_secs();
            let census = Census {
                limits: self.config.history,
                shards: vec![self.shard.jobs_mut().census(now)],
            };
            let Some((_, eviction)) = census.next_eviction() else {
                self.shard
                    .jobs_mut()
                    .set_ids_elsewhere(census.elsewhere().next().unwrap());
                return forgotten;
            };
            forgotten.extend(
                self.change(|shard, now, step| shard.trim_history(eviction, now, step))
                    .0,
            );
        }
    }

    /// Lets time pass in which no server is active. Call [`restart`](Self::restart) afterwards.
    pub fn stay_down(&mut self, downtime: Duration) {
        (self.now, self.downtime) = (self.now.after(downtime), self.downtime + downtime);
    }

    fn active_time(&self) -> Duration {
        self.now.since(START) - self.downtime
    }

    /// Returns a stream with an unused id.
    pub fn new_stream(&mut self, kind: StreamKind) -> Stream {
        self.next_stream += 1;
        Stream {
            id: StreamId(self.next_stream),
            kind,
        }
    }

    /// Applies a command, commits its changes, and releases the step.
    pub fn apply(&mut self, command: Command) -> (Reply, Vec<SentEvent>) {
        let (key, owner, stream) = match &command {
            Command::Lock(request) | Command::TryLock(request) => {
                (request.spec.key.clone(), request.spec.owner.clone(), request.stream)
            }
            _ => (Arc::from(""), Arc::from(""), None),
        };
        let mut step = step_at(self.unix_time().as_secs());
        let reply = self.shard.apply(command, self.now, &mut step);
        if let (Reply::Lock(Ok(Some(ticket))), Some(stream)) = (&reply, stream) {
            self.streams.insert(stream.id.0, (key.clone(), *ticket));
        }
        let sent = self.commit_and_release(step);
        if let Reply::TryLock(Ok(ticketlock_core::command::TryReply::Granted(granted))) = &reply {
            self.record_grant(&key, &owner, granted.token);
        }
        (reply, sent)
    }

    /// Changes the only manual hold of a key. Returns false if there is none, or several.
    pub fn change_manual_hold(&mut self, key: &str, change: ManualChange) -> bool {
        let choose = |holds: Vec<ManualHold>| match holds.as_slice() {
            [only] => Some((only.ticket, change)),
            _ => None,
        };
        let (changed, _) = self.change(|shard, now, step| shard.change_chosen_hold(key, choose, now, step));
        changed.is_some()
    }

    /// Asks the holder with this token to release its lock.
    pub fn request_revoke(&mut self, key: &str, token: Token, within: Duration) -> ForceReply {
        let mut revoke = Revoke::default();
        (revoke.token, revoke.within, revoke.unix_time) = (token, within, self.unix_time());
        self.change(|shard, now, step| shard.request_revoke(key, revoke, now, step))
            .0
    }

    /// Lets time pass. Each timer is handled at its deadline.
    pub fn advance(&mut self, by: Duration, mut at_deadline: impl FnMut(Time, Vec<SentEvent>, &Shard)) {
        let target = self.now.after(by);
        let mut steps = 0;
        while let Some(deadline) = self.shard.next_deadline().filter(|deadline| *deadline <= target) {
            self.now = self.now.max(deadline);
            let sent = self.expire_due();
            at_deadline(self.now, sent, &self.shard);
            steps += 1;
            assert!(steps < 100_000, "timers fire again and again at the same time");
        }
        self.now = target;
    }

    /// Lets time pass without handling any timers until the end, as if the server was stalled.
    pub fn stall(&mut self, by: Duration) -> Vec<SentEvent> {
        self.now = self.now.after(by);
        self.expire_due()
    }

    /// Handles the timers that are due now.
    pub fn expire_due(&mut self) -> Vec<SentEvent> {
        self.apply(Command::FireTimers).1
    }

    /// Simulates a restart of the server: all streams end, and the shard is recovered from its records.
    pub fn restart(&mut self) {
        self.restart_with(|_| {});
    }

    /// Like [`restart`](Self::restart), but lets `change` set the circumstances of the recovery.
    pub fn restart_with(&mut self, change: impl FnOnce(&mut Recovery)) {
        self.streams.clear();
        // Each active period starts later than the one before.
        self.now = self.now.after(Duration::from_nanos(1));
        self.records.periods.push(ActivePeriod(self.active_time()));
        self.reload(change);
    }

    fn reload(&mut self, change: impl FnOnce(&mut Recovery)) {
        let mut records = self.records.load();
        for ticket in records.tickets.iter_mut().filter(|it| it.record.has_running_time()) {
            ticket.spent = self.active_time() - self.starts[&ticket.record.ticket.0];
        }
        for delay in &mut records.delays {
            delay.spent = self.active_time() - self.delay_starts[&delay.record.token];
        }

        let mut recovery = Recovery {
            unix_time: self.unix_time(),
            ..Recovery::at(self.now)
        };
        change(&mut recovery);
        self.shard = Shard::recover(self.config.clone(), records, recovery);
        self.shard.check_invariants();
    }

    /// Closes all streams and lets all timers expire. Afterwards, the shard and its records must be empty.
    pub fn drain(&mut self) {
        for (stream, (key, ticket)) in std::mem::take(&mut self.streams) {
            self.apply(Command::Detach {
                key,
                ticket,
                stream: StreamId(stream),
                cause: ticketlock_core::types::DetachCause::Closed,
            });
        }
        self.advance(Duration::from_secs(3600 * 48), |_, _, _| {});

        assert_eq!(
            self.shard.totals(),
            ticketlock_core::shard::Totals::default(),
            "the shard is not empty"
        );
        assert_eq!(self.shard.next_deadline(), None, "the shard still has a timer");

        let StoredRecords {
            tickets,
            ends,
            outcomes,
            delays,
            ..
        } = &self.records;
        assert!(
            tickets.is_empty() && ends.is_empty() && outcomes.is_empty() && delays.is_empty(),
            "the store still has a record"
        );
        let has_members = |record: &NumberedRecord| matches!(record, NumberedRecord::Members(..));
        assert!(
            !self.records.numbered.values().any(has_members),
            "further members are left"
        );
    }

    /// Stores the changes of a step, and returns the tickets that it has deleted.
    fn commit(&mut self, step: &mut Step) -> DeletedTickets {
        self.needed_sync = step.needs_sync();
        let mut deleted = DeletedTickets::new();
        assert!(step.changes.len() < 4_000, "the step has too many changes");

        for change in step.take_changes(step.changes.len()) {
            match &change {
                Change::DeleteTicket { ticket, cause, .. } => _ = deleted.insert(*ticket, cause.clone()),
                Change::PutTicket(record) => {
                    let mut earlier = self.records.tickets.iter().filter(|it| it.ticket == record.ticket);
                    if !earlier.any(|it| record.continues_times_of(it)) {
                        self.starts.insert(record.ticket.0, self.active_time());
                    }
                }
                Change::PutDelay(delay) => _ = self.delay_starts.insert(delay.token, self.active_time()),
                _ => {}
            }
            self.records.apply(change);
        }
        deleted
    }

    fn commit_and_release(&mut self, mut step: Step) -> Vec<SentEvent> {
        let deleted = self.commit(&mut step);

        let mut report = StepReport::new(&step, self.now);
        let (mut sent, mut effects) = (Vec::new(), Vec::new());
        let send = |effect: Effect| {
            check_cause(&effect, &deleted);
            report.add_effect(&effect);
            match &effect {
                Effect::Push { stream, event, .. } => {
                    if is_done(event) {
                        self.done_streams.insert(stream.0);
                    }
                    self.sent.push(event.clone());
                }
                Effect::Publish(event) => self.published.push(event.clone()),
            }
            effects.push(effect);
        };
        self.shard.release_step(&mut step, || self.now, send);
        if let Some(reports) = &mut self.reports {
            report.add_state(&self.shard, &self.records);
            reports.push(report);
        }

        for effect in effects {
            let Effect::Push { stream, ticket, event } = effect else {
                continue;
            };
            match &event {
                Event::Granted(granted) => {
                    assert!(
                        !self.ended_tickets.contains(&ticket),
                        "a ticket was granted after its end"
                    );
                    assert!(
                        granted.lowest_valid <= granted.token,
                        "`lowest_valid` exceeds the token of the grant"
                    );
                    match self.records.tickets.iter().find(|record| record.ticket == ticket) {
                        Some(record) => {
                            let hold = record
                                .hold
                                .as_ref()
                                .expect("the record of a granted ticket has no hold");
                            assert_eq!(hold.token, granted.token, "the record has a different token");
                            let (key, owner) = (record.spec.key.clone(), record.spec.owner.clone());
                            self.record_grant(&key, &owner, granted.token);
                        }
                        // The ticket was granted and has ended in the same step.
                        None => assert!(deleted.contains_key(&ticket), "the granted ticket has no record"),
                    }
                }
                Event::Lost { .. } | Event::Refused(_) | Event::Unlocked
                    if ticket != TicketId::default()
                        && !self.records.tickets.iter().any(|record| record.ticket == ticket) =>
                {
                    self.ended_tickets.insert(ticket);
                }
                _ => {}
            }
            sent.push((stream.0, event));
        }

        self.shard.check_invariants();
        self.check_numbered_records();
        let totals = self.shard.totals();
        assert_eq!(
            totals.holders + totals.waiters,
            self.records.tickets.len() as u64,
            "the number of tickets and of their records"
        );
        for record in &self.records.tickets {
            assert!(record.ticket.0 <= self.records.mark, "a ticket number exceeds the mark");
        }

        sent
    }

    /// Checks that the runs, skips, freezes and pools are those of the records, and that no other record outlives its
    /// member or hold.
    fn check_numbered_records(&self) {
        let is_current = |record: &NumberedRecord| match record {
            NumberedRecord::Run(run) => {
                let jobs = self.shard.jobs();
                jobs.runs_of(run.key()).contains(run) || jobs.ids_of(run.key()).any(|id| id == run)
            }
            NumberedRecord::Freeze(_, record) => {
                let freezes = self.shard.freezes().map(|it| &it.freeze);
                let is_longest = record
                    .others
                    .iter()
                    .all(|it| it.unix_end() <= record.longest.unix_end());
                is_longest
                    && freezes
                        .filter(|it| it.scope == record.longest.scope)
                        .eq(record.freezes())
            }
            NumberedRecord::Pool(_, pool) => self.shard.pool(&pool.key) == Some(pool),
            NumberedRecord::Release(_, it) => self.shard.member_name(&it.key, Some(it.slot)).is_some(),
            NumberedRecord::Unrun(skip) if skip.is_miss() => {
                self.shard.jobs().misses().of_key(&skip.spec.key).contains(skip)
            }
            NumberedRecord::Unrun(skip) => self.shard.jobs().skips().of_key(&skip.spec.key).contains(skip),
            NumberedRecord::Members(_, members) => self.has_hold_or_delay(members.token),
            NumberedRecord::Unlock(_) => true,
        };
        assert!(self.records.numbered.values().all(is_current), "a record is outdated");
        let records = self.records.numbered.values().filter(|it| {
            !matches!(
                it,
                NumberedRecord::Release(..) | NumberedRecord::Members(..) | NumberedRecord::Unlock(_)
            )
        });
        let jobs = self.shard.jobs();
        let ids = self.runs().into_iter().filter(|run| !run.has_details).count();
        let unrun = jobs
            .skips()
            .with_prefix("")
            .chain(jobs.misses().with_prefix(""))
            .count();
        let of_jobs = ids + jobs.runs_below("").flatten().count() + unrun;
        let frozen_scopes = BTreeSet::from_iter(self.shard.freezes().map(|it| &it.freeze.scope));
        let expected = of_jobs + frozen_scopes.len() + self.shard.pools().len();
        assert_eq!(records.count(), expected, "a record is missing");
    }

    fn has_hold_or_delay(&self, token: Token) -> bool {
        let mut holds = self.records.tickets.iter().filter_map(|record| record.hold.as_ref());
        holds.any(|hold| hold.token == token) || self.records.delays.iter().any(|delay| delay.token == token)
    }

    /// Checks that a new token is greater than every earlier token of the key (G2).
    fn record_grant(&mut self, key: &Arc<str>, owner: &Arc<str>, token: Token) {
        if self
            .grants
            .iter()
            .any(|grant| grant.token == token && grant.key == *key)
        {
            return;
        }

        let highest = self
            .grants
            .iter()
            .filter(|grant| grant.key == *key)
            .map(|grant| grant.token)
            .max();
        assert!(
            highest.is_none_or(|highest| token > highest),
            "the token {token} is not greater than the earlier {highest:?}"
        );
        assert!(token.0 <= self.records.mark, "a token exceeds the mark");

        self.grants.push(Grant {
            key: key.clone(),
            owner: owner.clone(),
            token,
        });
    }
}

/// Checks that an effect which reports the end of a wait has the cause that was stored.
fn check_cause(effect: &Effect, deleted: &DeletedTickets) {
    let (ticket, refused) = match effect {
        Effect::Push {
            ticket,
            event: Event::Refused(refused),
            ..
        } => (ticket, refused),
        Effect::Publish(KeyEvent {
            ticket,
            kind: KeyEventKind::Left { refused, .. },
            ..
        }) => (ticket, refused),
        _ => return,
    };
    if let Some(stored) = deleted.get(ticket) {
        assert_eq!(refused.cause, *stored, "the cause of {effect:?}");
    }
}

/// Returns true if the event says that the job has already succeeded (R2).
pub fn is_done(event: &Event) -> bool {
    matches!(event, Event::Refused(refused) if matches!(refused.cause.as_deref(), Some(Cause::Done(_))))
}

/// Returns a request with a lease of 30 s and without a stream.
pub fn request(spec: LockSpec) -> LockRequest {
    LockRequest::new(spec, Duration::from_secs(30))
}

/// Returns a request id that consists of 16 equal bytes.
pub fn request_id(number: u8) -> RequestId {
    RequestId([number; 16])
}

/// Returns an empty step whose wall clock shows this Unix time.
pub fn step_at(unix_seconds: u64) -> Step {
    thread_local!(static WALL_CLOCK: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });
    WALL_CLOCK.set(unix_seconds);
    Step::new(|| WALL_CLOCK.get())
}
