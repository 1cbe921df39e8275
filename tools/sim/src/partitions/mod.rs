//! A simulation of two partitions with two servers each, whose wall clocks differ. Clients lock keys while an `operator` acts, and while
//! servers fail or lose their database. The `observer` checks that no key has two holders, and that its tokens grow. Jobs must not run
//! again after a move, and corrections, freezes and pools must follow their keys. A restore must keep the successes and corrections from
//! before its backups, also if their keys have moved between these. In the end, each key must be available again.

mod database;
mod observer;
mod operator;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use ticketlock::internals::config::AdminAccess;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::grpc::Server;
use ticketlock::internals::service::{Clock, IdSource, unix_seconds};
use ticketlock::internals::store::journal::{JournalOptions, JournalStore, Journals as _, StoreIdentity, first_entry};
use ticketlock_client::{Client, Outcome};
use ticketlock_core::sharding::ShardCount;
use ticketlock_verify::{Controls, Jobs, Random};
use tokio::runtime::Handle;
use tokio::task::spawn_local;
use tokio::time::sleep;
use turmoil::{Builder, Sim};

use crate::clock::{SimClock, SimRandom};
use crate::journal::SimJournal;
use crate::net::{SimListener, dial, server_name, server_url};
use crate::report::Report;
use database::Tables;
use observer::Observer;

const PARTITIONS: [&str; 2] = ["default", "other"];
/// The servers and their partitions. Their numbers differ from that of the later release.
const SERVERS: [(u32, &str); 4] = [(10, "default"), (11, "default"), (12, "other"), (13, "other")];
const KEYS: [&str; 5] = ["a/1", "a/2", "a/b/1", "c/1", "d"];
const WORKERS_PER_CLIENT: u32 = 3;
const TTL: Duration = Duration::from_secs(2);
const FAULT_PHASE: Duration = Duration::from_secs(45);
const TICK: Duration = Duration::from_millis(8);
/// The wall clocks that a server can have. A restore allows for their differences.
const CLOCKS: [fn() -> u64; 3] = [unix_seconds, || unix_seconds() + 600, || unix_seconds() + 1_200];
/// In some runs, both servers of the second partition have this clock, which a restore only knows from their backup.
const WRONG_CLOCK: fn() -> u64 = || unix_seconds() + 86_400;

/// What the hosts share.
struct World {
    random: Random,
    tables: RefCell<Tables>,
    observer: Observer,
    jobs: Jobs,
    controls: Controls,
    /// True while the operator has stopped all servers.
    is_stopped: Cell<bool>,
}

impl World {
    fn new_random(&self) -> Random {
        Random::new(self.random.next_u64())
    }

    fn choose<T: Copy, const N: usize>(&self, all: &[T; N]) -> T {
        let mut all = *all;
        all.rotate_left(self.random.below(N as u64) as usize);
        all.into_iter()
            .next()
            .unwrap_or_else(|| unreachable!("there is a choice"))
    }

    fn has_faults(&self) -> bool {
        turmoil::sim_elapsed().is_some_and(|now| now < FAULT_PHASE)
    }
}

/// A server, and the ends of its present faults.
struct Host {
    number: u32,
    /// The access of the present process to the database.
    process: Rc<RefCell<Option<SimJournal>>>,
    down_until: Duration,
    isolated_until: Option<Duration>,
}

