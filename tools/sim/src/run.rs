//! Runs one simulation: starts the server and its clients, injects faults, and checks the result.

mod server;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use ticketlock_client::Client;
use ticketlock_history::Property;
use ticketlock_recipes::ServerStore;
use ticketlock_recipes::leased::LockClient;
use ticketlock_verify::{Controls, FoundViolation, Jobs, LoadClient, Random, Recorder, Worker, Workload};
use tokio::runtime::Handle;
use turmoil::{Builder, Sim};

use crate::clock::{ClientClock, SimClock, SimRandom};
use crate::faults::{Fault, FaultKind, random_faults};
use crate::journal::JournalState;
use crate::lock_objects::{LockObjects, use_lock_objects};
use crate::net::{dial, server_name, server_url};
use crate::report::Report;
use crate::stubs::StubPrograms;
use server::{ServerState, run_server};

/// The time during which faults occur.
const FAULT_PHASE: Duration = Duration::from_secs(20);
/// The time within which all requests must finish after that. It exceeds the longest grace period and the longest lease.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// The step by which the simulated time advances.
const TICK: Duration = Duration::from_millis(4);
/// One in this number of runs uses the memory store.
const MEMORY_STORE_ONE_IN: u64 = 10;
/// The lease of all locks. A store that syncs in the background has this as its bound, so that a shorter pause is noticed.
const TTL: Duration = Duration::from_secs(2);

/// How the clients of a run use their locks.
#[derive(Clone, Copy)]
struct Traffic {
    workers_per_client: u32,
    keys_per_mode: u64,
    grace: Duration,
    /// Each client also runs a program on generated stubs.
    uses_stubs: bool,
}

const BUSY_CLIENTS: Traffic = Traffic {
    workers_per_client: 3,
    keys_per_mode: 2,
    grace: Duration::from_secs(5),
    uses_stubs: false,
};
/// These clients send little while they wait, and their grace period is over 10 s. A final grant then needs a message from
/// the last 20 ms, so they get turn notices (G9).
const IDLE_WAITERS: Traffic = Traffic {
    workers_per_client: 1,
    keys_per_mode: 1,
    grace: Duration::from_secs(11),
    uses_stubs: false,
};

thread_local!(static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) });

/// Runs the simulation of this seed.
///
/// # Errors
/// If a guarantee was violated, or if the run could not start, did not finish in time, left locks on the server, or panicked.
pub fn run(seed: u64) -> anyhow::Result<Report> {
    record_panics();
    let report = if seed % 4 == 3 {
        crate::partitions::run(seed)
    } else if matches!(seed % 16, 1 | 5) {
        crate::standbys::run(seed)
    } else {
        run_one_store(seed)
    };
    let panics = PANICS.take();
    ensure!(
        panics.is_empty(),
        "panicked: {}\n{:?}",
        panics.join("\n"),
        report.as_ref().err()
    );
    report
}

