//! The servers, their store, the hosts of the clients, and the faults of all these.

pub mod credentials;
mod log;
mod stalls;
mod unsynced;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::programs::serve_command;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use self::credentials::{ClientSettings, Credentials, OPERATORS, PROGRAMS};
use self::log::ServerLog;
use self::stalls::StallDetector;
use crate::clock::{now, pause};
use crate::record::{Fault, PowerLoss};
use crate::table::{Action, TABLE, Values};
use crate::traveller::{Interface, Traveller};

/// Outgoing connections use 127.0.0.1, so none of them can take the port while a server restarts.
const ANY_PORT: &str = "127.0.0.2:0";
pub const UNAVAILABLE: i32 = 69;
/// The owner of the commands that the operator runs.
pub const OPERATOR: &str = "olga";
/// All leases of the journeys are within this, except for some detached locks.
pub const UNSYNCED_LEASE_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// One server on the file store.
    File,
    /// The same with `--sync background` and power losses, TLS and an access file.
    Background,
    /// An active server and a standby.
    Postgres,
}

impl Setup {
    pub fn named(name: &str) -> Self {
        match name {
            "file" => Self::File,
            "background" => Self::Background,
            "postgres" => Self::Postgres,
            other => panic!("TICKETLOCK_JOURNEY_SETUPS: expected file, background or postgres, not {other}"),
        }
    }
}

/// Returns a command and its result, as a line of a story.
pub fn describe(arguments: &[String], output: &Output) -> String {
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    format!(
        "{}: {} {}{}",
        arguments.join(" "),
        output.status,
        printed.trim(),
        errors.trim()
    )
}

pub struct Site {
    pub setup: Setup,
    pub travellers: Vec<Traveller>,
    pub log: ServerLog,
    servers: Mutex<Vec<ServerProcess>>,
    /// The operator reaches the servers without a proxy.
    operator: ClientSettings,
    database: Option<Database>,
    folder: TempDir,
    /// Runs the proxies.
    runtime: Runtime,
}

impl Site {
    pub fn start(setup: Setup) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let credentials = (setup == Setup::Background).then(|| Credentials::create(folder.path()));
        let mut site = Self {
            setup,
            travellers: Vec::new(),
            log: ServerLog::start(),
            servers: Mutex::default(),
            operator: ClientSettings {
                addresses: Vec::new(),
                credentials: credentials.clone(),
                identity: OPERATORS,
            },
            database: (setup == Setup::Postgres).then(|| start_postgres(folder.path())),
            folder,
            runtime: Runtime::new().expect("a runtime"),
        };

        let server_count = if setup == Setup::Postgres { 2 } else { 1 };
        for _ in 0..server_count {
            let server = site.start_server(ANY_PORT);
            site.operator.addresses.push(address(&server));
            site.servers.get_mut().push(server);
        }

