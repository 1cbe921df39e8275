//! Goal: the judge accepts a true record, and finds each lie in a falsified one.

use std::collections::BTreeSet;
use std::time::Duration;

use ticketlock_history::Time;

use super::{availability, effects, ends, freezes, holders, jobs, judge, queue, records, skips, times, unlocks};
use crate::operator::READS_AFTER_DEADLINE;
use crate::plan::Plan;
use crate::record::{
    Act, Answer, Claim, FreezeCommand, FreezeEffect, HistoryEntry, Hold, Journey, NO_OUTCOME, Notice, PowerLoss, Read,
    RecordKind, Round, Trial, Unlock, Waiter, Winner, Withdrawal,
};
use crate::site::OPERATOR;
use crate::table::TABLE;
use crate::traveller::Interface;

const KEY: &str = "key";
const ID: &str = "id";

/// Checks that a round is accepted, and that it breaks exactly this rule after the change.
#[track_caller]
fn check(mut round: Round, rule: &str, falsify: impl FnOnce(&mut Round)) {
    let broken_rules = |round: &Round| BTreeSet::from_iter(judge(round).iter().map(|finding| finding.rule));
    assert_eq!(broken_rules(&round), BTreeSet::new(), "the true record");
    falsify(&mut round);
    assert_eq!(broken_rules(&round), BTreeSet::from([rule]));
}

/// Builds rounds. Each journey or action has a second of its own, which is also its name, its ticket and its token.
impl Round {
    fn with_request(mut self, second: u64, options: &[&str], sequence: u64) -> Self {
        let plan = Plan {
            name: second.to_string(),
            interface: Interface::Command,
            key: KEY.to_owned(),
            options: options.iter().map(|name| TABLE.option(name)).collect(),
            ttl: Duration::from_secs(1),
            work: Duration::ZERO,
            permits: 2,
            job_id: ID.to_owned(),
            sequence,
        };
        self.history.push(HistoryEntry {
            key: KEY.to_owned(),
            ticket: second,
            label: plan.name.clone(),
            owner: plan.name.clone(),
            record: Some(RecordKind::Miss),
            once: plan.once().map(str::to_owned),
            sequence: plan.sequence(),
            ..HistoryEntry::default()
        });
        let mut journey = Journey::new(plan, time(second, 0));
        journey.ended_at = time(second, 900);
        self.journeys.push(journey);
        self
    }

    fn with_success(self, second: u64, options: &[&str], sequence: u64) -> Self {
        let mut round = self.with_request(second, options, sequence);
        round.last_journey().hold = Some(Hold {
            token: second,
            granted_at: time(second, 100),
            valid_until: time(second, 500),
            unlock: Some(Unlock {
                sent_at: time(second, 500),
                outcome: Some("SUCCESS"),
                answer: Some((time(second, 600), Answer::Unlocked)),
            }),
            ..Hold::default()
        });
        round.last_entry().token = Some(second);
        round.last_entry().record = Some(RecordKind::Run);
        round.end_with("released", "");
        round.last_entry().outcome = "SUCCESS".to_owned();
        round
    }

    fn with_refusal(self, second: u64, options: &[&str], sequence: u64, reason: &str) -> Self {
        let mut round = self.with_request(second, options, sequence);
        round.last_journey().refusal = Some(reason.to_owned());
        round.end_with("left", reason);
        round
    }

    /// Adds a request that is skipped because of the success in the second 1, which counts as `number`.
    fn with_skip(self, second: u64, option: &str, number: Option<u64>) -> Self {
        let reason = if option == "once" { "ALREADY_DONE" } else { "REPLACED" };
        let mut round = self.with_refusal(second, &[option], 5, reason);
        round.last_entry().record = Some(RecordKind::Skip);
        round.last_entry().winner = Some(Winner {
            state: "SUCCEEDED".to_owned(),
            owner: "1".to_owned(),
            sequence: number,
        });
        round
    }

    fn with_act(mut self, second: u64, name: &'static str, change: impl FnOnce(&mut Act)) -> Self {
        let mut act = Act {
            name,
            key: KEY.to_owned(),
            reason: name.to_owned(),
            sent_at: time(second, 0),
            answered_at: time(second, 100),
            has_succeeded: true,
            ..Act::default()
        };
        change(&mut act);
        self.acts.push(act);
        self
    }

