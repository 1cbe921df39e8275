//! Goal: the guarantees hold for whole journeys, through each interface, with any combination of options, operators and faults.
//!
//! Real programs use real servers in rounds. In a round, each [`traveller`] makes one [`journey`] after the other on the same five keys,
//! with options that a [`plan`] draws from the [`table`]. Meanwhile, an [`operator`] acts and the [`site`] has faults. On further keys,
//! each [`trial`] finds out if "free" is true, and two [`colleagues`] freeze and thaw. Then the [`judge`] reads the [`record`], and only
//! excuses the [`allowances`].
//!
//! | variable | default | meaning |
//! |---|---|---|
//! | `SEED` | random | Repeats the choices of a run, but not their timing. |
//! | `TICKETLOCK_JOURNEY_SECONDS` | 170 | No round begins after this time. Unless it is set, none follows a finding. |
//! | `TICKETLOCK_JOURNEY_SETUPS` | `background,file` | Each [`Setup`] gets a round in turn. There is also `postgres`. |
//! | `TICKETLOCK_JOURNEY_PAUSE_MS` | 600 | The longest pause between two journeys. A longer one lowers the load. |

#![expect(clippy::expect_used, clippy::panic, clippy::print_stdout, reason = "tests")]

mod allowances;
mod clock;
mod colleagues;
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
use operator::Operator;
use plan::{Keys, Plan};
use record::Round;
use site::{Setup, Site};
use summary::Summary;
use table::TABLE;
use traveller::Interface;

/// Journeys, actions and faults begin for this long. The round ends when all of them have ended.
const ROUND: Duration = Duration::from_secs(25);
/// On a busy machine, a run goes on for up to this time until each interface has had a lock.
const OVERTIME: Duration = Duration::from_secs(300);
/// Further findings of a rule are only counted.
const STORIES_PER_RULE: usize = 3;

#[test]
fn journeys_keep_the_guarantees() {
    let seed = number_from("SEED", fastrand::usize(..1_000_000)) as u64;
    let end = Duration::from_secs(number_from("TICKETLOCK_JOURNEY_SECONDS", 170) as u64);
    let ends_with_finding = std::env::var_os("TICKETLOCK_JOURNEY_SECONDS").is_none();
    let setups = std::env::var("TICKETLOCK_JOURNEY_SETUPS").unwrap_or("background,file".to_owned());
    println!("SEED={seed} TICKETLOCK_JOURNEY_SETUPS={setups}");
    let sites: Vec<Site> = setups.split(',').map(Setup::named).map(Site::start).collect();

    let mut random = Rng::with_seed(seed);
    let mut summary = Summary::default();
    let mut broken_rules: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut stories = String::new();
    for (number, site) in (0..).zip(sites.iter().cycle()) {
        let has_all_interfaces = summary.grants.len() == Interface::ALL.len();
        let end = if has_all_interfaces { end } else { end + OVERTIME };
        if now() >= end {
            break;
        }

        let keys = Keys::new(number, site.setup == Setup::Background);
        let round = play_round(site, &keys, end.min(now() + ROUND), &mut random);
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
                println!("SEED={seed}, {:?}, {story}", site.setup);
                stories += &story;
            }
        }
        summary.add(&round);
        if ends_with_finding && !broken_rules.is_empty() {
            break;
        }
    }

    println!("{summary}");
    // The stories are repeated, because the summary is long, and a shortened log may only have its end.
    assert!(broken_rules.is_empty(), "SEED={seed}: {broken_rules:#?}\n{stories}");
    assert_eq!(summary.grants.len(), Interface::ALL.len(), "an interface got no lock");
}

fn play_round(site: &Site, keys: &Keys, end: Duration, random: &mut Rng) -> Round {
    operator::define_pool(site, keys);
    let pause_ms_max = number_from("TICKETLOCK_JOURNEY_PAUSE_MS", 600) as u64;
    let stalls = site.detect_stalls();
    let round = Mutex::new(Round::default());
    thread::scope(|scope| {
        let round = &round;
        let operator = Operator { site, round };
        for traveller in &site.travellers {
            for _ in 0..traveller.interface.lanes() {
                let random = random.fork();
                scope.spawn(move || {
                    repeat(end, pause_ms_max, random, |random| {
                        let plan = Plan::draw(traveller.interface, keys, random);
                        let journey = journey::travel(traveller, operator, plan, &mut random.fork());
                        round.lock().journeys.push(journey);
                    });
                });
            }
        }
        let operators_random = random.fork();
        scope.spawn(move || {
            repeat(end, 1_000, operators_random, |random| {
                operator.act(keys, &mut random.fork());
            });
        });
        for name in colleagues::NAMES {
            let random = random.fork();
            scope.spawn(move || {
                repeat(end, 2 * pause_ms_max, random, |random| {
                    let commands = colleagues::take_turn(site, name, &keys.key("colleagues/"), random);
                    round.lock().freeze_commands.extend(commands);
                });
            });
        }
        for closure in &TABLE.closures {
            scope.spawn(move || {
                let result = trial::close(site, &keys.key(closure.name), closure);
                round.lock().closures.extend(result);
            });
        }
        let trials_random = random.fork();
        scope.spawn(move || {
            repeat(end, 2 * pause_ms_max, trials_random, |random| {
                let key = keys.key(&format!("trial-{}/key", now().as_millis()));
                let trial = trial::make(site, &key, &mut random.fork());
                round.lock().trials.extend(trial);
            });
        });
        repeat(end, 10_000, random.fork(), |random| {
            let chosen = site.choose_fault(round.lock().faults.is_empty(), random);
            let (fault, power_loss) = site.cause_fault(chosen, random);
            let mut round = round.lock();
            round.faults.push(fault);
            round.power_losses.extend(power_loss);
        });
    });

    let mut round = round.into_inner();
    round.faults.extend(stalls.finish());
    round.acts.sort_by_key(|act| act.sent_at);
    // Order: a request that ends between these two reads is in both.
    round.unfinished = history::unfinished(site, keys);
    round.history = history::read(site, keys);
    round.withdrawals = site.log.take_withdrawals();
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