fn run_one_store(seed: u64) -> anyhow::Result<Report> {
    let random = Random::new(seed);
    let clients = 3 + u32::try_from(random.below(6))?;
    let mut builder = Builder::new();
    builder
        .rng_seed(random.next_u64())
        .epoch(std::time::UNIX_EPOCH)
        .simulation_duration(FAULT_PHASE + FINISH_TIMEOUT * 3)
        .tick_duration(TICK)
        // Longer than a tick, so that a message is received later than it was sent on the clock of every host.
        .min_message_latency(TICK * 2)
        .max_message_latency(TICK * 2 + Duration::from_millis(random.below(30)))
        .tcp_capacity(1 << 16);
    let shared = Rc::new(SharedState::new(random, clients));
    // A single server syncs in the background for two of three seeds.
    if shared.server_count() == 1 && seed % 4 != 2 {
        shared.journal().unsynced_lease_max = Some(TTL);
    }
    let mut sim = builder.build();
    for server in 0..shared.server_count() {
        let of_server = Rc::clone(&shared);
        sim.host(server_name(server), move || run_server(Rc::clone(&of_server), server));
    }
    let mut traffic = if seed % 8 < 4 { BUSY_CLIENTS } else { IDLE_WAITERS };
    traffic.uses_stubs = seed.is_multiple_of(2);
    for number in 0..clients {
        let of_client = Rc::clone(&shared);
        sim.host(host_name(number), move || {
            run_client(Rc::clone(&of_client), number, traffic)
        });
    }
    let faults = random_faults(
        &shared.random,
        if shared.uses_memory_store {
            0
        } else {
            shared.server_count()
        },
        clients,
        FAULT_PHASE,
    );
    let result = Harness {
        sim: &mut sim,
        shared: &shared,
        clients,
        pending: faults.clone(),
        repairs: Vec::new(),
    }
    .run();
    // Destructors that run when the simulation is dropped must not write to the journal.
    (0..shared.server_count()).for_each(|server| shared.power_off(server));
    drop(sim);
    let describe_run = || {
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        format!("seed {seed}, {clients} clients, faults:\n  {}", faults.join("\n  "))
    };
    result.with_context(describe_run)?;
    let trace = shared.recorder.trace();
    let mut checked = shared.recorder.check_and_reset(true);
    if shared.journal().has_lost_entries {
        // A forgotten request loses its lock or its place, and a released lock can return until its lease ends.
        let still_holds = [Property::MutualExclusion, Property::TokenGrowth, Property::NoLostWaiter];
        checked
            .violations
            .retain(|it| still_holds.contains(&it.violation.property));
    }
    checked.add(shared.jobs.take_report());
    let mut of_controls = shared.controls.take_report();
    if shared.journal().has_paused {
        // These rounds expect a grant as soon as the operator allows it.
        of_controls
            .violations
            .retain(|it| it.violation.property != Property::NoLostWaiter);
    }
    checked.add(of_controls);
    let describe = |it: &FoundViolation| format!("{}; preceding events:\n{}\n", it.violation, it.preceding_events);
    let found = String::from_iter(checked.violations.iter().map(describe));
    ensure!(found.is_empty(), "{found}{}", describe_run());
    Ok(Report {
        seed,
        grants: checked.grants,
        events: checked.events,
        object_grants: shared.lock_objects.grants(),
        stub_grants: shared.stubs.grants(),
        faults: faults.len(),
        trace,
    })
}

fn host_name(client: u32) -> String {
    format!("client-{client}")
}

/// Installs a panic hook that records panics, because the runtime catches those of tasks.
fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            previous(info);
        }));
    });
    PANICS.take();
}

/// The state that the harness shares with the simulated hosts.
struct SharedState {
    random: Random,
    /// A memory store loses all locks when its process ends, so such a run has no faults of the server.
    uses_memory_store: bool,
    recorder: Arc<Recorder>,
    jobs: Jobs,
    controls: Controls,
    journal_state: Arc<Mutex<JournalState>>,
    servers: Vec<ServerState>,
    clocks: Vec<Arc<ClientClock>>,
    lock_objects: Arc<LockObjects>,
    stubs: StubPrograms,
    /// True if workers must not start another operation.
    is_stopping: AtomicBool,
}

impl SharedState {
    fn server_count(&self) -> u32 {
        u32::try_from(self.servers.len()).unwrap_or_default()
    }

    fn server(&self, server: u32) -> &ServerState {
        match usize::try_from(server).ok().and_then(|it| self.servers.get(it)) {
            Some(server) => server,
            None => unreachable!("there is no server {server}"),
        }
    }

    fn journal(&self) -> MutexGuard<'_, JournalState> {
        self.journal_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The URLs of all servers, in random order.
    fn server_urls(&self) -> Vec<String> {
        let mut urls: Vec<String> = (0..self.server_count()).map(server_url).collect();
        if self.random.below(2) == 0 {
            urls.reverse();
        }
        urls
    }

    fn new(random: Random, clients: u32) -> Self {
        let random_clock = || {
            let drift = i32::try_from(random.below(u64::from(ClientClock::DRIFT_PPM_MAX) * 2)).unwrap_or_default();
            ClientClock::new(drift - i32::try_from(ClientClock::DRIFT_PPM_MAX).unwrap_or_default())
        };
        let clocks = (0..clients).map(|_| random_clock()).collect();
        let uses_memory_store = random.below(MEMORY_STORE_ONE_IN) == 0;
        // With two servers, they share the journal, and one of them is a standby.
        let servers = if uses_memory_store { 1 } else { 1 + random.below(2) };
        Self {
            random,
            uses_memory_store,
            recorder: Arc::new(Recorder::new(Arc::new(SimClock::reset()))),
            jobs: Jobs::new(Arc::new(SimClock)),
            controls: Controls::new(Arc::new(SimClock)),
            journal_state: Arc::default(),
            servers: (0..servers).map(|_| ServerState::default()).collect(),
            clocks,
            lock_objects: Arc::default(),
            stubs: StubPrograms::default(),
            is_stopping: AtomicBool::new(false),
        }
    }