    /// Corrects the success in the second 1: removes its id, or lowers its number.
    fn with_forget(mut self, second: u64, lowered_to: Option<u64>) -> Self {
        self.first_entry().correction = notice("forget");
        self.with_act(second, "forget", |act| {
            act.lowered_to = lowered_to;
            act.forgotten_id = lowered_to.is_none().then(|| ID.to_owned());
        })
    }

    /// Lets an action in this second take the latest lock away.
    fn taken_by(mut self, second: u64, action: &'static str) -> Self {
        let token = self.last_hold().token;
        self.last_hold().unlock = None;
        self.last_entry().outcome.clear();
        self.last_entry().notice = notice(action);
        self.end_with("revoked", "REVOKED");
        self.with_act(second, action, |act| act.token = Some(token))
    }

    fn with_power_loss(mut self, at: Time) -> Self {
        self.power_losses.push(PowerLoss {
            from: at,
            dead_at: at,
            lost_entries: 1,
        });
        self
    }

    fn answer_unlock(&mut self, answer: Answer) {
        let unlock = self.last_hold().unlock.as_mut().expect("an unlock");
        unlock.answer = unlock.answer.map(|(at, _)| (at, answer));
    }

    fn end_with(&mut self, event: &str, reason: &str) {
        self.last_entry().event = event.to_owned();
        self.last_entry().reason = reason.to_owned();
    }

    fn first_entry(&mut self) -> &mut HistoryEntry {
        self.history.first_mut().expect("an entry")
    }

    fn last_entry(&mut self) -> &mut HistoryEntry {
        self.history.last_mut().expect("an entry")
    }

    fn last_journey(&mut self) -> &mut Journey {
        self.journeys.last_mut().expect("a journey")
    }

    fn last_hold(&mut self) -> &mut Hold {
        self.last_journey().hold.as_mut().expect("a hold")
    }

    fn last_act(&mut self) -> &mut Act {
        self.acts.last_mut().expect("an action")
    }

    fn set_members(&mut self, names: &[&str]) {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        self.last_entry().members.clone_from(&names);
        self.last_hold().members = Some(names);
    }
}

fn time(second: u64, milliseconds: u64) -> Time {
    Duration::from_secs(second) + Duration::from_millis(milliseconds)
}

fn notice(reason: &str) -> Option<Notice> {
    Some(Notice {
        by: OPERATOR.to_owned(),
        reason: reason.to_owned(),
    })
}

fn waiter(second: u64) -> Option<Waiter> {
    Some(Waiter {
        ticket: second,
        owner: second.to_string(),
        label: second.to_string(),
    })
}

/// Returns a round that begins with a success, whose number is 9.
fn success(option: &str) -> Round {
    Round::default().with_success(1, &[option], 9)
}

#[test]
fn a_job_only_runs_again_after_forget() {
    let again = success("once").with_forget(2, None).with_success(3, &["once"], 0);
    check(again, jobs::ONCE, |round| {
        round.last_act().sent_at = time(4, 0);
        round.last_entry().correction = notice("forget");
    });
    let lower = success("sequence")
        .with_forget(2, Some(5))
        .with_success(3, &["sequence"], 5);
    check(lower, jobs::SEQUENCE, |round| round.last_act().lowered_to = Some(6));
}

#[test]
fn a_corrected_run_skips_nothing() {
    let done = success("once").with_skip(3, "once", None).with_forget(4, None);
    let replaced = success("sequence")
        .with_skip(3, "sequence", Some(9))
        .with_forget(4, Some(5));
    for (round, rule) in [(done, skips::DONE), (replaced, skips::REPLACED)] {
        check(round, rule, |round| {
            round.last_act().sent_at = time(2, 0);
            round.last_act().answered_at = time(2, 100);
        });
    }
}

#[test]
fn a_skip_names_its_winner() {
    let done = success("once").with_skip(2, "once", None);
    check(done, skips::DONE, |round| round.last_entry().winner = None);
    let lowered = success("sequence")
        .with_forget(2, Some(7))
        .with_skip(3, "sequence", Some(7));
    check(lowered, skips::REPLACED, |round| {
        round.last_entry().winner.as_mut().expect("a winner").sequence = Some(6);
    });
}

#[test]
fn skips_and_corrections_are_in_the_history() {
    let done = success("once").with_skip(2, "once", None);
    check(done, skips::TRACE, |round| drop(round.history.pop()));
    let mut many = success("once");
    for second in 2..13 {
        many = many.with_skip(second, "once", None);
    }
    let oldest = many.history.remove(1);
    check(many, skips::TRACE, |round| *round.last_entry() = oldest);
    for correction in [None, notice("another")] {
        let corrected = success("once").with_forget(2, None);
        check(corrected, skips::TRACE, |round| {
            round.first_entry().correction = correction
        });
    }
}

