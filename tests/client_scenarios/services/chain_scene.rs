//! A work agent with a server in this process, so that a test can stop a chain between its execution and its answers.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::NamedTempFile;
use test_support::PATIENCE;
use test_support::faulty_store::{Faults, FaultyStore};
use test_support::programs::ticketlock_command;
use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, memory_store, start_server_over};
use test_support::wait::wait_until;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::config::limits::Limits;
use ticketlock_client::{Client, Guard, LockInfo};
use tokio::runtime::Runtime;

use super::scene::{Form, grants, result_of};
use crate::agent::Agent;

/// Each of these has a shard of its own. Clients may only acquire the keys that begin with one of them.
const KEYS: [&str; 5] = ["a", "b", "c", "d", "z"];
/// No lease ends during a test, so none hides a ticket that was left behind.
const LEASE: Duration = Duration::from_secs(600);
/// This is shorter than the time after which the server removes a waiter whose connection has ended.
const CLEAN_UP_MAX: Duration = Duration::from_secs(8);

/// The call for several keys always has the name `it`.
pub struct ChainScene {
    pub form: Form,
    pub agent: Agent,
    pub faults: Faults,
    pub proxy: Proxy,
    rival: Client,
    server: TestServer,
    runtime: Runtime,
    _access: NamedTempFile,
}

impl ChainScene {
    /// Returns when the agent is connected.
    pub fn new(form: Form) -> Self {
        let mut access = NamedTempFile::new().expect("a file");
        for prefix in KEYS {
            let rule = "[[rule]]\nidentity = 'anonymous'\nallow = ['acquire', 'inspect']";
            writeln!(access, "{rule}\nprefix = '{prefix}'").expect("written");
        }
        let mut config = ServerConfig {
            access: Some(access.path().to_owned()),
            ..ServerConfig::default()
        };
        config.core.recovery_grace = LEASE;

        let runtime = Runtime::new().expect("a runtime");
        let faults = Faults::default();
        let store = FaultyStore::new(memory_store(&config), faults.clone());
        let server = runtime.block_on(start_server_over(Arc::new(store), config));
        let proxy = runtime.block_on(Proxy::start(server.address));
        let mut scene = Self {
            form,
            agent: form.start(&format!("http://{}", proxy.address), &[]),
            faults,
            proxy,
            rival: runtime.block_on(server.client("rival")),
            server,
            runtime,
            _access: access,
        };
        assert_eq!(BTreeSet::from(KEYS.map(|key| scene.shard_of(key))).len(), KEYS.len());
        scene.until_connected();
        scene
    }

    /// A client only sends a chain to a server that has welcomed it.
    pub fn until_connected(&mut self) {
        self.request("z");
        self.finish(1);
    }

    /// Starts the call. Options can follow the keys.
    pub fn request(&mut self, keys: &str) {
        self.agent.send(&format!("many it {keys} ttl={}", LEASE.as_millis()));
    }

    /// Waits until the call is in the queue of `key`. It must have all earlier [`KEYS`], and no ticket for a later one.
    #[track_caller]
    pub fn expect_wait_for(&mut self, key: &str) {
        self.agent.expect("it", "queued");
        for other in KEYS {
            let state = self.state(other);
            assert_eq!(state.waiters_total, u64::from(other == key), "{state:?}");
            if other != key {
                assert_eq!(state.holders_total, u64::from(other < key), "{state:?}");
            }
        }
    }

    /// Waits for the work, which has to have the present tokens of this many keys.
    #[track_caller]
    pub fn expect_work(&mut self, keys: usize) {
        let grants = grants(&self.agent.expect("it", "began"));
        assert_eq!(grants.len(), keys);
        assert_eq!(self.tickets(), keys);
        for (key, grant) in grants.iter().take(KEYS.len()) {
            let token = self.state(key).holders.first().map(|holder| holder.fencing_token);
            assert_eq!(token, Some(grant.token), "{key}");
        }
    }

    /// Lets the work begin and succeed. No ticket may be left when the call returns.
    #[track_caller]
    pub fn finish(&mut self, keys: usize) {
        self.expect_work(keys);
        self.agent.send("return it");
        self.expect_result("it", "finished ok");
        assert_eq!(self.tickets(), 0);
    }

    #[track_caller]
    pub fn expect_result(&mut self, name: &str, expected: &str) {
        let result = result_of(&mut self.agent, name);
        assert!(
            result.starts_with(expected),
            "{name}: {result:?}, but {expected:?} was expected"
        );
    }

    #[track_caller]
    pub fn expect_cancelled(&mut self) {
        match self.form {
            Form::Asyncio => self.expect_result("it", "cancelled"),
            _ => self.expect_result("it", "not_begun CANCELLED"),
        }
    }

    /// A call that fails may return before its unlocks have arrived.
    #[track_caller]
    pub fn expect_nothing_left(&self) {
        let started = Instant::now();
        self.until_tickets(0);
        assert!(started.elapsed() < CLEAN_UP_MAX, "{:?}", started.elapsed());
    }

    /// Returns the number of all holders and waiters, including the changes that are not committed yet.
    pub fn tickets(&self) -> usize {
        let shards = self.server.service.totals();
        shards
            .iter()
            .map(|shard| (shard.holders + shard.waiters) as usize)
            .sum()
    }

    #[track_caller]
    pub fn until_tickets(&self, count: usize) {
        wait_until(&format!("the server has {count} tickets"), || self.tickets() == count);
    }

    pub fn state(&self, key: &str) -> LockInfo {
        self.runtime.block_on(self.rival.get(key)).expect("a response")
    }

    pub fn is_server_ready(&self) -> bool {
        self.server.service.ready().is_ok()
    }

    pub fn shard_of(&self, key: &str) -> u32 {
        self.server.service.shards().shard_of(key)
    }

    /// Waits for a lock as another program.
    pub fn take(&self, key: &str) -> Guard {
        let request = self.rival.lock(key).ttl(LEASE).wait(PATIENCE);
        self.runtime
            .block_on(request.into_future())
            .expect("the key becomes free")
    }

    /// Runs `ticketlock`, and returns its output.
    #[track_caller]
    pub fn operate(&self, line: &str) -> Vec<u8> {
        let mut command = ticketlock_command();
        command.env("TICKETLOCK_ENDPOINT", &self.server.endpoint);
        let done = command.args(line.split(' ')).output().expect("it runs");
        assert!(done.status.success(), "{done:?}");
        done.stdout
    }

    pub fn force_unlock(&self, key: &str) {
        let token = self.state(key).holders.first().expect("a holder").fencing_token;
        let revoking = self.rival.revoke(key, token, "test", "operator", Duration::ZERO);
        self.runtime.block_on(revoking).expect("a response");
    }

    pub fn set_limits(&self, limits: Limits) {
        self.server.service.set_limits(limits);
    }

    pub fn set_link(&self, link: Link) {
        self.proxy.link.send_replace(link);
    }

    /// Drops what the link has kept, and lets the client connect again.
    pub fn break_connection(&self) {
        self.proxy.cut();
        self.set_link(Link::Open);
    }
}
