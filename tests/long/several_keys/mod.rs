//! Goal: all clients lock random sets of six keys, without a limit for the wait, through failed commits, broken
//! connections and take-overs. No works overlap, and no deadlock occurs.
//!
//! A round has a few calls and at most one fault. All its calls have to end before the next round, so that no later
//! fault can resolve a deadlock.
//!
//! - `TICKETLOCK_TEST_SECONDS` sets the length, and `SEED` the choices, but not their timing.
//! - `RELEASE_TREE` adds the clients of a release.
//! - `RELEASE_BIN` replaces one of the two servers with that of a release.

#![expect(clippy::expect_used, clippy::panic, clippy::print_stderr, reason = "tests")]

mod callers;
mod servers;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use callers::{Callers, KEYS};
use fastrand::Rng;
use servers::Servers;
use test_support::faulty_store::Fault;
use test_support::number_from;
use test_support::proxy::Link;
use test_support::wait::outlast;

/// This leaves the processor to other tests.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Each of these happens three times between two take-overs.
const BRIEF_INCIDENTS: [Incident; 6] = [
    Incident::Nothing,
    Incident::Nothing,
    Incident::FailedCommit(Fault::Unavailable),
    Incident::FailedCommit(Fault::UnknownApplied),
    Incident::FailedCommit(Fault::UnknownNotApplied),
    Incident::BrokenConnections,
];
/// In this order, each server meets both kinds.
const TAKE_OVERS: [Incident; 4] = [
    Incident::Shutdown,
    Incident::LostDatabase,
    Incident::LostDatabase,
    Incident::Shutdown,
];

#[derive(Clone, Copy, Debug)]
enum Incident {
    Nothing,
    FailedCommit(Fault),
    BrokenConnections,
    Shutdown,
    LostDatabase,
}

#[test]
fn random_sets_neither_overlap_nor_deadlock() {
    let length = Duration::from_secs(number_from("TICKETLOCK_TEST_SECONDS", 15) as u64);
    let seed = number_from("SEED", 1) as u64;
    eprintln!("SEED={seed}");
    let mut random = Rng::with_seed(seed);
    let mut servers = Servers::start();
    let mut callers = Callers::start(&servers.endpoints());

    let started = Instant::now();
    let mut happened = BTreeMap::<String, usize>::new();
    for (number, take_over) in TAKE_OVERS.into_iter().cycle().enumerate() {
        if number >= 2 && started.elapsed() >= length {
            break;
        }
        let mut incidents = BRIEF_INCIDENTS.repeat(3);
        random.shuffle(&mut incidents);
        incidents.push(take_over);
        for incident in incidents {
            if play_round(incident, &mut servers, &mut callers, &mut random) {
                *happened.entry(format!("{incident:?}")).or_default() += 1;
            }
            outlast(ROUND_PAUSE);
        }
    }

    eprintln!("rounds: {happened:?}");
    for incident in BRIEF_INCIDENTS.iter().chain(&TAKE_OVERS) {
        assert!(happened.contains_key(&format!("{incident:?}")), "no {incident:?}");
    }
    callers.expect_progress();
    servers.until_free(&KEYS);
}

/// Returns true if the incident has really happened.
fn play_round(incident: Incident, servers: &mut Servers, callers: &mut Callers, random: &mut Rng) -> bool {
    let calls = callers.draw_calls(random);
    let keys = Vec::from_iter(calls.iter().flat_map(|call| call.keys.clone()));
    let key = random.choice(keys).expect("a key");
    let delay = Duration::from_millis(random.u64(5..40));

    // Without this, few faults would come between a request and its answer.
    match incident {
        Incident::Nothing => {}
        Incident::FailedCommit(_) => servers.hold_commits(key),
        _ => {
            let link = random.choice([Link::Open, Link::NoRequests, Link::NoResponses]);
            servers.set_links(link.expect("a link"));
        }
    }

    std::thread::scope(|scope| {
        let round = scope.spawn(|| callers.make_calls(calls));
        outlast(delay);
        let has_happened = match incident {
            Incident::Nothing => true,
            Incident::FailedCommit(fault) => servers.fail_commit(key, fault, || round.is_finished()),
            Incident::BrokenConnections => servers.break_connections(),
            Incident::Shutdown => {
                servers.restart_active();
                true
            }
            Incident::LostDatabase => {
                servers.isolate_active();
                true
            }
        };
        assert!(round.join().is_ok(), "after {incident:?}:\n{}", servers.describe(&KEYS));
        has_happened
    })
}
