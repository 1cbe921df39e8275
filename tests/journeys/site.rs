//! The servers, their store, the hosts of the clients, and the faults of all these.

use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};

use fastrand::Rng;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_support::built::binary;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use crate::clock::{now, pause};
use crate::record::Fault;
use crate::table::{Action, TABLE, Values};
use crate::traveller::{Interface, Traveller};

/// Outgoing connections use 127.0.0.1, so none of them can take the port while a server restarts.
const ANY_PORT: &str = "127.0.0.2:0";
pub const UNAVAILABLE: i32 = 69;
/// The owner of the commands that the operator runs.
pub const OPERATOR: &str = "olga";

/// Returns a `ticketlock` command that uses these servers.
pub fn ticketlock(endpoints: &str, arguments: &[String]) -> Command {
    let mut command = Command::new(binary());
    command.args(arguments).stdin(Stdio::null());
    command.env("TICKETLOCK_ENDPOINT", endpoints).env("SHELL", "sh");
    command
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
    pub travellers: Vec<Traveller>,
    servers: Mutex<Vec<ServerProcess>>,
    /// The operator reaches the servers without a proxy.
    endpoints: String,
    store: String,
    _database: Option<Database>,
    folder: TempDir,
    /// Runs the proxies.
    _runtime: Runtime,
}

impl Site {
    /// Starts one server on the store `file`, or an active one and a standby on `postgres`.
    pub fn start(kind_of_store: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (database, store, server_count) = match kind_of_store {
            "file" => (None, format!("file:{}/store", folder.path().display()), 1),
            "postgres" => {
                let database = Database::start(DatabaseKind::Postgres, None);
                let url = database.postgres_url();
                (Some(database), url, 2)
            }
            other => panic!("TICKETLOCK_JOURNEY_STORE: expected file or postgres, not {other}"),
        };
        let servers = Vec::from_iter((0..server_count).map(|_| start_server(&store, ANY_PORT, &folder)));
        let runtime = Runtime::new().expect("a runtime");
        let mut travellers = Vec::new();
        for interface in Interface::ALL {
            for _ in 0..interface.hosts() {
                let proxies = servers.iter().map(|it| runtime.block_on(Proxy::start(address(it))));
                travellers.push(Traveller::new(interface, proxies.collect()));
            }
        }
        Self {
            travellers,
            endpoints: Vec::from_iter(servers.iter().map(|it| it.endpoint.as_str())).join(","),
            servers: Mutex::new(servers),
            store,
            _database: database,
            folder,
            _runtime: runtime,
        }
    }

    /// Runs a command as the operator.
    pub fn run(&self, arguments: &[String]) -> Output {
        let mut command = ticketlock(&self.endpoints, arguments);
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

    /// Causes a fault, and ends it.
    pub fn cause_fault(&self, random: &mut Rng) -> Fault {
        let fault = Action::choose(&TABLE.faults, random);
        let active = self.active_server();
        let from = now();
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
        Fault {
            name: fault.name,
            from,
            until: now(),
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
        let active = servers.iter().position(|it| Some(it.endpoint.as_str()) == url);
        active.expect("one of the servers")
    }

    fn signal(&self, index: usize, signal: Signal) {
        let servers = self.servers.lock();
        let server = servers.get(index).expect("a server");
        kill_process(Pid::from_child(&server.child), signal).expect("the process exists");
    }

    fn drain(&self, index: usize, command: &str) {
        let endpoint = self.servers.lock().get(index).expect("a server").endpoint.clone();
        let arguments = Values::default().with("reason", "update").fill(command);
        let output = ticketlock(&endpoint, &arguments).output().expect("the command runs");
        assert!(output.status.success(), "{output:?}");
    }

    /// Waits for the end of a server, and starts it again a little later.
    fn restart(&self, index: usize, random: &mut Rng) {
        let mut servers = self.servers.lock();
        let server = servers.get_mut(index).expect("a server");
        server.child.wait().expect("the process ends");
        pause(random.u64(..1_500));
        *server = start_server(&self.store, &address(server).to_string(), &self.folder);
    }
}

fn address(server: &ServerProcess) -> SocketAddr {
    let address = server.endpoint.trim_start_matches("http://");
    address.parse().expect("an address")
}

fn start_server(store: &str, listen: &str, folder: &TempDir) -> ServerProcess {
    let mut command = Command::new(binary());
    command.args(["serve", "--store", store, "--listen", listen]);
    command.args(["--http", "127.0.0.1:0", "--log", "error", "--audit-log"]);
    command.arg(folder.path().join("audit.log"));
    // A short outage has to outlast the grace period, and the judge needs all runs of a round.
    command.args(["--grace-default", "2s", "--runs-per-key-max", "1000"]);
    ServerProcess::spawn(&mut command)
}
