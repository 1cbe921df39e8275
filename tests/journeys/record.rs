//! What the programs were told and what they did in one round. This is all that the judge gets.
//!
//! The time of a request is taken before it is sent, and that of a response after it has arrived. So a slow machine can only hide a
//! violation, and never makes one up.

use ticketlock_history::Time;

use crate::plan::Plan;

#[derive(Default)]
pub struct Round {
    pub journeys: Vec<Journey>,
    pub acts: Vec<Act>,
    pub reads: Vec<Read>,
    pub faults: Vec<Fault>,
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
pub struct Hold {
    pub token: u64,
    pub granted_at: Time,
    /// The slot of a semaphore, or the member of a pool.
    pub seat: Option<String>,
    /// The program could rely on the lock until then.
    pub valid_until: Time,
    /// The time at which the program was told that the lock had ended without its unlock.
    pub lost_at: Option<Time>,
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
    pub fn was_told(&self, text: &str) -> bool {
        self.story.iter().any(|(_, line)| line.contains(text))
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
        let answer = self.unlock.as_ref().and_then(|unlock| unlock.answer);
        matches!(answer, Some((_, Answer::Unlocked)))
    }
}

/// An action of the operator.
pub struct Act {
    pub name: &'static str,
    pub key: String,
    /// The holder, the waiter's journey and the member that the command could name.
    pub token: Option<u64>,
    pub waiter: Option<String>,
    pub member: String,
    pub sent_at: Time,
    pub answered_at: Time,
    pub has_succeeded: bool,
    /// The time at which the operator began to take the action back.
    pub undone_at: Option<Time>,
    pub story: Vec<(Time, String)>,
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
pub struct HistoryEntry {
    pub key: String,
    pub ticket: u64,
    pub token: Option<u64>,
    /// The name of the journey. Empty for a hold of the operator.
    pub label: String,
    /// For example `released` or `revoked`.
    pub event: String,
    pub outcome: String,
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

    /// Returns the tickets that the history has for a journey.
    pub fn tickets(&self, journey: &Journey) -> impl Iterator<Item = u64> {
        let entries = self.history.iter().filter(|entry| entry.label == journey.plan.name);
        entries.map(|entry| entry.ticket)
    }

    /// Returns the faults of the servers, and the outages of all hosts.
    pub fn all_faults(&self) -> impl Iterator<Item = &Fault> {
        let outages = self.journeys.iter().flat_map(|journey| &journey.outages);
        self.faults.iter().chain(outages)
    }
}
