//! An active server and a standby on etcd, whose commits and connections can fail.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::ports::free_port;
use test_support::programs::isolated;
use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, start_server_on};
use test_support::wait::wait_until;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::{SharedCredentials, etcd};
use ticketlock_client::{Client, LockInfo};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

pub struct Servers {
    active: Host,
    standby: Host,
    /// These apply to both servers, except for that of a release.
    faults: Faults,
    runtime: Runtime,
    _database: Database,
}

/// The place of one server, which stays the same after a restart.
struct Host {
    address: SocketAddr,
    from_clients: Proxy,
    to_database: Proxy,
    released_program: Option<PathBuf>,
    server: Option<RunningServer>,
}

enum RunningServer {
    Present(TestServer),
    Released(ServerProcess),
}

impl Servers {
    pub fn start() -> Self {
        let database = Database::start(DatabaseKind::Etcd, None);
        let runtime = Runtime::new().expect("a runtime");
        let faults = Faults::default();
        let mut active = runtime.block_on(Host::new(&database, None));
        runtime.block_on(active.start(&faults));
        wait_until("the first server is active", || runtime.block_on(active.is_active()));

        let released_program = std::env::var_os("RELEASE_BIN").map(PathBuf::from);
        let mut standby = runtime.block_on(Host::new(&database, released_program));
        runtime.block_on(standby.start(&faults));
        Self {
            active,
            standby,
            faults,
            runtime,
            _database: database,
        }
    }

    pub fn endpoints(&self) -> String {
        format!("{},{}", self.active.endpoint(), self.standby.endpoint())
    }

    pub fn hold_commits(&self, key: &str) {
        self.faults.hold_commits(shard_of(key));
    }

    /// Fails the next commit that is held for the key. Returns false if the round ends without one.
    pub fn fail_commit(&self, key: &str, fault: Fault, has_round_ended: impl Fn() -> bool) -> bool {
        wait_until("a commit is held", || {
            !self.faults.held_commits().is_empty() || has_round_ended()
        });
        let has_failed = self.faults.release_commit(shard_of(key), Some(fault));
        self.faults.release_all_commits();
        has_failed
    }

    /// Sets the state of the clients' connections, until they are broken or a take-over begins.
    pub fn set_links(&self, link: Link) {
        for host in [&self.active, &self.standby] {
            host.from_clients.link.send_replace(link);
        }
    }

    /// Returns false if no client was connected.
    pub fn break_connections(&self) -> bool {
        let mut had_connections = false;
        for proxy in [&self.active.from_clients, &self.standby.from_clients] {
            had_connections |= proxy.ended_connections() < proxy.accepted_connections();
            proxy.cut();
        }
        self.set_links(Link::Open);
        had_connections
    }

    /// Shuts the active server down, and starts it again when the standby has taken over.
    pub fn restart_active(&mut self) {
        self.update_roles();
        self.set_links(Link::Open);
        self.runtime.block_on(self.active.stop());
        self.until_take_over();
        self.runtime.block_on(self.standby.start(&self.faults));
    }

    /// Separates the active server from the database until the standby has taken over.
    pub fn isolate_active(&mut self) {
        self.update_roles();
        self.active.to_database.link.send_replace(Link::Reset);
        self.set_links(Link::Open);
        self.until_take_over();
        self.standby.to_database.link.send_replace(Link::Open);
    }

    pub fn until_free(&self, keys: &[&str]) {
        wait_until("no ticket is left", || {
            self.states(keys)
                .iter()
                .all(|state| state.holders.is_empty() && state.waiters.is_empty())
        });
    }

    /// Returns a line for each key, with the owners that hold it and wait for it.
    pub fn describe(&self, keys: &[&str]) -> String {
        let mut lines = Vec::new();
        for state in self.states(keys) {
            let holders = Vec::from_iter(state.holders.iter().map(|holder| &holder.owner));
            let waiters = Vec::from_iter(state.waiters.iter().map(|waiter| &waiter.owner));
            lines.push(format!("{}: held by {holders:?}, awaited by {waiters:?}", state.key));
        }
        lines.join("\n")
    }

    fn states(&self, keys: &[&str]) -> Vec<LockInfo> {
        let client = Client::builder().endpoint(self.active.endpoint());
        let client = client.connect_lazy().expect("valid");
        let state = |key: &&str| self.runtime.block_on(client.get(key)).expect("a response");
        keys.iter().map(state).collect()
    }

    /// On a busy machine, the standby may have taken over by itself.
    fn update_roles(&mut self) {
        if self.runtime.block_on(self.standby.is_active()) {
            std::mem::swap(&mut self.active, &mut self.standby);
        }
    }

    fn until_take_over(&mut self) {
        wait_until("the standby takes over", || {
            self.runtime.block_on(self.standby.is_active())
        });
        std::mem::swap(&mut self.active, &mut self.standby);
    }
}

impl Host {
    async fn new(database: &Database, released_program: Option<PathBuf>) -> Self {
        let address = ([127, 0, 0, 1], free_port()).into();
        Self {
            address,
            from_clients: Proxy::start(address).await,
            to_database: Proxy::start(([127, 0, 0, 1], database.port).into()).await,
            released_program,
            server: None,
        }
    }

    fn endpoint(&self) -> String {
        format!("http://{}", self.from_clients.address)
    }

    async fn start(&mut self, faults: &Faults) {
        let url = format!("etcd://{}", self.to_database.address);
        let server = if let Some(program) = &self.released_program {
            let mut serve = isolated(program);
            serve.args(["serve", "--http=off", "--log=error", "--store", &url]);
            serve.args(["--listen", &self.address.to_string(), "--advertise", &self.endpoint()]);
            RunningServer::Released(ServerProcess::spawn(&mut serve))
        } else {
            let config = ServerConfig::default();
            let opened = etcd::open(
                &url,
                SharedCredentials::default(),
                self.endpoint(),
                config.shards,
                Clock::new(),
                &IdSource::system(),
            )
            .await;
            let (store, _) = opened.expect("a store");
            let store = FaultyStore::new(store, faults.clone());
            let listener = TcpListener::bind(self.address).await.expect("the address is free");
            RunningServer::Present(start_server_on(listener, Arc::new(store), config).await)
        };
        self.server = Some(server);
    }

    async fn stop(&mut self) {
        match self.server.take().expect("it runs") {
            RunningServer::Present(server) => server.stop().ended().await,
            RunningServer::Released(mut server) => {
                kill_process(Pid::from_child(&server.child), Signal::TERM).expect("the process runs");
                server.child.wait().expect("the process ends");
            }
        }
    }

    /// A standby refuses the call. The client library would follow it to the active server.
    async fn is_active(&self) -> bool {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", self.address));
        let mut locks = LockServiceClient::new(endpoint.expect("an address").connect_lazy());
        let request = v1::GetLockRequest {
            key: "probe".to_owned(),
            ..Default::default()
        };
        locks.get_lock(request).await.is_ok()
    }
}

fn shard_of(key: &str) -> u32 {
    ServerConfig::default().shards.shard_of(key)
}
