//! Runs the examples in `scripts/*.txt`. They contain commands of clients and, indented below, the replies and events
//! of the shard.
//!
//! Each line is a command. `#` starts a comment. An empty line ends an example, and the next one starts with a new
//! shard. If `UPDATE_SCRIPTS=1` is set, the test writes the actual results into the files: check the difference before
//! you commit it.
//!
//! Commands of clients, whose first argument is the name of the stream or owner:
//! - `lock` and `try` request a lock: `shared` or `permits=1 of=3`, `ttl=`, `wait=` (wait timeout), `on=` (`release`,
//!   `default`, `lease` or a grace period), `id=` (request id), `attach=` (attach number), `only`, `reenter` or `refuse`, `delay=`
//!   (lock delay), `max=` and `min=` (duration of the hold), `newest`, `events` (all optional events), `session` (the
//!   kind of the stream), `kept=` (`grace` or `nothing`: what keeps the hold besides renewals), `patience=` (further
//!   time to acknowledge), `leave=` (when a waiter leaves, from the start of the example), `job`, `once=` and `sequence=`.
//! - `unlock`, `renew`, `ack` (the same as `renew`) and `beat` (a heartbeat) refer to a hold by `token=` or `id=`. An
//!   unlock can have `outcome=`, `stopped`, and `overtime` if `max_hold` has ended the work.
//! - `close` ends the stream, and `cut` makes the client unreachable.
//!
//! Other commands:
//! - `force token=` and `cancel ticket=` are commands of an operator, with the reason in `owner=`.
//! - `freeze 5s` and `thaw` have `prefix=`, `exact` and `by=`. `promote 2` names a position, and can `skip` the
//!   overtaken tickets.
//! - `pool` has one of `members=a,b`, `capacity=`, `out=`, `back=` and `remove`. A request with `permits=` and without
//!   `of=` takes a member.
//! - `forget` has `once=` or `above=`.
//! - `wait 5s` lets time pass, and `stall 5s` does so without handling timers.
//! - `restart` recovers the shard without its streams, `restart 5s` does so after a downtime, `clock-back 5s` sets the
//!   wall clock back, and `reattach` connects a stream again.
//! - `show` prints the holders and waiters of a key, and `availability`, `runs` and `skips` print these. The shard
//!   remembers three runs of two keys, and two skips.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Reattach, Removal, Renew, Reply, Unlock};
use ticketlock_core::control::Notice;
use ticketlock_core::options::LockOptions;
use ticketlock_core::types::{DetachCause, OnDisconnect, Stream, StreamKind, TicketId, Token};

use crate::harness::{SentEvent, ShardHarness, is_done, request_id};
use crate::script_arguments::{Arguments, control, duration, lock_request, outcome, with_options};
use crate::script_texts::{event_text, reply_text, run_text, skip_text};

