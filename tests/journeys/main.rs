//! Goal: the guarantees hold for whole journeys, through each interface, with any combination of options, operators and faults.
//!
//! Real programs use real servers in rounds. In a round, each [`traveller`] makes one [`journey`] after the other on the same five keys,
//! with options that a [`plan`] draws from the [`table`]. Meanwhile, an [`operator`] acts and the [`site`] has faults. On further keys,
//! each [`trial`] finds out if "free" is true. Then the [`judge`] reads the [`record`].
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `SEED` | random | Repeats the choices of a run, but not their timing. |
//! | `TICKETLOCK_JOURNEY_SECONDS` | 170 | No round begins after this time. |
//! | `TICKETLOCK_JOURNEY_STORE` | `file` | `postgres` starts an active server and a standby. |

#![expect(clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "tests")]

mod clock;
mod coverage;
mod history;
mod journey;
mod json;
mod judge;
mod operator;
mod plan;
mod program;
mod record;
mod site;
mod summary;
mod table;
mod traveller;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use test_support::number_from;

use clock::{now, pause};
use plan::{Keys, Plan};
use record::Round;
use site::Site;
use summary::Summary;
use traveller::Interface;

/// Journeys, actions and faults begin for this long. The round ends when all of them have ended.
const ROUND: Duration = Duration::from_secs(25);
/// Further findings of a rule are only counted.
const STORIES_PER_RULE: usize = 3;

#[test]
fn journeys_keep_the_guarantees() {
    let seed = number_from("SEED", fastrand::usize(..1_000_000)) as u64;
    let end = Duration::from_secs(number_from("TICKETLOCK_JOURNEY_SECONDS", 170) as u64);
    let store = std::env::var("TICKETLOCK_JOURNEY_STORE").unwrap_or("file".to_owned());
    println!("SEED={seed} TICKETLOCK_JOURNEY_STORE={store}");
    let site = Site::start(&store);
    let mut random = Rng::with_seed(seed);
    let mut summary = Summary::default();
    let mut broken_rules: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut stories = String::new();
    for number in (0..).take_while(|_| now() < end) {
        let round = play_round(&site, &Keys::new(number), end.min(now() + ROUND), &mut random);
        summary.add(&round);
        let mut reported = BTreeSet::new();
        for finding in judge::judge(&round) {
            let name = finding.subject();
            if !reported.insert((finding.rule, name.clone())) {
                continue;
            }
            let names = broken_rules.entry(finding.rule).or_default();
            names.push(name);
            if names.len() <= STORIES_PER_RULE {
                let story = finding.story(&round);
                println!("SEED={seed}, {story}");
                stories += &story;
            }
        }
    }
    println!("{summary}");
    // The stories are repeated, because the summary is long, and a shortened log may only have its end.
    assert!(broken_rules.is_empty(), "SEED={seed}: {broken_rules:#?}\n{stories}");
    assert_eq!(summary.grants.len(), Interface::ALL.len(), "an interface got no lock");
}

fn play_round(site: &Site, keys: &Keys, end: Duration, random: &mut Rng) -> Round {
    operator::define_pool(site, keys);
    let round = Mutex::new(Round::default());
    thread::scope(|scope| {
        let round = &round;
        for traveller in &site.travellers {
            for _ in 0..traveller.interface.lanes() {
                let random = random.fork();
                scope.spawn(move || {
                    repeat(end, 600, random, |random| {
                        let plan = Plan::draw(traveller.interface, keys, random);
                        let journey = journey::travel(traveller, plan, &mut random.fork());
                        round.lock().journeys.push(journey);
                    });
                });
            }
        }
        let operators_random = random.fork();
        scope.spawn(move || {
            repeat(end, 1_000, operators_random, |random| {
                let (read, act) = operator::act(site, keys, &mut random.fork());
                let mut round = round.lock();
                round.reads.push(read);
                round.acts.extend(act);
            });
        });
        let trials_random = random.fork();
        scope.spawn(move || {
            repeat(end, 1_000, trials_random, |random| {
                let key = keys.key(&format!("trial-{}/key", now().as_millis()));
                let trial = trial::make(site, &key, &mut random.fork());
                round.lock().trials.extend(trial);
            });
        });
        repeat(end, 10_000, random.fork(), |random| {
            let fault = site.cause_fault(random);
            round.lock().faults.push(fault);
        });
    });
    let mut round = round.into_inner();
    round.history = history::read(site, keys);
    round
}

/// Repeats some work until the end, with a random pause before each time.
fn repeat(end: Duration, pause_ms_max: u64, mut random: Rng, work: impl Fn(&mut Rng)) {
    loop {
        let pause_ms = random.u64(..pause_ms_max);
        if now() + Duration::from_millis(pause_ms) >= end {
            return;
        }
        pause(pause_ms);
        work(&mut random);
    }
}