    fn power_off(&self, server: u32) {
        if let Some(journal) = &*self.server(server).journal.borrow() {
            journal.power_off();
        }
    }
}

/// The process of one client.
async fn run_client(shared: Rc<SharedState>, number: u32, traffic: Traffic) -> turmoil::Result {
    let clock = shared.clocks.get(usize::try_from(number)?).context("a clock")?;
    let client = loop {
        let client = Client::builder()
            .endpoints(shared.server_urls())
            .owner(host_name(number))
            .keepalive(Duration::from_secs(2), Duration::from_secs(1))
            .connect_timeout(Duration::from_secs(1))
            .plain_streams(number % 3 == 2)
            .clock(Arc::clone(clock) as Arc<_>)
            .random(Arc::new(SimRandom(Random::new(shared.random.next_u64()))))
            .dial(dial())
            .runtime(Handle::current())
            .connect();
        match client.await {
            Ok(client) => break client,
            Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
        }
    };
    let workload = Arc::new(Workload {
        key_prefix: "sim/".to_owned(),
        keys_per_mode: traffic.keys_per_mode,
        ttl: TTL,
        max_wait_or_hold: Duration::from_millis(300),
        grace: traffic.grace,
        disconnects_are_recorded: true,
    });
    let client = LoadClient::new(number, client, Arc::clone(&shared.recorder));
    let holder = Arc::clone(&client);
    let key = format!("sim/held/{number}").into();
    let holding = tokio::spawn(async move { holder.hold_lock(&key).await });
    let mut workers = Vec::new();
    for _ in 0..traffic.workers_per_client {
        let (shared, seed) = (Rc::clone(&shared), shared.random.next_u64());
        let (recorder, workload) = (Arc::clone(&shared.recorder), Arc::clone(&workload));
        let worker = Worker::new(Arc::clone(&client), recorder, workload, seed);
        workers.push(tokio::task::spawn_local(async move {
            let pauses = Random::new(seed);
            while !shared.is_stopping.load(Ordering::SeqCst) {
                worker.step().await;
                tokio::time::sleep(pauses.duration_below(Duration::from_millis(100))).await;
            }
        }));
    }
    if traffic.uses_stubs {
        workers.push(tokio::task::spawn_local(run_stubs(Rc::clone(&shared))));
    }
    let client_of_jobs = client.client().clone();
    workers.push(tokio::task::spawn_local(run_jobs(
        Rc::clone(&shared),
        client_of_jobs,
        workload.ttl,
    )));
    let locks = LockClient::new(Arc::new(ServerStore::new(client.client().clone(), "")), "sim/objects");
    let (objects, random) = (Arc::clone(&shared.lock_objects), Random::new(shared.random.next_u64()));
    let is_stopping = || shared.is_stopping.load(Ordering::SeqCst);
    use_lock_objects(locks.clone(), number, objects, random, is_stopping).await;
    for worker in workers {
        worker.await?;
    }
    client.stop();
    holding.await?;
    // This also closes the client.
    locks.stop(Duration::from_secs(5)).await?;
    Ok(())
}

async fn run_stubs(shared: Rc<SharedState>) {
    let random = Random::new(shared.random.next_u64());
    let is_stopping = || shared.is_stopping.load(Ordering::SeqCst);
    shared.stubs.run(&shared.server_urls(), random, is_stopping).await;
}

/// Runs jobs, and now and then a round as an operator.
async fn run_jobs(shared: Rc<SharedState>, client: Client, ttl: Duration) {
    let random = Random::new(shared.random.next_u64());
    while !shared.is_stopping.load(Ordering::SeqCst) {
        match random.below(5) {
            // A fault may end a round early.
            0 => drop(shared.controls.step(&client, "sim/", ttl, &random).await),
            _ => shared.jobs.step(&client, "sim/", ttl, &random).await,
        }
        tokio::time::sleep(random.duration_below(Duration::from_millis(600))).await;
    }
}