#[test]
fn a_refusal_has_the_reason_that_its_program_was_told() {
    let replaced = success("sequence").with_skip(2, "sequence", Some(9));
    check(replaced, ends::RULE, |round| {
        round.last_journey().refusal = Some("REVOKED".to_owned())
    });
    let timeout = Round::default().with_refusal(1, &["wait"], 0, "WAIT_TIMEOUT");
    check(timeout, ends::RULE, |round| round.last_journey().plan.options.clear());
    for freeze in [None, notice("another")] {
        let frozen = Round::default().with_act(1, "freeze_until", |_| {});
        let mut frozen = frozen.with_refusal(2, &["wait"], 0, "WAIT_TIMEOUT");
        frozen.last_entry().freeze = notice("freeze_until");
        check(frozen, ends::RULE, |round| round.last_entry().freeze = freeze);
    }
}

#[test]
fn a_removed_ticket_names_its_operator() {
    let removed = |action, target| {
        let mut round = Round::default().with_refusal(1, &[], 0, "REVOKED");
        round.last_entry().notice = notice(action);
        round.last_journey().story.push((time(1, 500), action.to_owned()));
        round.with_act(1, action, |act| act.waiter = waiter(target))
    };
    check(removed("cancel_ticket", 1), ends::RULE, |round| {
        round.last_entry().notice.as_mut().expect("a notice").by = "another".to_owned();
    });
    check(removed("cancel_ticket", 1), ends::RULE, |round| {
        round.last_journey().story.clear()
    });
    check(removed("cancel_waiter", 1), ends::RULE, |round| {
        round.last_act().waiter = waiter(2)
    });
    check(removed("skip_overtaken", 2), ends::RULE, |round| {
        round.last_act().waiter = waiter(0)
    });
}

#[test]
fn a_promotion_has_its_effect_on_the_tickets_that_it_names() {
    let skipping = success("always").with_act(0, "skip_overtaken", |act| act.waiter = waiter(2));
    check(skipping, effects::ACTIONS, |round| round.last_act().overtaken.push(1));
    let by_owner = success("always").with_act(0, "promote_waiter", |act| {
        act.waiter = waiter(1);
        act.printed_ticket = Some(1);
    });
    check(by_owner, effects::ACTIONS, |round| round.last_act().waiter = waiter(2));
}

#[test]
fn a_loss_has_the_reason_that_its_program_was_told() {
    let lost = |event, reason: &str| {
        let mut round = success("max_hold").with_act(1, "force_unlock", |act| act.token = Some(1));
        round.last_hold().unlock = None;
        round.last_hold().loss = Some(reason.to_owned());
        round.last_entry().outcome = "FAILURE".to_owned();
        round.last_entry().notice = notice("force_unlock");
        round.end_with(event, reason);
        round
    };
    check(lost("revoked", "REVOKED"), ends::RULE, |round| {
        round.end_with("expired", "EXPIRED")
    });
    check(lost("revoked", "REVOKED"), ends::RULE, |round| {
        round.last_act().token = Some(2)
    });
    check(lost("expired", "MAX_HOLD"), ends::RULE, |round| {
        round.end_with("released", "")
    });
    check(lost("expired", "MAX_HOLD"), ends::RULE, |round| {
        round.last_journey().plan.options.clear()
    });
}

#[test]
fn only_finished_work_is_a_success() {
    let mut unlocked = success("once").with_act(1, "unlock_holder", |act| act.token = Some(1));
    unlocked.last_hold().unlock = None;
    unlocked.last_entry().outcome = "FAILURE".to_owned();
    check(unlocked, unlocks::OUTCOME, |round| {
        round.last_entry().outcome = "SUCCESS".to_owned()
    });
    check(success("once"), ends::RULE, |round| {
        round.last_hold().was_stopped = true
    });
    check(success("always"), ends::RULE, |round| {
        round.last_entry().is_stopped = true
    });
    check(success("always"), ends::RULE, |round| {
        round.last_journey().interruptions.push("terminate")
    });
}