/// The results in all scripts match those of the shard.
#[test]
fn shard_behaves_as_in_the_scripts() {
    let mut differences = Vec::new();
    for path in scripts() {
        let expected = std::fs::read_to_string(&path).unwrap();
        let actual = run_script(&expected);
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            std::fs::write(&path, &actual).unwrap();
        } else if actual != expected {
            let line = actual
                .lines()
                .zip(expected.lines())
                .position(|(actual, expected)| actual != expected);
            let index = line.unwrap_or_else(|| actual.lines().count().min(expected.lines().count()));
            let [actual, expected] =
                [&actual, &expected].map(|text| text.lines().nth(index).unwrap_or("(end of the file)").to_owned());
            differences.push(format!(
                "{}:{}\n  expected {expected}\n  actual   {actual}",
                path.display(),
                index + 1
            ));
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Each rule has a script, so that no new rule remains without tests.
#[test]
fn every_rule_has_a_script() {
    let names: Vec<String> = scripts()
        .iter()
        .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
        .collect();
    for rule in [
        "q1", "q2", "q3", "q4", "q5", "g1", "g2", "g3", "g4", "g5", "t1", "t2", "t3", "t4", "t5", "t6", "t7", "c1",
        "c2", "r1", "r2", "r3", "r4", "r5", "q7", "f1", "f2", "m1", "m2", "m3",
    ] {
        assert!(names.iter().any(|name| name.starts_with(rule)), "no script for {rule}");
    }
}

fn scripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/rules/scripts");
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<PathBuf> = entries
        .filter(|path| path.extension().is_some_and(|end| end == "txt"))
        .collect();
    paths.sort();
    paths
}

/// Runs all examples of a script. Returns the text with the actual results.
fn run_script(text: &str) -> String {
    let mut actual = String::new();
    let mut runner = ExampleRunner::new();
    for line in text.lines().filter(|line| !line.starts_with("  ")) {
        actual.push_str(line);
        actual.push('\n');
        if line.is_empty() {
            runner = ExampleRunner::new();
        } else if !line.starts_with('#') {
            for result in runner.run(line) {
                writeln!(actual, "  {result}").unwrap();
            }
        }
    }
    actual
}

/// The state of one example: the shard, and the names of its streams.
struct ExampleRunner {
    harness: ShardHarness,
    streams: BTreeMap<String, Stream>,
    names: BTreeMap<u64, String>,
    requests: BTreeMap<String, LockRequest>,
}

impl ExampleRunner {
    fn new() -> Self {
        let mut harness = ShardHarness::new(Config {
            waiters_max: 4,
            claims_max: 2,
            ..Config::default()
        });
        harness.set_run_limits(2, 3);
        Self {
            harness,
            streams: BTreeMap::new(),
            names: BTreeMap::new(),
            requests: BTreeMap::new(),
        }
    }

    fn run(&mut self, line: &str) -> Vec<String> {
        let mut words = line.split_whitespace();
        let command_name = words.next().unwrap();
        let name = words.clone().next().unwrap_or_default();
        let options = Arguments::parse(words);
        let key: Arc<str> = Arc::from(options.text("key", "k"));
        let owner: Arc<str> = Arc::from(options.text("owner", "x"));
        let caller: Arc<str> = Arc::from(if name == "anyone" { "" } else { name });

        let command = match command_name {
            "lock" => self.lock(name, &options),
            "try" => {
                let mut request = lock_request(name, &options);
                Arc::make_mut(&mut request.spec).on_disconnect = OnDisconnect::Lease;
                Command::TryLock(request)
            }
            "unlock" => Command::Unlock(Unlock {
                key,
                owner: caller,
                token: options.number("token").map(Token),
                request_id: options.number("id").map(|id| request_id(id as u8)),
                outcome: outcome(&options),
                ..Unlock::default()
            }),
            "renew" | "ack" | "beat" => {
                let renew = Renew {
                    key,
                    owner: caller,
                    token: Token(options.number("token").unwrap()),
                    ttl: options.duration("ttl"),
                    ..Renew::default()
                };
                if command_name == "beat" {
                    Command::Heartbeat(vec![renew])
                } else {
                    Command::Renew(renew)
                }
            }
            "close" => self.detach(name, DetachCause::Closed),
            "cut" => self.detach(name, DetachCause::Unreachable),
            "force" => Command::ForceUnlock {
                key,
                token: Token(options.number("token").unwrap()),
                by: Arc::from("op"),
                message: owner,
            },
            "cancel" => Command::CancelTicket {
                key,
                ticket: TicketId(options.number("ticket").unwrap()),
                by: Removal::Operator(Notice::new(Arc::from("op"), owner)),
            },
            "freeze" | "thaw" | "promote" | "pool" | "forget" => {
                let (refusal, sent) = control(command_name, name, key, &options).run(&mut self.harness);
                return refusal
                    .map(|it| format!("-> {it}"))
                    .into_iter()
                    .chain(self.event_lines(sent))
                    .collect();
            }
            _ => return self.run_test_command(command_name, name, &key),
        };

        let (reply, sent) = self.harness.apply(with_options(command, &options));
        let mut lines: Vec<String> = reply_text(reply).into_iter().collect();
        lines.extend(self.event_lines(sent));
        lines
    }

    fn run_test_command(&mut self, command_name: &str, argument: &str, key: &str) -> Vec<String> {
        match command_name {
            "wait" => {
                let start = self.harness.now;
                let mut deadlines = Vec::new();
                self.harness.advance(duration(argument), |now, sent, _| {
                    deadlines.push((now.since(start), sent))
                });
                let mut lines = Vec::new();
                for (after, sent) in deadlines {
                    lines.extend(
                        self.event_lines(sent)
                            .into_iter()
                            .map(|event| format!("+{after:?} {event}")),
                    );
                }
                lines
            }
            "stall" => {
                let sent = self.harness.stall(duration(argument));
                self.event_lines(sent)
            }
            "restart" => {
                if !argument.is_empty() {
                    self.harness.stay_down(duration(argument));
                }
                self.harness.restart();
                Vec::new()
            }
            "clock-back" => {
                self.harness.wall_clock -= duration(argument);
                Vec::new()
            }
            "reattach" => self.reattach(argument),
            "show" => self.show(key),
            "availability" => vec![format!("{:?}", self.harness.availability(key))],
            "runs" => self
                .harness
                .shard
                .jobs()
                .runs_of(key)
                .iter()
                .map(|run| run_text(&run.unpack()))
                .collect(),
            "skips" => self
                .harness
                .shard
                .jobs()
                .skips()
                .of_key(key)
                .iter()
                .map(|skip| skip_text(skip))
                .collect(),
            _ => panic!("no such command: {command_name}"),
        }
    }

    fn lock(&mut self, name: &str, options: &Arguments<'_>) -> Command {
        let kind = if options.has("session") {
            StreamKind::Session
        } else {
            StreamKind::Plain
        };
        let stream = self.harness.new_stream(kind);
        self.streams.insert(name.to_owned(), stream);
        self.names.insert(stream.id.0, name.to_owned());
        let request = LockRequest {
            stream: Some(stream),
            ..lock_request(name, options)
        };
        self.requests.insert(name.to_owned(), request.clone());
        Command::Lock(request)
    }

    fn detach(&mut self, name: &str, cause: DetachCause) -> Command {
        let stream = self.streams[name].id;
        let (key, ticket) = self.harness.streams.remove(&stream.0).unwrap();
        Command::Detach {
            key,
            ticket,
            stream,
            cause,
        }
    }

    /// Simulates that only the shard was restarted: the stream is still open and returns to its ticket.
    fn reattach(&mut self, name: &str) -> Vec<String> {
        let request = &self.requests[name];
        let records = &self.harness.records.tickets;
        let named = records.iter().find(|record| {
            record
                .claims
                .iter()
                .any(|claim| claim.spec.request_id == request.spec.request_id)
        });
        let reattach = Reattach {
            ticket: named.unwrap().ticket,
            request_id: request.spec.request_id,
            stream: self.streams[name],
            events: request.events,
            options: LockOptions::default(),
        };
        let (reply, sent) = self.harness.apply(Command::Reattach(reattach));
        let found = reply == Reply::Reattach(true);
        let mut lines = vec![format!("-> {}", if found { "there" } else { "not there" })];
        lines.extend(self.event_lines(sent));
        lines
    }

    fn event_lines(&mut self, sent: Vec<SentEvent>) -> Vec<String> {
        let text = |(stream, event): SentEvent| {
            let text = if is_done(&event) {
                "already done".to_owned()
            } else {
                event_text(event)
            };
            format!("{}: {text}", self.names[&stream])
        };
        sent.into_iter().map(text).collect()
    }

    fn show(&self, key: &str) -> Vec<String> {
        let view = self.harness.shard.get(key, 10, None, self.harness.now);
        let mut lines = Vec::new();
        for holder in view.holders {
            let away = if holder.connected { "" } else { " away" };
            lines.push(format!(
                "holds {} token={} left={:?}{away}{}",
                holder.spec.owner,
                holder.token,
                holder.lease_left,
                if holder.recovered { " recovered" } else { "" }
            ));
        }

        for waiter in view.waiters {
            let away = if waiter.connected { "" } else { " away" };
            lines.push(format!(
                "waits {} position={}{away}",
                waiter.spec.owner, waiter.position
            ));
        }

        lines.extend(view.lock_delay_left.map(|left| format!("delay left={left:?}")));
        lines.extend(
            view.pending_outcome
                .map(|outcome| format!("outcome {:?}", outcome.status)),
        );
        if self.harness.shard.totals().keys == 0 {
            lines.push("nothing".to_owned());
        }
        lines
    }
}
