//! A simulation of three servers whose shared journal is rolled back, forked, trimmed past a standby, and restored, between
//! frequent takeovers (J12). The journal compares each takeover with a cold load. In addition, no key may have two holders
//! whose grants are both in the journal, and locks must be granted again in the end.
//!
//! The workers call their own server without a network, and attach large metadata, so that the journal is soon compacted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{Clock, IdSource, NoObserver, Service, unix_seconds};
use ticketlock::internals::store::journal::{JournalOptions, JournalStore, StoreIdentity, restored_entry};
use ticketlock_client::platform::Clock as _;
use ticketlock_core::command::{LockRequest, TryReply, Unlock};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::LockSpec;
use ticketlock_verify::Random;
use tokio::sync::Notify;
use tokio::time::sleep;
use turmoil::{Builder, Sim};

use crate::clock::SimClock;
use crate::journal::{JournalState, SimJournal};
use crate::net::{server_name, server_url};
use crate::report::Report;
use crate::tally::{Event, count};

const SERVERS: u32 = 3;
const KEYS: u64 = 24;
const FAULT_PHASE: Duration = Duration::from_secs(60);
/// The time after the faults within which a lock must be granted. It exceeds the longest fault and the grant pause.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(10);

/// What the hosts share.
struct World {
    random: Random,
    journal: Arc<Mutex<JournalState>>,
    metadata_bytes_max: u64,
    /// The latest holder of each key, unless it has unlocked or its grant was lost.
    holders: RefCell<BTreeMap<String, Holder>>,
    backup: RefCell<Option<Vec<u8>>>,
    grants: Cell<usize>,
    trace: RefCell<Vec<String>>,
}

struct Holder {
    owner: String,
    until: Duration,
    /// The grant is in this entry or in an earlier one.
    entry: u64,
}

impl World {
    fn journal(&self) -> MutexGuard<'_, JournalState> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, event: &str) {
        self.trace.borrow_mut().push(format!("{:?} {event}", SimClock.now()));
    }

    fn roll_back(&self) {
        let entries_max = 1 << self.random.below(9);
        let newest = self.journal().roll_back(1 + self.random.below(entries_max));
        self.holders.borrow_mut().retain(|_, holder| holder.entry <= newest);
        self.note(&format!("rolled back to entry {newest}"));
    }
}

/// A server, and the ends of its current faults.
#[derive(Default)]
struct Host {
    number: u32,
    /// The current process's access to the journal.
    process: RefCell<Option<SimJournal>>,
    shutdown: Notify,
    down_until: Cell<Duration>,
    blind_until: Cell<Duration>,
    stalled_until: Cell<Duration>,
}

pub(crate) fn run(seed: u64) -> anyhow::Result<Report> {
    SimClock::reset();
    let random = Random::new(seed);
    let mut sim = Builder::new()
        .rng_seed(random.next_u64())
        .epoch(UNIX_EPOCH)
        .simulation_duration(2 * (FAULT_PHASE + FINISH_TIMEOUT))
        .tick_duration(TICK)
        .build();
    let world = Rc::new(World {
        metadata_bytes_max: 8_000 << random.below(4),
        random,
        journal: Arc::default(),
        holders: RefCell::default(),
        backup: RefCell::default(),
        grants: Cell::default(),
        trace: RefCell::default(),
    });
    let hosts = Vec::from_iter((0..SERVERS).map(|number| {
        Rc::new(Host {
            number,
            ..Host::default()
        })
    }));
    for host in &hosts {
        let world = Rc::clone(&world);
        let host = Rc::clone(host);
        sim.host(server_name(host.number), move || {
            run_server(Rc::clone(&world), Rc::clone(&host))
        });
    }

    let faults = run_with_faults(&mut sim, &world, &hosts);
    for host in &hosts {
        host.power_off();
    }
    drop(sim);
    let trace = world.trace.take();
    Ok(Report {
        seed,
        faults: faults.with_context(|| format!("seed {seed}, with three servers:\n{}", trace.join("\n")))?,
        grants: world.grants.get(),
        events: trace.len(),
        object_grants: 0,
        stub_grants: 0,
        trace: trace.join("\n"),
    })
}

