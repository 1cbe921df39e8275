//! Takes one request through its program: the wait, the work, the unlock, and what the plan lets happen in between.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;
use serde_json::Value;
use test_support::proxy::Link;
use ticketlock_history::Time;

use crate::clock::{now, pause};
use crate::json::texts;
use crate::operator::Operator;
use crate::plan::{JOB_FAILED, Plan, SKIP_CODE};
use crate::program::{Line, Program};
use crate::record::{Answer, Fault, Hold, Journey, LOSS_MESSAGE, NO_OUTCOME, Unlock};
use crate::site::{UNAVAILABLE, has_lacked_outcome};
use crate::table::TABLE;
use crate::traveller::{Interface, Traveller};

/// A program hangs if it is silent for this long. All faults and holds are much shorter.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Longer than a short lease, the grace period, and the time to acknowledge a grant that the server allows by itself.
const INTERRUPTION_MS: u64 = 2_500;
const WHILE_WAITING: [&str; 4] = ["cut_waiting", "pause_waiting", "cancel", "kill_waiting"];
const WHILE_HOLDING: [&str; 4] = ["cut_holding", "pause_holding", "terminate", "kill_holding"];
const FOREIGN_UNLOCKS: [&str; 3] = ["unlock_holder", "unlock_as_success", "unlock_as_failure"];
/// Usually long enough for a program to send its unlock.
const UNHEARD_MS: u64 = 300;
/// `ticketlock lock` prints one of these if it has not released its lock as usual.
const WARNINGS: [&str; 3] = [LOSS_MESSAGE, "failed to release", "no server acknowledged"];
const LOST: i32 = 76;
const USAGE: i32 = 64;
/// The words in which the command names the reasons for refusals and losses.
const REFUSALS: [(&str, &str); 5] = [
    ("has already succeeded", "ALREADY_DONE"),
    ("superseded by another request", "REPLACED"),
    ("with the higher sequence number", "REPLACED"),
    ("an operator cancelled the request", "REVOKED"),
    ("the wait timed out", "WAIT_TIMEOUT"),
];
const LOSSES: [(&str, &str); 3] = [
    ("another process released", "UNLOCKED"),
    ("revoked by", "REVOKED"),
    ("maximum hold time was reached", "MAX_HOLD"),
];

pub fn travel(traveller: &Traveller, operator: Operator<'_>, plan: Plan, random: &mut Rng) -> Journey {
    let ended_connections = traveller.ended_connections();
    let requested_at = now();
    let (program, lines, request) = traveller.request(&plan);
    let mut guide = Guide {
        traveller,
        operator,
        program,
        lines,
        lease_questions: VecDeque::new(),
        is_over: false,
        has_program_ended: false,
        journey: Journey::new(plan, requested_at),
    };
    guide.note(requested_at, format!("> {request}"));
    guide.wait_for_grant(random);
    guide.journey.has_lost_connection |= traveller.ended_connections() > ended_connections;
    if guide.journey.hold.is_some() && guide.has("detach") {
        guide.use_detached_lock(random);
    } else if guide.journey.hold.is_some() {
        guide.use_lock(random);
    }
    if guide.is_command() {
        guide.read_reasons();
    }
    guide.journey.ended_at = now();
    guide.journey
}

/// Talks to the program of a journey, and keeps the record.
struct Guide<'a> {
    traveller: &'a Traveller,
    operator: Operator<'a>,
    program: Arc<Program>,
    lines: Receiver<Line>,
    /// The times of the questions about the lease that have no answer yet.
    lease_questions: VecDeque<Time>,
    /// The program has nothing more to say about the request.
    is_over: bool,
    has_program_ended: bool,
    journey: Journey,
}