pub(crate) fn run(seed: u64) -> anyhow::Result<Report> {
    SimClock::reset();
    let world = Rc::new(World {
        random: Random::new(seed),
        tables: RefCell::default(),
        observer: Observer::default(),
        jobs: Jobs::new(Arc::new(SimClock)),
        controls: Controls::new(Arc::new(SimClock)),
        is_stopped: Cell::new(false),
    });
    let mut sim = Builder::new()
        .rng_seed(world.random.next_u64())
        .epoch(UNIX_EPOCH)
        .simulation_duration(FAULT_PHASE * 4)
        .tick_duration(TICK)
        .min_message_latency(TICK * 2)
        .max_message_latency(TICK * 4)
        .tcp_capacity(1 << 16)
        .build();
    let wrong = world.choose(&["", "other"]);
    let mut hosts = SERVERS.map(|(number, partition)| {
        let clock = if partition == wrong {
            WRONG_CLOCK
        } else {
            world.choose(&CLOCKS)
        };
        let (world, process) = (Rc::clone(&world), Rc::new(RefCell::new(None)));
        let of_host = Rc::clone(&process);
        sim.host(server_name(number), move || {
            let journal = SimJournal::of_process(number, world.new_random());
            *of_host.borrow_mut() = Some(journal.clone());
            run_server(Rc::clone(&world), (number, partition), journal, clock)
        });
        Host {
            number,
            process,
            down_until: Duration::ZERO,
            isolated_until: None,
        }
    });
    for name in ["ann", "bob", "eve"] {
        sim.client(name, run_client(Rc::clone(&world), name));
    }
    sim.client("operator", operator::run(Rc::clone(&world)));
    let faults = run_with_faults(&mut sim, &world, &mut hosts);
    hosts.iter().for_each(Host::power_off);
    drop(sim);
    let trace = world.observer.trace.take();
    Ok(Report {
        seed,
        faults: faults.with_context(|| format!("seed {seed}, with partitions:\n{}", trace.join("\n")))?,
        grants: trace.iter().filter(|line| line.contains(" granted ")).count(),
        events: trace.len(),
        object_grants: 0,
        stub_grants: 0,
        trace: trace.join("\n"),
    })
}

/// Advances the simulation until its clients have finished. Returns the number of faults.
fn run_with_faults(sim: &mut Sim<'_>, world: &World, hosts: &mut [Host]) -> anyhow::Result<usize> {
    let (random, mut faults, mut next_fault) = (&world.random, 0, Duration::from_secs(1));
    while !sim.step().map_err(|error| anyhow::anyhow!("{error}"))? {
        let now = sim.elapsed();
        if (next_fault..FAULT_PHASE).contains(&now) {
            (faults, next_fault) = (faults + 1, now + random.duration_below(Duration::from_secs(10)));
            // A fault hits one server, or both of a partition.
            let (first, count) = world.choose(&[(0, 1), (1, 1), (2, 1), (3, 1), (0, 2), (2, 2)]);
            let (until, kind) = (now + random.duration_below(Duration::from_secs(7)), random.below(8));
            world
                .observer
                .note(&format!("fault {kind} of {count} servers from {first} until {until:?}"));
            for host in hosts.iter_mut().skip(first).take(count) {
                match kind {
                    0..=2 => host.down_until = until,
                    3..=5 => host.isolate(world, until),
                    _ => world.tables.borrow().for_each(|_, it| it.lose_result = true),
                }
            }
            // An entry that is on its way for a long time looks like a paused server.
            world.tables.borrow().for_each(|_, it| it.is_slow = kind == 7);
        } else if now >= FAULT_PHASE {
            world.tables.borrow().for_each(|_, it| it.is_slow = false);
        }
        hosts.iter_mut().for_each(|host| host.update(sim, world));
    }
    Ok(faults)
}

impl Host {
    fn power_off(&self) {
        self.process.take().inspect(SimJournal::power_off);
    }

    fn isolate(&mut self, world: &World, until: Duration) {
        self.isolated_until = Some(until);
        world.tables.borrow().for_each(|_, it| it.isolate(self.number));
    }

    /// Stops or starts the process, and ends its isolation in time.
    fn update(&mut self, sim: &mut Sim<'_>, world: &World) {
        let (name, now) = (server_name(self.number), sim.elapsed());
        if self.isolated_until.take_if(|until| *until <= now).is_some() {
            world.tables.borrow().for_each(|_, it| it.reconnect(self.number));
        }
        if world.is_stopped.get() || now < self.down_until {
            if self.process.borrow().is_some() {
                self.power_off();
                sim.crash(name);
            }
        } else if !sim.is_host_running(name.as_str()) {
            self.power_off();
            sim.bounce(name);
        }
    }
}