/// Advances the simulation, and injects and repairs the faults.
struct Harness<'a, 'b> {
    sim: &'a mut Sim<'b>,
    shared: &'a SharedState,
    clients: u32,
    /// The faults that have not occurred yet.
    pending: Vec<Fault>,
    /// The current faults, with the times at which they are repaired.
    repairs: Vec<(Duration, FaultKind)>,
}

impl Harness<'_, '_> {
    fn run(&mut self) -> anyhow::Result<()> {
        self.pending.reverse();
        while self.sim.elapsed() < FAULT_PHASE {
            self.step()?;
            while let Some(fault) = self.pending.pop_if(|fault| fault.at <= self.sim.elapsed()) {
                self.inject(fault);
            }
        }
        while !self.repairs.is_empty() {
            self.step()?;
        }
        self.cancel_journal_errors();
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        let deadline = self.sim.elapsed() + FINISH_TIMEOUT;
        while (0..self.clients).any(|client| self.sim.is_host_running(host_name(client))) {
            self.step()?;
            ensure!(
                self.sim.elapsed() < deadline,
                "a client did not finish within {FINISH_TIMEOUT:?} after the last fault"
            );
        }
        self.check_no_locks_left()
    }

    fn step(&mut self) -> anyhow::Result<()> {
        self.sim.step().map_err(|error| anyhow::anyhow!("{error}"))?;
        let now = self.sim.elapsed();
        for server in 0..self.shared.server_count() {
            let state = self.shared.server(server);
            let lost_power = state.journal.borrow().as_ref().is_some_and(|it| !it.has_power());
            if (lost_power || state.has_exited.load(Ordering::SeqCst)) && !self.is_down(server) {
                self.stop_server(server, Duration::from_millis(50 + self.shared.random.below(1_000)));
            }
        }
        let due: Vec<FaultKind> = self
            .repairs
            .extract_if(.., |(at, _)| *at <= now)
            .map(|(_, kind)| kind)
            .collect();
        due.into_iter().for_each(|kind| self.repair(kind));
        Ok(())
    }

    fn is_down(&self, server: u32) -> bool {
        let mut current = self.repairs.iter();
        current.any(|(_, kind)| *kind == FaultKind::PowerLoss(server))
    }

    fn change_journal(&self, change: impl FnOnce(&mut JournalState)) {
        change(&mut self.shared.journal());
    }

    /// Turns off the power of a server, and schedules its next start.
    fn stop_server(&mut self, server: u32, downtime: Duration) {
        self.shared.power_off(server);
        self.sim.crash(server_name(server));
        self.shared.server(server).has_exited.store(false, Ordering::SeqCst);
        self.repairs
            .push((self.sim.elapsed() + downtime, FaultKind::PowerLoss(server)));
    }

    /// Cancels faults that wait for the next entry.
    fn cancel_journal_errors(&self) {
        self.change_journal(|journal| {
            journal.entries_until_power_loss = None;
            journal.fail_append = false;
            journal.lose_result = false;
        });
    }

