//! Seeds for the fuzz target `records`: changes in journal format 1. Those whose names start with `bad-` must be refused. They
//! are encoded field by field, so that a change to the format does not change its seeds.

use crate::Seed;

/// An encoder for Protocol Buffers messages.
#[derive(Clone, Default)]
struct Wire(Vec<u8>);

impl Wire {
    fn number(mut self, tag: u64, value: u64) -> Self {
        self.varint(tag << 3);
        self.varint(value);
        self
    }

    fn bytes(mut self, tag: u64, value: impl AsRef<[u8]>) -> Self {
        self.varint(tag << 3 | 2);
        self.varint(value.as_ref().len() as u64);
        self.0.extend_from_slice(value.as_ref());
        self
    }

    fn message(self, tag: u64, value: Self) -> Self {
        self.bytes(tag, value.0)
    }

    fn varint(&mut self, mut value: u64) {
        while value > 0x7f {
            self.0.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}

const SECOND: u64 = 1_000_000_000;
const TOKEN: u64 = 1 << 50;
const UNIX_SECONDS: u64 = 1 << 30;

pub(super) fn seeds() -> Vec<Seed> {
    let records = [(3, tickets()), (3, unusual_tickets()), (5, ends()), (7, outcomes())];
    let records = records.into_iter().flat_map(|(tag, seeds)| {
        seeds
            .into_iter()
            .map(move |(name, record)| (name, Wire::default().bytes(tag, record)))
    });
    let with_length = |(name, change): (_, Wire)| {
        let (mut length, change) = (Wire::default(), change.number(1, 3).0);
        length.varint(change.len() as u64);
        (name, [length.0, change].concat())
    };
    let changes = records.chain(other_changes()).chain(jobs()).chain(definitions());
    changes.map(with_length).collect()
}

fn other_changes() -> Vec<(&'static str, Wire)> {
    let new = Wire::default;
    let revoked = new()
        .number(1, 1500)
        .number(2, 3)
        .bytes(3, "operator")
        .message(5, outcome(3, "stuck"));
    let delay = named("jobs/nightly", "x")
        .number(3, TOKEN)
        .number(8, 60 * SECOND)
        .number(9, 1500);
    vec![
        ("mark", new().number(2, TOKEN)),
        ("delete-ticket", new().number(4, TOKEN).message(11, revoked)),
        ("delete-end", new().number(6, 1)),
        ("delete-outcome", new().bytes(8, "jobs/nightly")),
        ("delay", new().message(9, delay)),
        ("delete-delay", new().number(10, TOKEN)),
        ("bad-kind", new().number(99, 1)),
    ]
}

/// Runs, skips and causes. A change that earlier versions may drop comes with the deletion of the end 0.
fn jobs() -> Vec<(&'static str, Wire)> {
    let new = Wire::default;
    let droppable = || new().number(6, 0);
    let job = |sequence| new().bytes(1, "monday").number(2, sequence);
    let correction = || {
        new()
            .message(1, job(9_000))
            .message(2, notice())
            .number(3, UNIX_SECONDS)
    };
    let record = || new().number(1, 7).number(2, TOKEN);
    let run = record()
        .number(3, TOKEN)
        .message(4, spec())
        .message(5, job(5))
        .message(6, new().number(1, 1500).message(5, outcome(1, "")))
        .number(7, UNIX_SECONDS);
    let corrected = run.clone().number(8, 1).message(11, correction());
    let stopped = run.clone().number(9, 1).bytes(10, "gpu-0").bytes(10, "gpu-1");
    let winner = |state| named("jobs/nightly", "y").message(3, job(5)).number(4, state);
    let done = new().message(1, winner(2).number(5, UNIX_SECONDS).message(6, correction()));
    let replaced = |state| new().message(2, winner(state));
    let skip = |cause| record().message(3, spec()).message(4, job(4)).message(5, cause);
    let ended = |reason, cause| new().message(5, end(reason)).message(13, new().message(6, cause));
    let failed = new().message(3, job(5)).message(5, outcome(2, "exit status 1"));
    let holder = ticket(spec()).message(5, hold(TOKEN));
    vec![
        ("run", droppable().message(15, run)),
        ("run-corrected", droppable().message(15, corrected)),
        ("run-stopped", droppable().message(15, stopped)),
        ("skip-done", droppable().message(20, skip(done))),
        ("skip-replaced", droppable().message(20, skip(replaced(1)))),
        ("skip-later-cause", droppable().message(20, skip(new().number(99, 1)))),
        ("bad-winner-state", droppable().message(20, skip(replaced(3)))),
        ("end-by-operator", ended(16, new().message(3, notice()))),
        ("end-in-freeze", ended(12, new().message(4, freeze()))),
        ("ticket-job-outcome", new().message(3, holder).message(13, failed)),
    ]
}

fn definitions() -> Vec<(&'static str, Wire)> {
    let new = Wire::default;
    let record = || new().number(1, 7).bytes(2, "gpus");
    let member = |name, slot| new().bytes(1, name).number(2, slot);
    let pool = record()
        .message(4, notice())
        .message(5, member("gpu-0", 0))
        .message(5, member("gpu-1", 1).number(4, 1))
        .message(6, member("gpu-2", 2).message(3, notice()));
    let further_members = record().number(3, TOKEN).number(4, 1).number(4, 2);
    vec![
        ("freeze-part", new().message(18, freeze().number(1, 7).bytes(7, "jobs"))),
        ("pool", new().message(19, pool)),
        ("further-members", new().message(21, further_members)),
    ]
}

fn freeze() -> Wire {
    let scope = Wire::default().bytes(2, "jobs/");
    scope
        .message(4, notice())
        .number(5, 60 * SECOND)
        .number(6, UNIX_SECONDS * SECOND)
}

fn notice() -> Wire {
    Wire::default().bytes(1, "operator").bytes(2, "a mistake")
}

fn tickets() -> Vec<Seed> {
    let text = |name: &str, value: &str| Wire::default().bytes(1, name).bytes(2, value);
    let held = || hold(TOKEN + 1);
    vec![
        ("ticket-waits", ticket(spec()).0),
        ("ticket-holds", ticket(spec()).message(5, held()).0),
        ("ticket-unacked", ticket(spec()).message(5, held().number(2, 1)).0),
        (
            "ticket-previous-outcome",
            ticket(spec()).message(5, held().message(3, outcome(1, "all done"))).0,
        ),
        ("ticket-shared", ticket(spec().number(4, 1)).0),
        (
            "ticket-permits",
            ticket(spec().number(4, 2).number(5, 3).number(6, 1_000_000)).0,
        ),
        ("ticket-grace", ticket(spec().number(8, 1).number(9, 10 * SECOND)).0),
        ("ticket-lease", ticket(spec().number(8, 2)).message(5, held()).0),
        (
            "ticket-newest",
            ticket(spec().number(14, SECOND).number(15, 1).bytes(16, "client")).0,
        ),
        ("ticket-try", ticket(spec().number(7, 0)).0),
        (
            "ticket-all-times",
            ticket(spec().number(7, u64::MAX).number(11, 60 * SECOND).number(12, SECOND)).0,
        ),
        (
            "ticket-metadata",
            ticket(spec().message(13, text("job", "1")).message(13, text("host", "ä"))).0,
        ),
        ("ticket-no-request-id", ticket(named("jobs/nightly", "x")).0),
        ("ticket-long-key", ticket(named(&"k".repeat(512), "x")).0),
        (
            "ticket-reentered",
            ticket(spec().number(10, 1))
                .message(4, claim(2).message(1, named("jobs/nightly", "x").number(10, 1)))
                .message(5, held())
                .0,
        ),
        (
            "ticket-claim-says-own-terms",
            ticket(spec()).message(4, claim(2).message(1, spec())).0,
        ),
    ]
}

fn ends() -> Vec<Seed> {
    let token = |reason: u64| end(reason).number(4, TOKEN);
    vec![
        ("end-expired", token(1).0),
        ("end-disconnected", token(2).0),
        (
            "end-revoked",
            token(3).bytes(6, "operator").bytes(7, "stuck since noon").0,
        ),
        ("end-max-hold", token(4).0),
        ("end-not-acked", token(5).0),
        ("end-wait-timeout", end(12).0),
        ("end-cancelled", end(13).0),
        ("end-not-held", end(14).0),
        ("end-wait-disconnected", end(15).0),
        ("end-deadlock", end(18).0),
        ("bad-reason", end(6).0),
    ]
}

fn outcomes() -> Vec<Seed> {
    let pending = |outcome: Wire| Wire::default().message(1, outcome).number(2, TOKEN).bytes(3, "k").0;
    vec![
        ("pending-success", pending(outcome(1, "42 rows"))),
        ("pending-failure", pending(outcome(2, ""))),
        ("pending-lost", pending(outcome(3, ""))),
        ("pending-nothing", Vec::new()),
        ("bad-outcome", pending(outcome(4, ""))),
    ]
}

/// Records that are damaged, or that a later version may write.
fn unusual_tickets() -> Vec<Seed> {
    let mut cut = ticket(spec()).message(5, hold(TOKEN)).0;
    cut.truncate(cut.len() / 2);
    vec![
        ("bad-cut", cut),
        ("bad-mode", ticket(spec().number(4, 3)).0),
        ("bad-permits", ticket(spec().number(4, 2).number(5, 4).number(6, 3)).0),
        ("bad-request-id", ticket(spec().bytes(3, [7; 15])).0),
        (
            "bad-key",
            ticket(Wire::default().bytes(1, [0xff, 0xfe]).bytes(2, "x")).0,
        ),
        ("later-field", ticket(spec().bytes(99, "later")).number(77, 1).0),
    ]
}

fn named(key: &str, owner: &str) -> Wire {
    Wire::default().bytes(1, key).bytes(2, owner)
}

fn spec() -> Wire {
    named("jobs/nightly", "x@host").bytes(3, [7; 16])
}

/// Returns a ticket with one claim, like all tickets without a re-entry.
fn ticket(spec: Wire) -> Wire {
    let ticket = Wire::default().number(1, TOKEN).message(2, spec);
    ticket
        .number(3, 30 * SECOND)
        .message(4, claim(1))
        .number(6, TOKEN)
        .number(7, 1500)
}

fn claim(attach_number: u64) -> Wire {
    Wire::default().number(2, attach_number).number(3, 30 * SECOND)
}

fn hold(token: u64) -> Wire {
    Wire::default().number(1, token)
}

fn end(reason: u64) -> Wire {
    spec().number(5, reason).number(8, 1)
}

fn outcome(status: u64, note: &str) -> Wire {
    Wire::default().number(1, status).bytes(2, note)
}
