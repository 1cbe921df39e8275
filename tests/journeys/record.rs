//! What the programs were told and what they did in one round. This is all that the judge gets.
//!
//! The time of a request is taken before it is sent, and that of a response after it has arrived. So a slow machine can only hide a
//! violation, and never makes one up.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use parking_lot::Mutex;
use ticketlock_history::Time;

use crate::allowances;
use crate::plan::Plan;
use crate::traveller::Interface;

/// Freezes and manual holds of the table last at least a second longer than this, because a restart rounds their end.
const CLOSED_FOR: Duration = Duration::from_secs(2);
/// The time that each revoke leaves a holder.
pub const REVOKE_WITHIN: Duration = Duration::from_secs(1);
/// The command says this if its job has lost the lock. A lock that "was lost before it was used" is an earlier one.
pub const LOSS_MESSAGE: &str = "the lock was lost:";

/// `HistoryEntry::outcome` for a lock that was released without an outcome.
pub const NO_OUTCOME: &str = "";

#[derive(Default)]
pub struct Round {
    pub journeys: Vec<Journey>,
    pub acts: Vec<Act>,
    pub reads: Vec<Read>,
    pub faults: Vec<Fault>,
    pub power_losses: Vec<PowerLoss>,
    pub trials: Vec<Trial>,
    pub closures: Vec<Closure>,
    pub freeze_commands: Vec<FreezeCommand>,
    /// What `ticketlock history` printed after the round.
    pub history: Vec<HistoryEntry>,
    /// The journeys that still had a ticket then.
    pub unfinished: Vec<String>,
    pub withdrawals: Vec<Withdrawal>,
    /// How often the judge has needed each allowance.
    pub excused: Mutex<BTreeMap<&'static str, usize>>,
}

/// One request, from its start until its program was done with it.
pub struct Journey {
    pub plan: Plan,
    pub requested_at: Time,
    /// The time at which the program was first told that it waits.
    pub queued_at: Option<Time>,
    /// A connection of its host has ended during the wait, for any reason.
    pub has_lost_connection: bool,
    pub hold: Option<Hold>,
    /// The reason that the program was told, as the history spells it.
    pub refusal: Option<String>,
    /// The exit status of `ticketlock lock`.
    pub exit_code: Option<i32>,
    /// The program has crashed, hung, or given an answer that makes no sense.
    pub malfunction: Option<String>,
    /// The times in which the journey cut the network of its own host.
    pub outages: Vec<Fault>,
    /// The pauses, signals and cuts of the plan that have happened. Those for a wait only do if there is one.
    pub interruptions: Vec<&'static str>,
    pub ended_at: Time,
    /// Everything that was sent and received.
    pub story: Vec<(Time, String)>,
}

/// A lock that a program was told to have.
#[derive(Default)]
pub struct Hold {
    pub token: u64,
    pub granted_at: Time,
    pub slot: Option<u32>,
    /// `None` if the key has no pool, or if the program has not said which members it has.
    pub members: Option<Vec<String>>,
    /// The program could rely on the lock until then.
    pub valid_until: Time,
    /// The time at which the program was told that the lock had ended without its unlock.
    pub lost_at: Option<Time>,
    /// The reason for the loss that the program was told, as the history spells it.
    pub loss: Option<String>,
    /// The job of a command has answered a signal with the status 0.
    pub was_stopped: bool,
    pub unlock: Option<Unlock>,
}

pub struct Unlock {
    pub sent_at: Time,
    /// The outcome as the history spells it. `None` if the job of a command never got to report one.
    pub outcome: Option<&'static str>,
    /// `None` if the program does not know what has happened.
    pub answer: Option<(Time, Answer)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Unlocked,
    Lost,
    /// An unlock by the token has found no lock.
    NotHeld,
}