#[test]
fn an_unlock_by_somebody_else_is_a_loss() {
    let lost = || {
        let mut round = success("always").with_act(1, "unlock_as_success", |act| act.token = Some(1));
        round.last_journey().interruptions.push("cut_holding");
        round.last_hold().loss = Some("UNLOCKED".to_owned());
        round.answer_unlock(Answer::Lost);
        round
    };
    check(lost(), unlocks::LOSS, |round| round.answer_unlock(Answer::Unlocked));
    check(lost(), unlocks::LOSS, |round| round.acts.clear());
    check(success("detach"), unlocks::LOSS, |round| {
        round.answer_unlock(Answer::NotHeld)
    });
}

#[test]
fn an_unlock_without_an_outcome_records_none() {
    for (option, outcome) in [("detach", "SUCCESS"), ("lease", "SUCCESS"), ("lease", "FAILURE")] {
        let mut round = success(option).with_act(2, "unlock_holder", |act| act.token = Some(1));
        round.last_journey().plan.interface = Interface::Go;
        round.last_journey().interruptions.push("kill_holding");
        round.last_hold().unlock = None;
        round.last_entry().outcome = NO_OUTCOME.to_owned();
        check(round, unlocks::OUTCOME, |round| {
            round.last_entry().outcome = outcome.to_owned()
        });
    }
}

#[test]
fn a_colleague_ends_a_freeze_only_by_its_id() {
    for wrong_effect in [FreezeEffect::LiftedOwn, FreezeEffect::Lifted("other".to_owned())] {
        let mut round = Round::default();
        for (second, operator, effect) in [
            (1, "ann", FreezeEffect::Set("id".to_owned())),
            (2, "bob", FreezeEffect::Lifted("id".to_owned())),
            (3, "ann", FreezeEffect::Listed(Vec::new())),
        ] {
            round.freeze_commands.push(FreezeCommand {
                operator: operator.to_owned(),
                effect,
                sent_at: Time::from_secs(second),
                answered_at: Some(Time::from_secs(second)),
                story: String::new(),
            });
        }
        check(round, freezes::RULE, |round| {
            round.freeze_commands.get_mut(1).expect("the thaw").effect = wrong_effect;
        });
    }
}

#[test]
fn only_an_absent_waiter_is_passed() {
    let passed = || {
        let mut round = Round::default().with_success(2, &[], 0).with_success(3, &[], 0);
        round.last_entry().ticket = 1;
        round.last_journey().requested_at = time(1, 0);
        round.last_journey().has_lost_connection = true;
        round
    };
    check(passed(), queue::ORDER, |round| {
        round.last_journey().has_lost_connection = false
    });
    check(passed(), queue::ORDER, |round| {
        round.last_journey().requested_at = time(1, 500)
    });

    let mut promoted = passed().with_act(2, "promote", |act| act.waiter = waiter(2));
    promoted.last_journey().has_lost_connection = false;
    check(promoted, queue::ORDER, |round| round.acts.clear());
}

#[test]
fn a_ticket_waits_before_and_after_its_withdrawn_grant() {
    let withdrawal = |ticket, tokens| Withdrawal {
        key: KEY.to_owned(),
        ticket,
        tokens,
    };
    for other in [withdrawal(1, 4..=4), withdrawal(1, 2..=2), withdrawal(0, 2..=3)] {
        let mut round = Round::default()
            .with_success(3, &["shared"], 0)
            .with_success(5, &["shared"], 0);
        round.last_entry().ticket = 1;
        round.last_journey().requested_at = time(2, 500);
        round.withdrawals = vec![withdrawal(1, 2..=3)];
        check(round, queue::ORDER, |round| round.withdrawals = vec![other]);
    }
}

#[test]
fn a_promoted_request_comes_first() {
    let round = success("always").with_success(2, &[], 0).with_act(1, "promote", |act| {
        act.waiter = waiter(2);
        act.printed_ticket = Some(2);
    });
    check(round, queue::PROMOTION, |round| round.last_act().overtaken.push(1));
}

#[test]
fn a_lock_delay_counts_from_the_loss() {
    let round = success("lock_delay")
        .taken_by(2, "force_unlock")
        .with_success(3, &[], 0);
    check(round, times::LOCK_DELAY, |round| {
        round.last_act().sent_at = time(2, 200)
    });
}

#[test]
fn a_revoke_ends_a_lock_neither_early_nor_late() {
    let revoked = || success("always").taken_by(2, "revoke");
    check(revoked().with_success(3, &[], 0), times::REVOKE, |round| {
        round.last_act().sent_at = time(2, 200)
    });
    check(revoked(), times::REVOKE, |round| {
        round.reads.resize_with(READS_AFTER_DEADLINE, || Read {
            key: KEY.to_owned(),
            sent_at: time(4, 0),
            answered_at: time(5, 0),
            tokens: vec![1],
        });
    });
}