impl Guide<'_> {
    fn wait_for_grant(&mut self, random: &mut Rng) {
        while !self.is_over && self.journey.hold.is_none() {
            let line = self.hear();
            let is_position = line.value.contains("you are next") || line.value.contains("ahead of you");
            if (line.kind == "queued" || is_position) && self.journey.queued_at.is_none() {
                self.journey.queued_at = Some(line.at);
                self.interrupt(WHILE_WAITING);
                if self.has("promoted") {
                    self.operator.promote(&self.journey.plan, random);
                }
            }
            match line.kind.as_str() {
                "granted" | "detached" => self.on_grant(line.value.parse().expect("a token"), line.at),
                "says" if self.is_command() && self.has("detach") => self.read_printed_token(&line),
                "failed" | "cancelled" => self.is_over = true,
                _ => {}
            }
        }
    }

    fn read_printed_token(&mut self, line: &Line) {
        let printed: Value = serde_json::from_str(&line.value).unwrap_or_default();
        if let Some(token) = printed.get("fencing_token").unwrap_or(&printed).as_u64() {
            self.on_grant(token, line.at);
            if self.journey.plan.wants_members() && printed.is_object() {
                self.hold().members = Some(texts(&printed, "/members"));
            }
        }
    }

    /// Finds out from the messages and the status of the command why it has not got its lock, or has lost it.
    fn read_reasons(&mut self) {
        let journey = &mut self.journey;
        let find = |reasons: &[(&str, &str)]| {
            let told = reasons.iter().find(|(words, _)| journey.was_told(words));
            told.map(|(_, reason)| (*reason).to_owned())
        };
        let (refusal, loss) = (find(&REFUSALS), find(&LOSSES));
        let is_done = matches!(journey.exit_code, Some(0 | SKIP_CODE)) && journey.plan.once().is_some();
        match &mut journey.hold {
            Some(hold) => hold.loss = loss,
            None if refusal.is_none() && is_done => journey.refusal = Some("ALREADY_DONE".to_owned()),
            None => journey.refusal = refusal,
        }
    }

    fn on_grant(&mut self, token: u64, granted_at: Time) {
        self.journey.hold = Some(Hold {
            token,
            granted_at,
            ..Hold::default()
        });
    }

    fn use_lock(&mut self, random: &mut Rng) {
        let is_entered_once = !self.journey.plan.reenters() || self.check_reentry();
        self.ask_for_lease();
        if (self.has("permits") || self.has("member_below"))
            && let Some(line) = self.ask("slot", "", "slot")
        {
            self.hold().slot = Some(line.value.parse().expect("a slot"));
        }
        if self.journey.plan.wants_members()
            && let Some(line) = self.ask("members", "", "members")
        {
            self.hold().members = Some(line.value.split_terminator(',').map(str::to_owned).collect());
        }
        self.interrupt(WHILE_HOLDING);
        self.call_operator(random);
        let work_end = now() + self.journey.plan.work;
        while !self.is_over && now() < work_end {
            self.ask_for_lease();
            pause(30);
        }
        if !self.is_over && self.has("unlock_unheard") {
            self.finish_after_unheard_unlock(random);
        } else if !self.is_over {
            self.finish();
        }
        if self.hold().was_stopped {
            self.note_stop();
        }
        if let (false, Some(unlock)) = (is_entered_once, &mut self.hold().unlock) {
            // The inner entry may still keep the lock.
            unlock.answer = None;
        }
    }

    /// Lets the operator end the lock, if the plan says so. The program keeps it meanwhile.
    fn call_operator(&mut self, random: &mut Rng) {
        let token = self.hold().token;
        let key = self.journey.plan.key.clone();
        if self.has("revoked") {
            self.operator.revoke(&key, token, random);
        } else if self.has("forced") {
            self.operator.act_on_holder("force_unlock", &key, token, random);
        } else if self.has("unlocked") {
            self.let_operator_unlock(random);
        } else if self.has("unlock_dead") {
            self.interrupt(["unlock_dead"]);
            self.operator.act_on_holder("unlock_holder", &key, token, random);
        }
    }

    fn let_operator_unlock(&mut self, random: &mut Rng) {
        let token = self.hold().token;
        let action = random.choice(FOREIGN_UNLOCKS).expect("an action");
        self.operator
            .act_on_holder(action, &self.journey.plan.key, token, random);
    }

    /// The program can only learn of the operator's unlock when it repeats its own.
    fn finish_after_unheard_unlock(&mut self, random: &mut Rng) {
        let from = self.note_interruption("unlock_unheard");
        let traveller = self.traveller;
        traveller.set_link(Link::NoResponses);
        self.let_operator_unlock(random);

        thread::scope(|scope| {
            scope.spawn(|| {
                pause(UNHEARD_MS);
                traveller.cut_connections();
                traveller.set_link(Link::Open);
            });
            self.finish();
        });
        self.note_outage(from);
    }

    /// The command reports the status 0 of a stopped job as a success, unless other hosts would then skip the job.
    fn note_stop(&mut self) {
        let outcome = match self.journey.plan.depends_on_runs() {
            true => "FAILURE",
            false => "SUCCESS",
        };
        let answer = self.confirms_unlock().then(|| (now(), Answer::Unlocked));
        // The job has had the lock until its last answer, but nobody knows how much later the command has sent the unlock.
        let sent_at = self.hold().valid_until;
        self.hold().unlock = Some(Unlock {
            sent_at,
            outcome: Some(outcome),
            answer,
        });
    }

    /// Returns true if the command has passed on the status of its job without a warning.
    fn confirms_unlock(&self) -> bool {
        let has_own_status = matches!(self.journey.exit_code, Some(0 | JOB_FAILED));
        has_own_status && !WARNINGS.iter().any(|warning| self.journey.was_told(warning))
    }

    /// Returns true if the program has left its inner entry, or will report that with its unlock. An entry with another token shows that the lock had ended.
    fn check_reentry(&mut self) -> bool {
        let Some(line) = self.await_line("reentered") else {
            return false;
        };
        if line.value != self.hold().token.to_string() {
            self.hold().lost_at.get_or_insert(line.at);
        }
        true
    }

    fn ask_for_lease(&mut self) {
        self.send_lease_question();
        while !self.lease_questions.is_empty() && !self.is_over {
            self.hear();
        }
    }

    fn send_lease_question(&mut self) {
        self.lease_questions.push_back(now());
        self.program.send(&format!("lease {}", self.journey.plan.name));
    }

    /// An agent answers how long its lock is certain. The job of a command shows by its answer that it still runs.
    fn on_lease(&mut self, line: &Line) {
        let asked_at = self.lease_questions.pop_front().expect("a question");
        let left = Duration::from_millis(line.value.parse().expect("a number"));
        if self.is_command() || !left.is_zero() {
            // With `release`, the lock ends as soon as its program is killed.
            self.rely_until(if self.has("release") { asked_at } else { asked_at + left });
        }
    }

    fn finish(&mut self) {
        let (word, outcome) = match self.has("failure") {
            true => ("failure", "FAILURE"),
            false => ("success", "SUCCESS"),
        };
        let mut unlock = Unlock {
            sent_at: now(),
            outcome: Some(outcome),
            answer: None,
        };
        if self.is_command() {
            if self.ask("finish", word, "finished").is_none() {
                unlock.outcome = None;
            }
            let end = self.await_line("exit");
            if self.confirms_unlock() {
                unlock.answer = end.map(|line| (line.at, Answer::Unlocked));
            }
        } else {
            let answer = self.ask("finish", word, "unlocked");
            let loss = self.hold().lost_at.map(|at| (at, Answer::Lost));
            unlock.answer = answer.map(|line| (line.at, Answer::Unlocked)).or(loss);
        }
        self.hold().unlock = Some(unlock);
    }

    /// Nobody watches a detached lock, so its lease is a promise. It began with the grant, which was later than the request.
    fn use_detached_lock(&mut self, random: &mut Rng) {
        let plan = &self.journey.plan;
        let lease = plan.ttl.min(plan.time("max_hold").unwrap_or(Duration::MAX));
        self.rely_until(self.journey.requested_at + certain_part(lease));
        if self.is_command() {
            self.await_line("exit");
        }
        self.interrupt(WHILE_HOLDING);
        self.call_operator(random);
        pause(self.journey.plan.work.as_millis().try_into().expect("a short time"));
        let is_killed = self.has("kill_holding") || self.has("unlock_dead");
        let may_use_agent = !self.is_command() && !is_killed && !self.has("failure");
        match random.u32(..3) {
            0 if may_use_agent => self.renew_through_agent(),
            1 => self.renew_through_command(),
            _ => {}
        }
        if may_use_agent && !self.has_program_ended && random.bool() {
            self.unlock_through_agent();
        } else {
            self.unlock_through_command(random);
        }
    }

    fn renew_through_agent(&mut self) {
        let (sent_at, token) = (now(), self.hold().token);
        let plan = &self.journey.plan;
        let arguments = format!("{} {token} {}", plan.key, plan.ttl.as_millis());
        let Some(line) = self.ask("renew", &arguments, "valid") else {
            return;
        };
        match line.value.parse().expect("whole seconds") {
            // This is also the answer if less than a second is left.
            0 => self.hold().lost_at = Some(line.at + Duration::from_secs(1)),
            seconds => self.rely_until(sent_at + certain_part(Duration::from_secs(seconds))),
        }
    }

    fn renew_through_command(&mut self) {
        let sent_at = now();
        let (code, printed) = self.run_step("renew");
        let printed: Value = serde_json::from_str(&printed).unwrap_or_default();
        match (code, printed.get("ttl_ms").and_then(Value::as_u64)) {
            (Some(0), Some(ttl)) => self.rely_until(sent_at + certain_part(Duration::from_millis(ttl))),
            (Some(LOST), _) => self.hold().lost_at = Some(now()),
            _ => {}
        }
    }

    fn unlock_through_agent(&mut self) {
        let (sent_at, token) = (now(), self.hold().token);
        let arguments = format!("{} {token}", self.journey.plan.key);
        let answer = self.ask("unlock_token", &arguments, "released");
        let answer = answer.map(|line| match line.value.as_str() {
            "true" => (line.at, Answer::Unlocked),
            _ => (line.at, Answer::NotHeld),
        });
        self.hold().unlock = Some(Unlock {
            sent_at,
            outcome: Some("SUCCESS"),
            answer,
        });
    }

    fn unlock_through_command(&mut self, random: &mut Rng) {
        let (step, outcome) = match self.has("failure") {
            true => ("unlock_failed", "FAILURE"),
            false if random.u32(..3) == 0 => ("unlock_succeeded", "SUCCESS"),
            false if self.journey.plan.depends_on_runs() && random.bool() => ("unlock_succeeded", "SUCCESS"),
            false if self.journey.plan.depends_on_runs() => ("unlock", "FAILURE"),
            false => ("unlock", NO_OUTCOME),
        };
        let sent_at = now();
        let (code, _) = self.run_step(step);
        let answer = match code {
            Some(0 | USAGE) => Some((now(), Answer::Unlocked)),
            Some(LOST) => Some((now(), Answer::NotHeld)),
            _ => None,
        };
        self.hold().unlock = Some(Unlock {
            sent_at,
            outcome: Some(outcome),
            answer,
        });
    }

    /// Runs a further command on the host. Returns its exit status and its standard output.
    fn run_step(&mut self, step: &str) -> (Option<i32>, String) {
        let values = self.journey.plan.values().with("token", self.hold().token);
        let arguments = TABLE.step(step, &values);
        self.note(now(), format!("> {}", arguments.join(" ")));
        let output = self.traveller.settings.ticketlock(&arguments).output();
        let output = output.expect("the command runs");
        let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        self.note(now(), format!("{} {}{}", output.status, printed.trim(), errors.trim()));
        let lacks_outcome = step == "unlock" && self.journey.plan.depends_on_runs();
        let is_expected = match output.status.code() {
            Some(LOST | UNAVAILABLE) => true,
            _ if lacks_outcome => has_lacked_outcome(&output),
            code => code == Some(0),
        };
        if !is_expected {
            self.journey.malfunction = Some(format!("the step {step} has ended with {}", output.status));
        }
        (output.status.code(), printed.into_owned())
    }

    /// Carries out those of these options that the plan has.
    fn interrupt(&mut self, options: impl IntoIterator<Item = &'static str>) {
        for option in options {
            if !self.has(option) || self.has_program_ended {
                continue;
            }
            let from = self.note_interruption(option);
            match option {
                "cut_waiting" | "cut_holding" => {
                    self.traveller.set_link(Link::Reset);
                    self.watch_interruption();
                    self.traveller.set_link(Link::Open);
                    self.note_outage(from);
                }
                "pause_waiting" | "pause_holding" => {
                    self.program.signal(Signal::STOP);
                    self.watch_interruption();
                    self.program.signal(Signal::CONT);
                }
                "cancel" if self.is_command() => self.program.signal(Signal::INT),
                "cancel" => self.program.send(&format!("cancel {}", self.journey.plan.name)),
                "terminate" => self.program.signal(Signal::TERM),
                _ => self.program.signal(Signal::KILL),
            }
        }
    }

    /// Returns the time at which it begins.
    fn note_interruption(&mut self, option: &'static str) -> Time {
        let from = now();
        self.journey.interruptions.push(option);
        self.note(from, format!("> ({option})"));
        from
    }

    fn note_outage(&mut self, from: Time) {
        self.journey.outages.push(Fault {
            name: "outage",
            from,
            until: now(),
        });
    }

    /// Lets an interruption pass. The job of a command goes on meanwhile, and has to end before its lock does.
    fn watch_interruption(&mut self) {
        if !self.is_command() || self.journey.hold.is_none() {
            return pause(INTERRUPTION_MS);
        }
        // A paused command does not report the end of its job, so this cannot wait for the answers.
        for _ in 0..INTERRUPTION_MS / 100 {
            self.send_lease_question();
            pause(100);
        }
    }

    /// Sends a command of the agents, and waits for the event that answers it.
    fn ask(&mut self, question: &str, arguments: &str, expected: &str) -> Option<Line> {
        if self.is_over {
            return None;
        }
        let text = format!("{question} {} {arguments}", self.journey.plan.name);
        self.note(now(), format!("> {text}"));
        self.program.send(text.trim_end());
        self.await_line(expected)
    }

    /// Returns `None` if the request ends or fails first.
    fn await_line(&mut self, expected: &str) -> Option<Line> {
        while !self.is_over {
            let line = self.hear();
            if line.kind == expected {
                return Some(line);
            }
            if ["failed", "cancelled", "refused"].contains(&line.kind.as_str()) {
                break;
            }
        }
        None
    }

    fn hear(&mut self) -> Line {
        let line = self.lines.recv_timeout(SILENCE_MAX).unwrap_or_else(|_| {
            self.program.signal(Signal::KILL);
            Line::new("crashed", "it does not answer")
        });
        self.record(&line);
        line
    }

    /// Notes what a line means at any point of the journey.
    fn record(&mut self, line: &Line) {
        if line.kind == "lease" {
            return self.on_lease(line);
        }
        self.note(line.at, format!("{} {}", line.kind, line.value));
        match (line.kind.as_str(), &mut self.journey.hold) {
            ("lost", Some(hold)) => {
                hold.lost_at.get_or_insert(line.at);
                let reason = line.value.trim_start_matches("LOST_REASON_");
                hold.loss.get_or_insert_with(|| reason.to_owned());
            }
            ("stopping", Some(hold)) => {
                hold.was_stopped = true;
                return;
            }
            ("refused", None) => self.journey.refusal = Some(line.value.clone()),
            ("lost", None) => {}
            ("exit" | "killed" | "crashed", _) => self.on_program_end(line),
            _ => return,
        }
        self.is_over = true;
    }

    fn on_program_end(&mut self, line: &Line) {
        self.has_program_ended = true;
        // The proxy can notice the end of a killed waiter later than this thread.
        self.journey.has_lost_connection |= line.kind == "killed" && self.journey.hold.is_none();

        if line.kind == "exit" && self.is_command() {
            self.journey.exit_code = line.value.parse().ok();
        } else if line.kind != "killed" {
            self.journey.malfunction = Some(format!("the program has ended: {} {}", line.kind, line.value));
        }
    }

    fn note(&mut self, at: Time, text: String) {
        self.journey.story.push((at, text));
    }

    fn rely_until(&mut self, time: Time) {
        let hold = self.hold();
        hold.valid_until = hold.valid_until.max(time);
    }

    fn hold(&mut self) -> &mut Hold {
        self.journey.hold.as_mut().expect("the lock was granted")
    }

    fn has(&self, option: &str) -> bool {
        self.journey.plan.has(option)
    }

    fn is_command(&self) -> bool {
        self.traveller.interface == Interface::Command
    }
}

/// The manual tells clients to subtract 2 % of a lease.
fn certain_part(lease: Duration) -> Duration {
    lease - lease / 50
}

/// Returns true if an option is a fault of the program or of its network.
pub fn is_interruption(option: &str) -> bool {
    WHILE_WAITING.contains(&option) || WHILE_HOLDING.contains(&option) || option.starts_with("unlock_")
}