/// Advances the simulation until a lock has been granted after the last fault. Returns the number of faults.
fn run_with_faults(sim: &mut Sim<'_>, world: &World, hosts: &[Rc<Host>]) -> anyhow::Result<usize> {
    let mut faults = 0;
    let mut next_fault = Duration::from_secs(1);
    let mut may_restore = true;
    while sim.elapsed() < FAULT_PHASE {
        step(sim, world, hosts)?;
        let now = sim.elapsed();
        if now >= next_fault {
            inject(world, hosts, now, &mut may_restore)?;
            faults += 1;
            // Some faults hit a takeover or a load that the previous one has caused.
            let pause_max = if world.random.below(3) == 0 { 300 } else { 5_000 };
            next_fault = now + world.random.duration_below(Duration::from_millis(pause_max));
        }
    }

    let grants = world.grants.get();
    while world.grants.get() < grants + 10 {
        step(sim, world, hosts)?;
        ensure!(
            sim.elapsed() < FAULT_PHASE + FINISH_TIMEOUT,
            "no locks are granted after the last fault"
        );
    }
    Ok(faults)
}

fn step(sim: &mut Sim<'_>, world: &World, hosts: &[Rc<Host>]) -> anyhow::Result<()> {
    sim.step().map_err(|error| anyhow::anyhow!("{error}"))?;
    let now = sim.elapsed();
    for host in hosts {
        let name = server_name(host.number);
        if now < host.down_until.get() {
            if host.power_off() {
                sim.crash(name);
            }
        } else if !sim.is_host_running(name.as_str()) {
            host.power_off();
            sim.bounce(name);
        }
    }

    let affected = |until: fn(&Host) -> Duration| {
        hosts
            .iter()
            .filter(move |host| now < until(host))
            .map(|host| host.number)
    };
    let mut journal = world.journal();
    journal.blind = affected(|host| host.blind_until.get()).collect();
    journal.stalled = affected(|host| host.stalled_until.get()).collect();
    Ok(())
}

fn inject(world: &World, hosts: &[Rc<Host>], now: Duration, may_restore: &mut bool) -> anyhow::Result<()> {
    let random = &world.random;
    let address = world.journal().newest().context("the journal exists")?.address;
    let (active, standbys): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| server_url(host.number) == address);
    let standby = standbys
        .get(usize::try_from(random.below(2))?)
        .context("two standbys")?;
    let until = |seconds_max| now + TICK * 2 + random.duration_below(Duration::from_secs(seconds_max));

    let kind = random.below(16);
    world.note(&format!(
        "fault {kind}; the active server is {address}, and the standby {}",
        standby.number
    ));
    match (kind, active.first()) {
        (0..=2, Some(active)) => active.down_until.set(until(4)),
        (3..=6, Some(active)) => active.shutdown.notify_waiters(),
        (7, _) => standby.down_until.set(until(1)),
        (8 | 9, _) => standby.stalled_until.set(until(8)),
        (10 | 11, _) => {
            count(Event::Rollback);
            world.roll_back();
        }
        // The standbys only return once another history may have grown past the entries that they have read.
        (12..=14, _) => {
            count(Event::Fork);
            let end = until(3);
            for standby in &standbys {
                standby.blind_until.set(end);
            }
            world
                .journal()
                .fork(standbys.iter().map(|standby| standby.number), random);
            world.roll_back();
        }
        (15, _) if *may_restore => {
            let Some(backup) = world.backup.take() else {
                return Ok(());
            };
            let restored = restored_entry(&backup, &IdSource::seeded(random.next_u64()));
            let (_, entry) = restored.map_err(|error| anyhow::anyhow!("{error:?}"))?;
            count(Event::Restore);
            world.journal().restore(&entry);
            world.holders.borrow_mut().clear();
            *may_restore = false;
        }
        _ => world.journal().lose_result = true,
    }
    Ok(())
}

impl Host {
    /// Returns false if the power was off already.
    fn power_off(&self) -> bool {
        self.process.take().inspect(SimJournal::power_off).is_some()
    }
}