impl Journey {
    pub fn new(plan: Plan, requested_at: Time) -> Self {
        Self {
            plan,
            requested_at,
            queued_at: None,
            has_lost_connection: false,
            hold: None,
            refusal: None,
            exit_code: None,
            malfunction: None,
            outages: Vec::new(),
            interruptions: Vec::new(),
            ended_at: requested_at,
            story: Vec::new(),
        }
    }

    pub fn was_told(&self, text: &str) -> bool {
        self.story.iter().any(|(_, line)| line.contains(text))
    }

    pub fn is_skipped(&self) -> bool {
        matches!(self.refusal.as_deref(), Some("ALREADY_DONE" | "REPLACED"))
    }

    pub fn overlaps(&self, from: Time, until: Time) -> bool {
        self.requested_at <= until && from <= self.ended_at
    }
}

impl Hold {
    /// Returns the names of its slot and its members.
    pub fn seats(&self) -> Vec<String> {
        let slot = self.slot.iter().map(|slot| format!("slot {slot}"));
        let members = self.members.iter().flatten().map(|name| format!("member {name}"));
        slot.chain(members).collect()
    }

    /// Returns the outcome that the program has sent.
    pub fn outcome(&self) -> Option<&'static str> {
        self.unlock.as_ref()?.outcome
    }

    pub fn is_unlocked(&self) -> bool {
        self.unlocked_at().is_some()
    }

    /// Returns the time at which the unlock was confirmed.
    pub fn unlocked_at(&self) -> Option<Time> {
        let (at, answer) = self.unlock.as_ref()?.answer?;
        (answer == Answer::Unlocked).then_some(at)
    }
}

/// An action of the operator.
#[derive(Default)]
pub struct Act {
    pub name: &'static str,
    pub key: String,
    /// No other action has this one.
    pub reason: String,
    /// The holder, the waiter and the member that the command could name.
    pub token: Option<u64>,
    pub waiter: Option<Waiter>,
    pub member: String,
    /// The values of `forget`.
    pub forgotten_id: Option<String>,
    pub lowered_to: Option<u64>,
    /// The ticket that the command has printed, and those that it has named as overtaken.
    pub printed_ticket: Option<u64>,
    pub overtaken: Vec<u64>,
    /// The members that `hold` has printed.
    pub reserved: Vec<String>,
    pub sent_at: Time,
    pub answered_at: Time,
    pub has_succeeded: bool,
    /// The time at which the operator began to take the action back.
    pub undone_at: Option<Time>,
    pub story: Vec<(Time, String)>,
}

impl Act {
    /// Returns true for `ticketlock unlock` with the token of a holder.
    pub fn is_unlock(&self) -> bool {
        self.name.starts_with("unlock")
    }

    pub fn takes_effect_from(&self) -> Time {
        match self.name {
            "revoke" => self.sent_at + REVOKE_WITHIN,
            _ => self.sent_at,
        }
    }

    pub fn is_freeze(&self) -> bool {
        self.name.contains("freeze")
    }

    /// Returns true if this is a `forget` that applies to a success with this plan.
    pub fn corrects(&self, plan: &Plan) -> bool {
        let has_id = plan.once().is_some() && plan.once() == self.forgotten_id.as_deref();
        has_id || self.lowered_to.is_some_and(|number| plan.sequence() > Some(number))
    }
}

/// A command of one of the two operators who freeze and thaw the same keys.
pub struct FreezeCommand {
    pub operator: String,
    pub effect: FreezeEffect,
    pub sent_at: Time,
    /// `None` if no server has answered, so that the command can take effect at any later time.
    pub answered_at: Option<Time>,
    pub story: String,
}

impl FreezeCommand {
    pub fn precedes(&self, other: &Self) -> bool {
        self.answered_at.is_some_and(|answered_at| answered_at < other.sent_at)
    }
}

/// The texts are the IDs of freezes. A thaw also counts if no server has answered it.
pub enum FreezeEffect {
    Set(String),
    LiftedOwn,
    Lifted(String),
    Listed(Vec<String>),
    None,
}