        for interface in Interface::ALL {
            for _ in 0..interface.hosts() {
                let addresses = site.operator.addresses.iter();
                let proxies = addresses.map(|server| site.runtime.block_on(Proxy::start(*server)));
                let traveller = Traveller::new(interface, proxies.collect(), credentials.clone());
                site.travellers.push(traveller);
            }
        }
        site
    }

    fn start_server(&self, listen: &str) -> ServerProcess {
        let store = match &self.database {
            Some(database) => database.postgres_url(),
            None => format!("file:{}", self.file_store().display()),
        };
        let mut command = serve_command(&["--store", &store, "--listen", listen]);
        command.arg("--audit-log");
        command.arg(self.folder.path().join("audit.log"));
        self.log.configure_server(&mut command);
        // A short outage has to outlast the grace period, and the judge needs all runs of a round.
        command.args(["--grace-default", "2s", "--runs-per-key-max", "1000"]);

        if self.setup == Setup::Background {
            command.args(["--sync", "background", "--unsynced-lease-max"]);
            command.arg(format!("{}ms", UNSYNCED_LEASE_MAX.as_millis()));
        }
        if let Some(credentials) = &self.operator.credentials {
            credentials.configure_server(&mut command);
        }

        wait_until("the server starts", || match ServerProcess::try_spawn(&mut command) {
            Ok(server) => Some(server),
            // A server exits if its database does not respond in time, and relies on being started again.
            Err(status) if self.database.is_some() && status.code() == Some(1) => None,
            Err(status) => panic!("the server has not started: {status}"),
        })
    }

    fn file_store(&self) -> PathBuf {
        self.folder.path().join("store")
    }

    pub fn detect_stalls(&self) -> StallDetector {
        let connect = || self.runtime.block_on(self.operator.client().connect()).ok();
        StallDetector::start(wait_until("a server answers", connect), self.runtime.handle().clone())
    }

    /// Runs a command as the operator.
    pub fn run(&self, arguments: &[String]) -> Output {
        let mut settings = self.operator.clone();
        // Only the identity of a holder may unlock with its token.
        if arguments.first().is_some_and(|subcommand| subcommand == "unlock") {
            settings.identity = PROGRAMS;
        }
        let mut command = settings.ticketlock(arguments);
        command.env("TICKETLOCK_OWNER", OPERATOR);
        command.output().expect("the command runs")
    }

    /// Repeats a command until a server has answered it.
    pub fn run_until_answered(&self, arguments: &[String]) -> Output {
        wait_until(&format!("a server answers {arguments:?}"), || {
            let output = self.run(arguments);
            (output.status.code() != Some(UNAVAILABLE)).then_some(output)
        })
    }

    /// Runs a step that must succeed, and returns its lines of JSON.
    pub fn read(&self, step: &str, values: &Values) -> Vec<Value> {
        let output = self.run_until_answered(&TABLE.step(step, values));
        assert!(output.status.success(), "{step}: {output:?}");
        let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        lines.map(|line| line.expect("JSON")).collect()
    }

    /// If the site can lose power, each round begins with that, so that even a short run has it.
    pub fn choose_fault(&self, is_first: bool, random: &mut Rng) -> &'static Action {
        let can_lose_power = self.setup == Setup::Background;
        let is_possible = |fault: &&Action| match fault.name {
            "lose_power" => can_lose_power,
            _ => !(can_lose_power && is_first),
        };
        Action::choose(TABLE.faults.iter().filter(is_possible), random)
    }

    /// Causes a fault, and ends it.
    pub fn cause_fault(&self, fault: &Action, random: &mut Rng) -> (Fault, Option<PowerLoss>) {
        let active = self.active_server();
        if fault.name == "lose_power" {
            unsynced::await_entries(&self.file_store());
        }

        let from = now();
        let mut power_loss = None;
        match fault.name {
            "cut_connections" => self.travellers.iter().for_each(Traveller::cut_connections),
            "lose_requests" => self.lose_messages(Link::NoRequests, random),
            "lose_responses" => self.lose_messages(Link::NoResponses, random),
            "pause_server" => {
                self.signal(active, Signal::STOP);
                pause(random.u64(500..3_000));
                self.signal(active, Signal::CONT);
            }
            "kill_server" => {
                self.signal(active, Signal::KILL);
                self.restart(active, random);
            }
            "lose_power" => {
                power_loss = Some(self.lose_power(active));
                self.restart(active, random);
            }
            "stop_server" => {
                self.signal(active, Signal::TERM);
                self.restart(active, random);
            }
            "drain_server" => {
                self.drain(active, fault.commands.first().expect("a command"));
                self.restart(active, random);
            }
            other => panic!("table.txt has the unknown fault {other}"),
        }
        let fault = Fault {
            name: fault.name,
            from,
            until: now(),
        };
        (fault, power_loss)
    }

    fn lose_power(&self, index: usize) -> PowerLoss {
        let from = now();
        self.signal(index, Signal::KILL);
        self.await_end(index);
        let dead_at = now();

        unsynced::remove_witness(&self.file_store());
        PowerLoss {
            from,
            dead_at,
            lost_entries: unsynced::remove_entries(&self.file_store()),
        }
    }

    /// Keeps back the messages of about half of the hosts for some time, and then drops them with their connections.
    fn lose_messages(&self, link: Link, random: &mut Rng) {
        let travellers: Vec<&Traveller> = self.travellers.iter().filter(|_| random.bool()).collect();
        for traveller in &travellers {
            traveller.set_link(link);
        }
        pause(random.u64(200..2_000));
        for traveller in &travellers {
            traveller.cut_connections();
            traveller.set_link(Link::Open);
        }
    }

    fn active_server(&self) -> usize {
        let health = self.read("find_active", &Values::default());
        let url = health.first().and_then(|it| it.get("server")?.as_str());
        let mut servers = self.servers.lock();
        for server in servers.iter_mut() {
            let end = server.child.try_wait().expect("a status");
            assert_eq!(end, None, "the server {} has ended by itself", server.endpoint);
        }
        let active = self.operator.urls().iter().position(|it| Some(it.as_str()) == url);
        active.expect("one of the servers")
    }

    fn signal(&self, index: usize, signal: Signal) {
        let servers = self.servers.lock();
        let server = servers.get(index).expect("a server");
        kill_process(Pid::from_child(&server.child), signal).expect("the process exists");
    }

    fn drain(&self, index: usize, command: &str) {
        let mut settings = self.operator.clone();
        settings.addresses = vec![*settings.addresses.get(index).expect("a server")];
        let arguments = Values::default().with("reason", "update").fill(command);
        let output = settings.ticketlock(&arguments).output().expect("the command runs");
        match output.status.code() {
            Some(0) => {}
            // The server has stalled, and may not have got the call.
            Some(UNAVAILABLE) => self.signal(index, Signal::KILL),
            _ => panic!("{output:?}"),
        }
    }

    fn await_end(&self, index: usize) {
        let mut servers = self.servers.lock();
        let server = servers.get_mut(index).expect("a server");
        server.child.wait().expect("the process ends");
    }

    /// Waits for the end of a server, and starts it again a little later.
    fn restart(&self, index: usize, random: &mut Rng) {
        self.await_end(index);
        pause(random.u64(..1_500));
        let mut servers = self.servers.lock();
        let server = servers.get_mut(index).expect("a server");
        *server = self.start_server(&address(server).to_string());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if self.setup == Setup::Background && self.servers.get_mut().pop().is_some() {
            unsynced::remove_witness(&self.file_store());
        }
    }
}

/// It asks for no password, because on a busy machine, a debug build needs longer to hash one than a server may take to
/// connect.
fn start_postgres(folder: &Path) -> Database {
    let rules = folder.join("pg_hba.conf");
    std::fs::write(&rules, "host all all 127.0.0.1/32 trust\n").expect("written");
    Database::start_with(
        DatabaseKind::Postgres,
        &["-c", &format!("hba_file={}", rules.display())],
    )
}

fn address(server: &ServerProcess) -> SocketAddr {
    let address = server.endpoint.trim_start_matches("http://");
    address.parse().expect("an address")
}

/// Returns true if `ticketlock unlock` has released a job as a failure, because it was given no outcome.
pub fn has_lacked_outcome(output: &Output) -> bool {
    let errors = String::from_utf8_lossy(&output.stderr);
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let says_so =
        errors.contains("released without a success") || printed.get("outcome_was_required") == Some(&true.into());
    says_so && output.status.code() == Some(64)
}
