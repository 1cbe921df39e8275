//! Goal: a waiter that was just heard starts its work with the grant, and never relies on more than the server keeps.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use test_support::databases::{Database, DatabaseKind};
use test_support::faulty_store::{Faults, FaultyStore};
use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, config, memory_store, start_server_over};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::wait::{outlast, wait_until};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::{SharedCredentials, Store, file, postgres};
use ticketlock_proto::v1;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::commits::lease_ms;

/// The long key tells the calls for the lock from heartbeats and pings.
const KEY_BYTES: usize = 500;

/// A held key, on a server whose commits and messages the test counts.
struct Site {
    key: String,
    holder: TestSession,
    token: u64,
    faults: Faults,
    proxy: Proxy,
    server: TestServer,
    runtime: Runtime,
}

impl Site {
    fn start<S: Store + 'static>(open: impl AsyncFnOnce(&ServerConfig) -> S) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        // On a busy machine, a waiter can be silent for longer than the default. With a long lease, it gets 15 s of this.
        let config = config(|config| config.core.ack_timeout = Duration::from_secs(15) * 50);
        let faults = Faults::default();
        let store = FaultyStore::new(runtime.block_on(open(&config)), faults.clone());
        let server = runtime.block_on(start_server_over(Arc::new(store), config));
        wait_until("the server is active", || server.service.ready().is_ok());

        let key = "k".repeat(KEY_BYTES);
        let mut holder = runtime.block_on(async { TestSession::open(&mut server.locks().await, "first", 0).await });
        holder.send_calls([(1, lock_call(&key))]);
        let (_, granted) = runtime.block_on(holder.next_grant(1));
        let proxy = runtime.block_on(Proxy::start(server.address));
        Self {
            key,
            holder,
            token: granted.fencing_token,
            faults,
            proxy,
            server,
            runtime,
        }
    }

    fn in_memory() -> Self {
        Self::start(async |config| memory_store(config))
    }

    fn on_postgres(database: &Database) -> Self {
        let url = database.postgres_url();
        Self::start(async |config| {
            let opened = postgres::open(
                &url,
                SharedCredentials::default(),
                String::new(),
                config.shards,
                Clock::new(),
                &IdSource::system(),
            )
            .await;
            let (store, _) = opened.expect("a store");
            store
        })
    }

    fn waiter(&self, language: Language, ttl_ms: u32) -> Agent {
        let mut agent = Agent::start(language, &format!("http://{}", self.proxy.address));
        agent.ask(&format!("lock it {} {ttl_ms} -", self.key), "queued");
        agent
    }

    fn hand_over(&mut self) {
        self.holder.send_calls([(2, unlock_call(&self.key, self.token))]);
        self.runtime.block_on(self.holder.next_event());
    }
}

pub fn a_hand_over_takes_one_round_trip(language: Language) {
    let check = |mut site: Site| {
        let mut agent = site.waiter(language, 60_000);
        site.proxy.link.send_replace(Link::NoRequests);
        let bytes_before = site.proxy.request_bytes();
        let commits_before = site.faults.commits_seen();
        site.hand_over();

        agent.expect_grant("it");
        assert!(lease_ms(&mut agent, "it") > 30_000.0);
        assert_eq!(site.faults.commits_seen() - commits_before, 1);

        site.proxy.link.send_replace(Link::Open);
        agent.unlock("it");
        let calls = (site.proxy.request_bytes() - bytes_before) / KEY_BYTES;
        assert_eq!(calls, 1, "the unlock is the only call of the new holder");
    };

    let folder = tempfile::tempdir().expect("a folder");
    check(Site::start(async |config| {
        let store = file::open(folder.path(), config.shards, None, Clock::new(), &IdSource::system()).await;
        store.expect("a store")
    }));
    let database = Database::start(DatabaseKind::Postgres, None);
    check(Site::on_postgres(&database));
}

pub fn a_final_grant_counts_from_an_earlier_message(language: Language) {
    let mut site = Site::in_memory();
    let mut agent = site.waiter(language, 60_000);
    site.proxy.link.send_replace(Link::NoRequests);
    outlast(Duration::from_secs(1));
    site.hand_over();
    agent.expect_grant("it");
    let left_ms = lease_ms(&mut agent, "it");
    assert!(left_ms <= 0.98 * 60_000.0 - 1_000.0, "{left_ms}");
}

pub fn a_grant_that_is_read_late_is_renewed_before_the_work(language: Language) {
    let mut site = Site::in_memory();
    let mut agent = site.waiter(language, 9_000);
    agent.signal(Signal::STOP);
    site.hand_over();
    outlast(Duration::from_secs(3));
    site.proxy.link.send_replace(Link::NoRequests);
    agent.signal(Signal::CONT);

    outlast(Duration::from_secs(1));
    assert_eq!(agent.arrived_event(), None);
    site.proxy.link.send_replace(Link::Open);
    agent.expect_grant("it");
    agent.unlock("it");
}

/// The waiter reads its grant together with the loss, or only learns of the loss on a new connection.
pub fn a_waiter_that_misses_its_whole_lease_queues_again(language: Language) {
    for link in [Link::Open, Link::NoResponses] {
        let mut site = Site::in_memory();
        let mut agent = site.waiter(language, 3_000);
        agent.signal(Signal::STOP);
        site.proxy.link.send_replace(link);
        site.hand_over();
        let mut rival = Agent::start(Language::Rust, &site.server.endpoint);
        let token = rival.lock("rival", &site.key);
        rival.unlock("rival");

        if link == Link::NoResponses {
            site.proxy.cut();
            site.proxy.link.send_replace(Link::Open);
        }
        agent.signal(Signal::CONT);
        assert!(agent.expect_grant("it") > token);
    }
}

/// A standby may take over before the grant is sent, so a later heartbeat must not lengthen the client's lease (J4).
#[test]
fn a_heartbeat_does_not_renew_a_grant_that_is_not_sent_yet() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let mut site = Site::on_postgres(&database);
    let hello = v1::Hello {
        owner: "next".to_owned(),
        accepts_final_grants: true,
        ..v1::Hello::default()
    };
    site.runtime.block_on(async {
        let mut waiter = TestSession::open_with(&mut site.server.locks().await, hello).await;
        let request = waiter.send_calls([(7, lock_call(&site.key))]);
        waiter.next_event().await;
        site.faults.hold_all_commits();
        site.holder.send_calls([(2, unlock_call(&site.key, site.token))]);
        wait_until("the grant is decided", || !site.faults.held_commits().is_empty());

        waiter.send_heartbeat();
        assert_eq!(waiter.next_heartbeat_done().await.not_renewed, [7]);
        site.faults.release_all_commits();
        let (as_of, _) = waiter.next_grant(7).await;
        assert_eq!(as_of, request);
    });
}
