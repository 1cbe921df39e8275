//! A round that runs jobs one at a time while an operator corrects their recorded successes. Nobody else uses the key,
//! so the round knows exactly what the server must have recorded.

use std::collections::BTreeSet;

use ticketlock_client::{Error, Forget, Outcome, RefusedReason};
use ticketlock_history::Property;

use super::round::{Found, NAME, Round, Wanted, is_denied, is_refusal, unlock};

/// `once` IDs and sequence numbers are drawn from these small ranges, so that they repeat often.
const IDS: u64 = 3;
const NUMBERS: u64 = 6;
const STEPS: usize = 5;

/// A model of the job record that the server must have for a key.
#[derive(Debug, Default)]
pub(super) struct JobMemory {
    /// The `once` IDs that have succeeded and have not been forgotten by an operator since.
    done: BTreeSet<u64>,
    /// The most recent success in `done`. The server must remember it, but its limits may evict the others.
    latest: Option<u64>,
    highest: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Job {
    once: Option<u64>,
    sequence: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Granted,
    AlreadyDone,
    Replaced,
}

/// Returns false if the token lacks the permission for corrections. The key must have no runs.
pub(super) async fn is_possible(round: &Round<'_>) -> Result<bool, Error> {
    match round.client.forget(&round.key, &Forget::LowerTo(0), NAME, NAME).await {
        Ok(_) => Ok(true),
        Err(error) if is_denied(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Runs the round's random jobs and corrections. After an error, `memory` may differ from the server's record.
pub(super) async fn check(round: &mut Round<'_>, memory: &mut JobMemory) -> Result<Found, Error> {
    for _ in 0..STEPS {
        let id = round.random.below(IDS);
        let number = round.random.below(NUMBERS);
        match round.random.below(6) {
            0 => {
                let what = Forget::Once(id.to_string());
                round.client.forget(&round.key, &what, NAME, NAME).await?;
                memory.forget_id(id);
            }
            1 => {
                let what = Forget::LowerTo(number);
                round.client.forget(&round.key, &what, NAME, NAME).await?;
                memory.lower_to(number);
            }
            kind => {
                let job = Job {
                    once: (kind != 2).then_some(id),
                    sequence: (kind != 3).then_some(number),
                };
                if let Some(found) = run(round, job, memory).await? {
                    return Ok(Some(found));
                }
            }
        }
        round.pause(round.ttl / 10).await;
    }
    Ok(None)
}

async fn run(round: &mut Round<'_>, job: Job, memory: &mut JobMemory) -> Result<Found, Error> {
    let mut lock = round.lock(Wanted::WholeKey);
    if let Some(id) = job.once {
        lock = lock.once(id.to_string());
    }
    if let Some(number) = job.sequence {
        lock = lock.sequence(number);
    }
    let guard = match lock.await {
        Ok(guard) => guard,
        Err(error) if is_refusal(&error, RefusedReason::AlreadyDone) => {
            return Ok(memory.check(job, Answer::AlreadyDone));
        }
        Err(error) if is_refusal(&error, RefusedReason::Replaced) => return Ok(memory.check(job, Answer::Replaced)),
        Err(error) => return Err(error),
    };
    round.grants += 1;
    if let Some(found) = memory.check(job, Answer::Granted) {
        return Ok(Some(found));
    }
    if round.random.below(4) == 0 {
        unlock(guard, Outcome::failure("")).await?;
    } else {
        unlock(guard, Outcome::success()).await?;
        memory.add_success(job);
    }
    Ok(None)
}

impl JobMemory {
    fn add_success(&mut self, job: Job) {
        self.done.extend(job.once);
        self.latest = job.once.or(self.latest);
        self.highest = self.highest.max(job.sequence);
    }

    fn forget_id(&mut self, id: u64) {
        self.done.remove(&id);
        if self.latest == Some(id) {
            self.latest = None;
        }
    }

    fn lower_to(&mut self, number: u64) {
        self.highest = self.highest.min(Some(number));
    }

    fn check(&self, job: Job, answer: Answer) -> Found {
        let may_be_done = job.once.is_some_and(|id| self.done.contains(&id));
        let is_done = job.once.is_some() && job.once == self.latest;
        let is_lower = job.sequence.is_some() && job.sequence < self.highest;
        let is_correct = match answer {
            Answer::Granted => !is_done && !is_lower,
            Answer::AlreadyDone => may_be_done,
            Answer::Replaced => is_lower && !is_done,
        };
        if is_correct {
            return None;
        }
        let text = format!("{job:?} got the response {answer:?}, which contradicts the job history {self:?}");
        Some((Property::NothingLost, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn correct_answers(memory: &JobMemory, once: Option<u64>, sequence: Option<u64>) -> Vec<Answer> {
        let mut answers = vec![Answer::Granted, Answer::AlreadyDone, Answer::Replaced];
        answers.retain(|answer| memory.check(Job { once, sequence }, *answer).is_none());
        answers
    }

    /// Goal: a success must cause later jobs to be skipped until it is corrected, and not afterwards.
    #[test]
    fn a_correction_changes_the_correct_answers() {
        let mut memory = JobMemory::default();
        memory.add_success(Job {
            once: Some(1),
            sequence: Some(5),
        });
        assert_eq!(correct_answers(&memory, Some(1), Some(3)), [Answer::AlreadyDone]);
        memory.forget_id(1);
        assert_eq!(correct_answers(&memory, Some(1), None), [Answer::Granted]);
        assert_eq!(correct_answers(&memory, Some(1), Some(3)), [Answer::Replaced]);
        memory.lower_to(3);
        assert_eq!(correct_answers(&memory, None, Some(3)), [Answer::Granted]);
        assert_eq!(correct_answers(&memory, None, Some(2)), [Answer::Replaced]);
    }
}
