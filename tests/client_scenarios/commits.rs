//! Goal: a hand-over on the file store takes one commit, even if the former holder has queued again. A commit that
//! hangs only fails the calls that need it.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use test_support::faulty_store::{Faults, FaultyStore};
use test_support::programs::ticketlock_command;
use test_support::server::{TestServer, config, start_server_over};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::wait::wait_until;
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::file;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};

/// A client only relies on a longer lease than this after its acknowledgement was answered.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// A server whose commits the test controls, with a holder of the key `k`.
struct HeldKey {
    server: TestServer,
    faults: Faults,
    holder: TestSession,
    token: u64,
    _folder: TempDir,
}

impl HeldKey {
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(|config| config.core.ack_timeout = ACK_TIMEOUT);
        let store = file::open(folder.path(), config.shards, None, Clock::new(), &IdSource::system()).await;
        let faults = Faults::default();
        faults.keep_commit_order();
        let store = FaultyStore::new(store.expect("a store"), faults.clone());
        let server = start_server_over(Arc::new(store), config).await;

        let mut holder = TestSession::open(&mut server.locks().await, "first", 0).await;
        holder.send_calls([(1, lock_call("k"))]);
        let (_, granted) = holder.next_grant(1).await;
        Self {
            server,
            faults,
            holder,
            token: granted.fencing_token,
            _folder: folder,
        }
    }

    /// As soon as somebody waits, the holder unlocks and queues again. Only the commit of its unlock reaches the disk.
    fn hand_over(&mut self, runtime: &Runtime) {
        runtime.block_on(self.server.until_waiters("k", 1));
        self.faults.hold_all_commits();
        self.holder
            .send_calls([(2, unlock_call("k", self.token)), (3, lock_call("k"))]);
        wait_until("both calls have reached the store", || {
            self.faults.held_commits().len() == 2
        });
        assert!(
            self.faults
                .release_commit(self.server.service.shards().shard_of("k"), None)
        );
    }
}

pub fn lease_ms(agent: &mut Agent, name: &str) -> f64 {
    agent.ask(&format!("lease {name}"), "lease").parse().expect("a number")
}

pub fn a_hanging_disk_fails_calls_but_no_holder(language: Language) {
    let runtime = Runtime::new().expect("a runtime");
    let key = runtime.block_on(HeldKey::start());
    let mut command = language.agent(&key.server.endpoint);
    let mut agent = Agent::spawn(language, command.env("AGENT_TIMEOUT_MS", "8000"));
    // The time between its heartbeats is longer than a server may be silent.
    agent.ask("lock kept kept 9000 -", "granted");
    agent.ask("lock released released 600000 -", "granted");
    agent.ask("lock queued kept 600000 3000", "queued");

    key.faults.hold_all_commits();
    // Nobody works under these grants, so they must not block their keys afterwards.
    agent.send("lock tried tried 600000 0 min_hold=3600000");
    agent.send("lock limited limited 600000 1000 min_hold=3600000");
    agent.ask("unlock released", "failed");
    for name in ["queued", "tried", "limited"] {
        let (kind, value) = agent.next_event(name);
        assert!(["refused", "failed"].contains(&kind.as_str()), "{name} {kind} {value}");
    }

    // The first renewal may have begun before the calls have failed.
    for _ in 0..2 {
        let mut left_ms = lease_ms(&mut agent, "kept");
        wait_until("the lease is renewed", || {
            let before_ms = left_ms;
            left_ms = lease_ms(&mut agent, "kept");
            left_ms > before_ms
        });
    }

    key.faults.release_all_commits();
    agent.unlock("kept");
    let mut next = Agent::start(Language::Rust, &key.server.endpoint);
    for name in ["kept", "released", "tried", "limited"] {
        next.lock(name, name);
    }
}

pub fn a_hand_over_takes_one_commit(language: Language) {
    let runtime = Runtime::new().expect("a runtime");
    let mut key = runtime.block_on(HeldKey::start());
    let mut agent = Agent::start(language, &key.server.endpoint);
    // The grant of a job needs an acknowledgement.
    agent.ask("lock next k 30000 - record_run", "queued");
    key.hand_over(&runtime);

    agent.expect_grant("next");
    wait_until("the client has its full lease", || {
        lease_ms(&mut agent, "next") / 1_000.0 > ACK_TIMEOUT.as_secs_f64()
    });
    assert_eq!(key.faults.held_commits().len(), 1, "only the new request is left");
}

#[test]
fn a_hand_over_to_the_command_takes_one_commit() {
    let runtime = Runtime::new().expect("a runtime");
    let mut key = runtime.block_on(HeldKey::start());
    let commits_before = key.faults.commits_seen();
    let mut command = ticketlock_command();
    command.args(["lock", "k", "--wait", "60s", "--", "echo", "working"]);
    command.env("TICKETLOCK_ENDPOINT", &key.server.endpoint);
    let mut job = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    key.hand_over(&runtime);

    let first_line = BufReader::new(job.stdout.take().expect("piped")).lines().next();
    key.faults.release_all_commits();
    assert!(job.wait().expect("it ends").success());
    assert_eq!(first_line.expect("a line").expect("text"), "working");
    assert_eq!(
        key.faults.commits_seen() - commits_before,
        4,
        "two requests and two unlocks"
    );
}
