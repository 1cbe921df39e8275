//! What the programs were told and what they did in one round. This is all that the judge gets.
//!
//! The time of a request is taken before it is sent, and that of a response after it has arrived. So a slow machine can only hide a
//! violation, and never makes one up.

use std::time::Duration;

use ticketlock_history::Time;

use crate::plan::Plan;
use crate::traveller::Interface;

/// Freezes and manual holds of the table last at least a second longer than this, because a restart rounds their end.
const CLOSED_FOR: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Round {
    pub journeys: Vec<Journey>,
    pub acts: Vec<Act>,
    pub reads: Vec<Read>,
    pub faults: Vec<Fault>,
    pub trials: Vec<Trial>,
    /// What `ticketlock history` printed after the round.
    pub history: Vec<HistoryEntry>,
}

/// One request, from its start until its program was done with it.
pub struct Journey {
    pub plan: Plan,
    pub requested_at: Time,
    /// The time at which the program was first told that it waits.
    pub queued_at: Option<Time>,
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
    /// The outcome as the history spells it, or empty for an unlock without one. `None` if the job of a command never got to report one.
    pub outcome: Option<&'static str>,
    /// `None` if the program does not know what has happened.
    pub answer: Option<(Time, Answer)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Unlocked,
    Lost,
    /// An unlock by the token has found no lock, perhaps because an earlier attempt of the same call has released it.
    NotHeld,
}

impl Journey {
    pub fn new(plan: Plan, requested_at: Time) -> Self {
        Self {
            plan,
            requested_at,
            queued_at: None,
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
    pub sent_at: Time,
    pub answered_at: Time,
    pub has_succeeded: bool,
    /// The time at which the operator began to take the action back.
    pub undone_at: Option<Time>,
    pub story: Vec<(Time, String)>,
}

impl Act {
    pub fn is_freeze(&self) -> bool {
        self.name.contains("freeze")
    }

    /// Returns true if this is a `forget` that applies to a success with this plan.
    pub fn corrects(&self, plan: &Plan) -> bool {
        let has_id = plan.once().is_some() && plan.once() == self.forgotten_id.as_deref();
        has_id || self.lowered_to.is_some_and(|number| plan.sequence() > Some(number))
    }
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
    /// The server keeps this entry as one of the latest skips of the key.
    pub is_skip: bool,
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

    /// Returns the operator's `ticketlock unlock` with the token of this entry.
    pub fn foreign_unlock(&self, entry: &HistoryEntry) -> Option<&Act> {
        let mut acts = self.acts_on(&entry.key);
        acts.find(|act| act.name == "unlock_holder" && act.token == entry.token)
    }

    /// Returns true if a program can have taken the operator's `ticketlock unlock` for its own. A client does that if it may have repeated
    /// its call, unless other jobs depend on its success. The Rust client assumes a repetition for each lock that has its own stream.
    pub fn may_mistake_unlock(&self, journey: &Journey, hold: &Hold) -> bool {
        let plan = &journey.plan;
        let is_foreign = |act: &Act| act.name == "unlock_holder" && act.token == Some(hold.token);
        let has_own_stream =
            plan.interface == Interface::RustPlain || (plan.interface == Interface::Rust && plan.reenters());
        let needs_record = plan.depends_on_runs() && hold.outcome() == Some("SUCCESS");
        self.acts_on(&plan.key).any(is_foreign) && (has_own_stream || self.is_disturbed(journey)) && !needs_record
    }

    /// Returns the earliest time at which the server can have got a success for a journey, from its program or from the operator.
    pub fn success_sent_at(&self, journey: &Journey) -> Time {
        let foreign = self.entries(journey).find_map(|entry| self.foreign_unlock(entry));
        let own = journey.hold.as_ref().and_then(|hold| hold.unlock.as_ref());
        let times = [foreign.map(|act| act.sent_at), own.map(|unlock| unlock.sent_at)];
        times.into_iter().flatten().fold(Time::MAX, Time::min)
    }

    /// Returns true if a freeze, a manual hold or a change of a pool has certainly applied between two times.
    pub fn lasts_throughout(&self, act: &Act, from: Time, until: Time) -> bool {
        // The next action can replace a freeze, or let a ticket pass it.
        let next = self.acts_on(&act.key).find(|next| next.sent_at > act.sent_at);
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
        let has_fault = self.faults.iter().any(|it| journey.overlaps(it.from, it.until));
        has_fault || neighbours.any(|other| !other.interruptions.is_empty())
    }

    /// Returns the faults of the servers, and the outages of all hosts.
    pub fn all_faults(&self) -> impl Iterator<Item = &Fault> {
        let outages = self.journeys.iter().flat_map(|journey| &journey.outages);
        self.faults.iter().chain(outages)
    }
}