/// The process of a server. It is started again if it returns.
async fn run_server(world: Rc<World>, host: Rc<Host>) -> turmoil::Result {
    let ids = IdSource::seeded(world.random.next_u64());
    let shards = ShardCount::new(2).context("a power of two")?;
    let is_shared = true;
    let identity = StoreIdentity::new(shards, &ids);
    let random = Random::new(world.random.next_u64());
    let journal = SimJournal::power_on(host.number, is_shared, &world.journal, identity, random);
    host.process.replace(Some(journal.clone()));

    let options = JournalOptions {
        name: "simulated",
        durability: "kept in the simulation",
        address: server_url(host.number),
        // The simulation starts at the Unix time 0, which the journal uses for an unknown time.
        unix_seconds: || 1_000_000 + unix_seconds(),
        has_thread: false,
    };
    let clock = Clock::new();
    let Ok(store) = JournalStore::start(None, journal, options, clock, ids.clone()).await else {
        sleep(Duration::from_millis(200)).await;
        return Ok(());
    };
    let failed = store.failed();
    let config = Arc::new(ServerConfig {
        shards,
        ..ServerConfig::default()
    });
    let service = Service::start(Arc::new(store), config, clock, ids, Arc::new(NoObserver)).await?;

    tokio::select! {
        biased;
        _ = failed => {}
        () = host.shutdown.notified() => {
            service.store().close().await;
            host.down_until.set(SimClock.now() + world.random.duration_below(Duration::from_secs(2)));
        }
        result = run_worker(&world, &service) => result?,
        result = run_worker(&world, &service) => result?,
        () = run_operator(&world, &service) => {}
    }
    Ok(())
}

/// Takes locks, and leaves some of them to expire. Only returns if a key has two holders.
async fn run_worker(world: &World, service: &Service) -> anyhow::Result<()> {
    let random = &world.random;
    loop {
        sleep(random.duration_below(Duration::from_millis(60))).await;
        let key = format!("key-{}", random.below(KEYS));
        let owner = format!("owner-{}", random.next_u64());
        let ttl = Duration::from_secs(1 << random.below(4));
        let mut spec = LockSpec::exclusive(key.as_str(), owner.as_str());
        spec.max_hold = (random.below(2) == 0).then_some(2 * ttl);
        spec.lock_delay = Duration::from_secs(random.below(2));
        let metadata = "m".repeat(usize::try_from(random.below(world.metadata_bytes_max))?);
        spec.metadata = [("padding".to_owned(), metadata)].into();

        let sent = SimClock.now();
        let Ok(TryReply::Granted(grant)) = service.try_lock(LockRequest::new(spec, ttl)).await else {
            continue;
        };
        world.grants.set(world.grants.get() + 1);
        world.note(&format!("{key} granted to {owner} for {ttl:?}"));
        let holder = Holder {
            owner: owner.clone(),
            // The hosts' clocks differ by up to one tick.
            until: sent + ttl - 2 * TICK,
            entry: world.journal().newest().context("the journal exists")?.id.number,
        };
        if let Some(earlier) = world.holders.borrow_mut().insert(key.clone(), holder) {
            ensure!(
                earlier.until <= SimClock.now(),
                "{key}: {owner} and {} hold it",
                earlier.owner
            );
        }

        if random.below(12) > 0 {
            world.holders.borrow_mut().remove(&key);
            let unlock = Unlock {
                key: key.into(),
                owner: owner.into(),
                token: Some(grant.token),
                ..Unlock::default()
            };
            // After a failure, the lock expires.
            drop(service.unlock(unlock).await);
        }
    }
}

/// Takes backups, and ends grant pauses, so that a lock that is missing from the records is soon granted again.
async fn run_operator(world: &World, service: &Service) {
    loop {
        sleep(world.random.duration_below(Duration::from_secs(2))).await;
        let store = service.store();
        if store.pause().is_some_and(|pause| !pause.left.is_zero()) {
            drop(store.end_pause().await);
        } else if world.random.below(4) == 0
            && let Ok(backup) = store.backup().await
        {
            world.backup.replace(Some(backup));
        }
    }
}