#[test]
fn a_command_that_gives_way_names_its_revoke() {
    let mut round = success("always").with_act(1, "revoke", |_| {});
    let message = "operator requested release of the lock within 1s".to_owned();
    round.last_journey().story.push((time(1, 200), message));
    round.last_hold().unlock = None;
    round.last_hold().loss = Some("REVOKED".to_owned());
    round.last_entry().outcome = "FAILURE".to_owned();
    round.last_entry().revoke = notice("revoke");
    check(round, ends::RULE, |round| round.last_entry().revoke = None);
}

#[test]
fn a_detached_job_does_not_succeed_without_an_outcome() {
    let round = Round::default().with_success(1, &["once", "detach"], 0);
    let mut round = round.with_act(2, "unlock_holder", |act| act.token = Some(1));
    round.last_hold().unlock = None;
    round.last_entry().outcome = "FAILURE".to_owned();
    check(round, unlocks::OUTCOME, |round| {
        round.last_entry().outcome = "SUCCESS".to_owned()
    });
}

#[test]
fn a_stopped_run_names_its_revoke() {
    for revoke in [None, notice("another")] {
        let mut round = success("always").with_act(1, "revoke", |_| {});
        round
            .last_journey()
            .story
            .push((time(1, 400), "stopping USR1".to_owned()));
        round.last_entry().revoke = notice("revoke");
        check(round, ends::RULE, |round| round.last_entry().revoke = revoke);
    }
}

#[test]
fn a_job_that_has_timed_out_has_a_record() {
    let missed = || {
        let mut round = Round::default().with_refusal(1, &["wait", "once"], 0, "WAIT_TIMEOUT");
        round.last_journey().queued_at = Some(time(1, 100));
        round
    };
    check(missed(), records::RULE, |round| round.last_entry().record = None);
    check(missed(), records::RULE, |round| round.last_entry().once = None);
}

#[test]
fn a_power_loss_excuses_no_job_and_no_second_holder() {
    let forgotten = || {
        let mut round = success("always").with_power_loss(time(1, 200));
        round.last_journey().plan.interface = Interface::Go;
        round.last_entry().outcome.clear();
        round.last_hold().unlock = None;
        round.last_hold().valid_until = time(4, 0);
        round.last_hold().lost_at = Some(time(3, 0));
        round
    };
    check(forgotten(), "a lock lasts for its lease", |round| {
        round.last_journey().plan.options.push(TABLE.option("record_run"))
    });
    check(forgotten().with_success(6, &[], 0), times::PAUSE, |round| {
        round.last_journey().requested_at = time(4, 0);
        round.last_hold().granted_at = time(5, 0);
    });
    check(forgotten().with_success(6, &[], 0), "a lock has one holder", |round| {
        round.last_journey().requested_at = time(1, 100);
        round.last_hold().granted_at = time(2, 0);
    });
}

#[test]
fn a_holder_has_members_of_its_own() {
    let holder = || {
        let mut round = success("member_below");
        round.set_members(&["0", "1"]);
        round
    };
    check(holder(), holders::MEMBERS, |round| round.set_members(&["0"]));
    check(holder(), holders::MEMBERS, |round| round.last_entry().members.reverse());
    check(holder(), holders::MEMBERS, |round| round.last_hold().slot = Some(2));
    check(holder(), effects::ACTIONS, |round| {
        *round = std::mem::take(round).with_act(0, "replace_members", |_| {});
    });
    let mut both = holder();
    both.last_hold().unlock.as_mut().expect("an unlock").sent_at = time(3, 0);
    both.last_hold().unlock.as_mut().expect("an unlock").answer = Some((time(3, 100), Answer::Unlocked));
    both = both.with_success(2, &["member"], 0);
    both.set_members(&["2", "3"]);
    check(both, "a lock has one holder", |round| round.set_members(&["2", "1"]));
}

#[test]
fn free_means_that_a_request_is_granted() {
    for (availability, was_granted) in [("FREE", true), ("TOO_FEW_MEMBERS", false)] {
        let mut round = Round::default();
        round.trials.push(Trial {
            claims: vec![Claim {
                step: "show",
                availability: availability.to_owned(),
            }],
            was_granted,
            asked_at: time(1, 0),
            ended_at: time(2, 0),
            story: Vec::new(),
        });
        check(round, availability::RULE, |round| {
            round.trials.last_mut().expect("a trial").was_granted = !was_granted;
        });
    }
}