/// The process of a server. It is started again if it returns.
async fn run_server(
    world: Rc<World>,
    (number, partition): (u32, &'static str),
    process: SimJournal,
    clock: fn() -> u64,
) -> turmoil::Result {
    let (ids, shards) = (
        IdSource::seeded(world.random.next_u64()),
        ShardCount::new(2).context("a power of two")?,
    );
    let database = world.tables.borrow().open(partition, process);
    let options = JournalOptions {
        name: "simulated",
        durability: "kept in the simulation",
        address: server_url(number),
        unix_seconds: clock,
        has_thread: false,
    };
    let open = async {
        let assignment = Arc::new(database.partition_for_server(&ids).await?);
        database
            .0
            .create(partition, &first_entry(StoreIdentity::new(shards, &ids), &[]))
            .await?;
        let driver = database.0.driver(partition)?;
        JournalStore::start(Some(assignment), driver, options, Clock::new(), ids.clone()).await
    };
    let Ok(store) = open.await else {
        sleep(TTL / 10).await;
        return Ok(());
    };
    let config = ServerConfig {
        shards,
        metrics: false,
        admin: AdminAccess::AllClients,
        ..ServerConfig::default()
    };
    let server = Server::start(Arc::new(store), config, ids).await?;
    Ok(server
        .run(SimListener::bind().await?, None, std::future::pending())
        .await?)
}

/// Connects to a server of the first of these partitions that has an active one.
async fn connect(world: &World, owner: &str, partitions: &[&str]) -> Client {
    loop {
        let servers = SERVERS.iter().filter(|(_, it)| partitions.contains(it));
        let client = Client::builder()
            .endpoints(servers.map(|(number, _)| server_url(*number)))
            .owner(owner)
            .follow_partitions(true)
            .keepalive(Duration::from_secs(2), Duration::from_secs(1))
            .connect_timeout(Duration::from_secs(1))
            .plain_streams(owner == "eve")
            .clock(Arc::new(SimClock))
            .random(Arc::new(SimRandom(world.new_random())))
            .dial(dial())
            .runtime(Handle::current());
        match client.connect().await {
            Ok(client) => return client,
            Err(_) => sleep(Duration::from_millis(200)).await,
        }
    }
}

/// Runs several workers on one client. In the end, it must get each key.
async fn run_client(world: Rc<World>, name: &'static str) -> turmoil::Result {
    let client = connect(&world, name, &[world.choose(&PARTITIONS)]).await;
    let start = |number| spawn_local(run_worker(Rc::clone(&world), client.clone(), format!("{name}{number}")));
    let jobs = spawn_local(run_jobs(Rc::clone(&world), client.clone()));
    for worker in Vec::from_iter((0..WORKERS_PER_CLIENT).map(start).chain([jobs])) {
        worker.await??;
    }
    for key in KEYS {
        while !use_lock(&world, &client, name, key).await? {}
    }
    Ok(())
}

async fn run_worker(world: Rc<World>, client: Client, name: String) -> anyhow::Result<()> {
    while world.has_faults() {
        use_lock(&world, &client, &name, world.choose(&KEYS)).await?;
    }
    Ok(())
}

async fn run_jobs(world: Rc<World>, client: Client) -> anyhow::Result<()> {
    while world.has_faults() {
        sleep(world.random.duration_below(Duration::from_millis(600))).await;
        match world.random.below(4) {
            // A fault or a move may end a round early.
            0 => drop(world.controls.step(&client, "c/", TTL, &world.random).await),
            _ => world.jobs.step(&client, "a/b/", TTL, &world.random).await,
        }
        let mut report = world.jobs.take_report();
        report.add(world.controls.take_report());
        if let Some(found) = report.violations.pop() {
            anyhow::bail!("{}:\n{}", found.violation, found.preceding_events);
        }
    }
    Ok(())
}

/// Returns false if the lock was not granted.
async fn use_lock(world: &World, client: &Client, name: &str, key: &str) -> anyhow::Result<bool> {
    let observer = &world.observer;
    sleep(world.random.duration_below(Duration::from_millis(400))).await;
    let requested = client.lock(key).ttl(TTL).wait(TTL / 4).await;
    let Ok(guard) = requested.inspect_err(|error| observer.note(&format!("{key} for {name}: {error}"))) else {
        return Ok(false);
    };
    if guard.is_held() {
        observer.granted(key, name, guard.fencing_token())?;
    }
    // Some locks outlast a fault.
    let is_long = world.random.below(30) == 0;
    let rounds = if is_long { 50 } else { world.choose(&[0, 1, 3]) };
    for _ in 0..rounds {
        observer.holds(key, name, guard.valid_for())?;
        sleep(Duration::from_millis(100)).await;
    }
    observer.holds(key, name, guard.valid_for())?;
    observer.holds(key, name, Duration::ZERO)?;
    // The client goes on with the unlock by itself.
    let _ = tokio::time::timeout(TTL, guard.unlock(Outcome::success())).await;
    Ok(true)
}