    fn inject(&mut self, fault: Fault) {
        let until = self.sim.elapsed() + fault.duration;
        match fault.kind {
            FaultKind::PowerLoss(server) if !self.is_down(server) => return self.stop_server(server, fault.duration),
            FaultKind::PowerLoss(_) => return,
            FaultKind::PowerLossAfterEntries(entries) => {
                return self.change_journal(|journal| journal.entries_until_power_loss = Some(entries));
            }
            FaultKind::WriteError => return self.change_journal(|journal| journal.fail_append = true),
            FaultKind::DiskFull => self.change_journal(|journal| journal.is_full = true),
            FaultKind::DiskSlow => self.change_journal(|journal| journal.is_slow = true),
            FaultKind::Restart(server) => return self.shared.server(server).shutdown.notify_waiters(),
            FaultKind::DatabaseUnreachable(server) => self.change_journal(|journal| journal.isolate(server)),
            FaultKind::ResultLost => return self.change_journal(|journal| journal.lose_result = true),
            FaultKind::Partition(client) => self.for_links(client, |sim, client, server| sim.partition(client, server)),
            FaultKind::PartitionToServer(client) => {
                self.for_links(client, |sim, client, server| sim.partition_oneway(client, server))
            }
            FaultKind::PartitionToClient(client) => {
                self.for_links(client, |sim, client, server| sim.partition_oneway(server, client))
            }
            FaultKind::Delay(client) => self.for_links(client, |sim, client, server| sim.hold(client, server)),
            FaultKind::ClientKilled(client) => {
                if !self.sim.is_host_running(host_name(client)) {
                    return;
                }
                self.sim.crash(host_name(client));
                self.shared.lock_objects.remove_client(client);
                self.record_interruption(client);
            }
            FaultKind::ClientSuspended(client) => {
                let clock = usize::try_from(client)
                    .ok()
                    .and_then(|index| self.shared.clocks.get(index));
                clock.into_iter().for_each(|clock| clock.suspend(fault.duration));
                return;
            }
        }
        self.record_if_disconnected(fault.kind);
        self.repairs.push((until, fault.kind));
    }

    fn repair(&mut self, kind: FaultKind) {
        match kind {
            FaultKind::PowerLoss(server) => self.sim.bounce(server_name(server)),
            FaultKind::DatabaseUnreachable(server) => self.change_journal(|journal| journal.reconnect(server)),
            FaultKind::DiskFull => self.change_journal(|journal| journal.is_full = false),
            FaultKind::DiskSlow => self.change_journal(|journal| journal.is_slow = false),
            FaultKind::Partition(client) => self.for_links(client, |sim, client, server| sim.repair(client, server)),
            FaultKind::PartitionToServer(client) => {
                self.for_links(client, |sim, client, server| sim.repair_oneway(client, server))
            }
            FaultKind::PartitionToClient(client) => {
                self.for_links(client, |sim, client, server| sim.repair_oneway(server, client))
            }
            FaultKind::Delay(client) => self.for_links(client, |sim, client, server| sim.release(client, server)),
            FaultKind::ClientKilled(client) => self.sim.bounce(host_name(client)),
            _ => {}
        }
        self.record_if_disconnected(kind);
    }

    /// Changes the links between a client and all servers.
    fn for_links(&mut self, client: u32, change: impl Fn(&mut Sim<'_>, String, String)) {
        for server in 0..self.shared.server_count() {
            change(self.sim, host_name(client), server_name(server));
        }
    }

    /// Called at the start and at the end of each fault.
    fn record_if_disconnected(&self, kind: FaultKind) {
        if let FaultKind::Partition(client)
        | FaultKind::PartitionToServer(client)
        | FaultKind::PartitionToClient(client)
        | FaultKind::Delay(client) = kind
        {
            self.record_interruption(client);
        }
    }

    fn record_interruption(&self, client: u32) {
        // The clock of the recorder only works on a simulated host, so the harness provides the time.
        self.shared.recorder.record_interruption(self.sim.elapsed(), client);
    }

    /// Waits until the leases and grace periods of killed clients are over. After that, no key may be left on the server.
    fn check_no_locks_left(&mut self) -> anyhow::Result<()> {
        let left = Rc::new(RefCell::new(None));
        let latest = Rc::clone(&left);
        let urls = self.shared.server_urls();
        self.sim.client("auditor", async move {
            let client = Client::builder()
                .endpoints(urls)
                .clock(Arc::new(SimClock))
                .random(Arc::new(SimRandom(Random::new(1))))
                .dial(dial())
                .runtime(Handle::current())
                .connect()
                .await?;
            for _ in 0..FINISH_TIMEOUT.as_secs() {
                let locks = client.list("").await?;
                if locks.is_empty() {
                    *latest.borrow_mut() = None;
                    return Ok(());
                }
                *latest.borrow_mut() = Some(format!("{locks:?}"));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Ok(())
        });
        while !self.sim.step().map_err(|error| anyhow::anyhow!("{error}"))? {}
        match left.take() {
            None => Ok(()),
            Some(locks) => anyhow::bail!("these locks are left on the server: {locks}"),
        }
    }
}