/// A waiter that `ticketlock show` printed.
#[derive(Clone)]
pub struct Waiter {
    pub ticket: u64,
    pub owner: String,
    /// The name of its journey.
    pub label: String,
}

/// A request without waiting, after the server was asked about a key that nobody else uses.
pub struct Trial {
    pub claims: Vec<Claim>,
    pub was_granted: bool,
    pub asked_at: Time,
    pub ended_at: Time,
    pub story: Vec<String>,
}

/// A request without waiting, for a key that has to stay closed for at least a minute.
pub struct Closure {
    pub name: &'static str,
    pub was_granted: bool,
    pub story: Vec<String>,
}

/// What a step of the table has printed about the key of a trial.
pub struct Claim {
    pub step: &'static str,
    pub availability: String,
}

/// The holders that `ticketlock show` printed.
pub struct Read {
    pub key: String,
    pub sent_at: Time,
    pub answered_at: Time,
    pub tokens: Vec<u64>,
}

pub struct Fault {
    pub name: &'static str,
    pub from: Time,
    pub until: Time,
}

/// The server was killed between these two times, and has lost all that it had not synced.
pub struct PowerLoss {
    pub from: Time,
    pub dead_at: Time,
    pub lost_entries: usize,
}

/// A grant that the server has taken back from a disconnected client, whose ticket then waited again.
pub struct Withdrawal {
    pub key: String,
    pub ticket: u64,
    /// Its own token, and those that the key has granted until the withdrawal.
    pub tokens: RangeInclusive<u64>,
}

/// What the server keeps of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    Run,
    Skip,
    /// It has not run, for another reason than a skip.
    Miss,
}

/// The end of a hold or of a wait.
#[derive(Debug, Default)]
pub struct HistoryEntry {
    pub key: String,
    pub ticket: u64,
    pub token: Option<u64>,
    /// The name of the journey. Empty for a hold of the operator.
    pub label: String,
    /// For example `released` or `revoked`.
    pub event: String,
    pub outcome: String,
    pub owner: String,
    /// For example `MAX_HOLD` or `ALREADY_DONE`. Empty for a release.
    pub reason: String,
    /// Who has taken the lock or removed the ticket, and why.
    pub notice: Option<Notice>,
    pub freeze: Option<Notice>,
    pub correction: Option<Notice>,
    pub winner: Option<Winner>,
    /// The revoke because of which the holder has stopped and unlocked.
    pub revoke: Option<Notice>,
    pub record: Option<RecordKind>,
    pub once: Option<String>,
    pub sequence: Option<u64>,
    pub is_stopped: bool,
    /// Only recorded runs have them.
    pub members: Vec<String>,
}

#[derive(Debug)]
pub struct Notice {
    pub by: String,
    pub reason: String,
}

/// The request because of which another one was skipped.
#[derive(Debug)]
pub struct Winner {
    pub state: String,
    pub owner: String,
    pub sequence: Option<u64>,
}

impl Round {
    /// Returns `applies`, and counts it as a use of this entry in `allowances.txt`. Only ask for what would otherwise be
    /// a finding.
    pub fn allows(&self, name: &'static str, applies: bool) -> bool {
        let is_listed = allowances::entries().any(|(listed, _)| listed == name);
        assert!(is_listed, "allowances.txt does not have {name}");
        *self.excused.lock().entry(name).or_default() += usize::from(applies);
        applies
    }

    pub fn count_records(&self, key: &str, kind: RecordKind) -> usize {
        let of_key = self.history.iter().filter(|entry| entry.key == key);
        of_key.filter(|entry| entry.record == Some(kind)).count()
    }

    /// Returns the journeys that got their locks.
    pub fn holds(&self) -> impl Iterator<Item = (&Journey, &Hold)> {
        let journeys = self.journeys.iter();
        journeys.filter_map(|journey| Some((journey, journey.hold.as_ref()?)))
    }

    pub fn entry(&self, key: &str, token: u64) -> Option<&HistoryEntry> {
        let mut entries = self.history.iter();
        entries.find(|entry| entry.key == key && entry.token == Some(token))
    }

    /// Returns what the history has for a journey. A request that has lost its place can have several tickets.
    pub fn entries(&self, journey: &Journey) -> impl Iterator<Item = &HistoryEntry> {
        self.history.iter().filter(|entry| entry.label == journey.plan.name)
    }

    /// A request that was skipped at once has no ticket.
    pub fn tickets(&self, journey: &Journey) -> impl Iterator<Item = u64> {
        let tickets = self.entries(journey).map(|entry| entry.ticket);
        tickets.filter(|ticket| *ticket != 0)
    }

    pub fn acts_on(&self, key: &str) -> impl Iterator<Item = &Act> {
        self.acts.iter().filter(move |act| act.key == key)
    }

    /// Returns the operator's calls of `ticketlock unlock` with this token, the earliest first.
    pub fn foreign_unlocks(&self, key: &str, token: Option<u64>) -> impl Iterator<Item = &Act> {
        self.acts_on(key)
            .filter(move |act| act.is_unlock() && act.token == token)
    }

    pub fn has_foreign_unlock(&self, entry: &HistoryEntry) -> bool {
        self.foreign_unlocks(&entry.key, entry.token).next().is_some()
    }

    /// Returns the earliest time at which the server can have got a success for a journey, from its program or from the operator.
    pub fn success_sent_at(&self, journey: &Journey) -> Time {
        let foreign = self
            .entries(journey)
            .flat_map(|entry| self.foreign_unlocks(&entry.key, entry.token));
        let own = journey.hold.as_ref().and_then(|hold| hold.unlock.as_ref());
        let times = [foreign.map(|act| act.sent_at).min(), own.map(|unlock| unlock.sent_at)];
        times.into_iter().flatten().fold(Time::MAX, Time::min)
    }

    /// Returns true if a freeze, a manual hold or a change of a pool has certainly applied between two times.
    pub fn lasts_throughout(&self, act: &Act, from: Time, until: Time) -> bool {
        // The next action can let a ticket pass a freeze, or change the pool again.
        let next = self
            .acts_on(&act.key)
            .find(|next| next.sent_at > act.sent_at && next.token.is_none());
        let ends = [act.undone_at, next.map(|next| next.sent_at)];
        let end = ends.into_iter().flatten().fold(act.sent_at + CLOSED_FOR, Time::min);
        act.has_succeeded && act.name != "short_freeze" && act.answered_at < from && until < end
    }

    /// Returns true if the program of a journey may have missed a message of the server. The journeys of a library can share a process.
    pub fn is_disturbed(&self, journey: &Journey) -> bool {
        let plan = &journey.plan;
        let shares_program = |other: &&Journey| match plan.interface {
            Interface::Command => other.plan.name == plan.name,
            interface => other.plan.interface == interface && journey.overlaps(other.requested_at, other.ended_at),
        };
        let mut neighbours = self.journeys.iter().filter(shares_program);
        self.has_fault(journey.requested_at, journey.ended_at)
            || neighbours.any(|other| !other.interruptions.is_empty())
    }

    pub fn has_fault(&self, from: Time, until: Time) -> bool {
        self.faults
            .iter()
            .any(|fault| from <= fault.until && fault.from <= until)
    }

    /// Returns the faults of the servers, and the outages of the hosts with this interface.
    pub fn faults_of(&self, interface: Interface) -> impl Iterator<Item = &Fault> {
        let journeys = self
            .journeys
            .iter()
            .filter(move |journey| journey.plan.interface == interface);
        self.faults.iter().chain(journeys.flat_map(|journey| &journey.outages))
    }
}
