//! Clients in all languages compete for the same locks, while their server is killed several times.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};

use test_support::cli_server::ServerProcess;
use ticketlock_client::platform::BootClock;
use ticketlock_history::{EventKind, Mode, UnlockAnswer};
use ticketlock_verify::{Random, Recorder};

use super::agent::{Agent, Language};

const LANGUAGES: [Language; 5] = [
    Language::Rust,
    Language::Python,
    Language::TypeScript,
    Language::Java,
    Language::Go,
];
const AGENTS: u32 = 10;
const KEYS: u64 = 3;
const KILLS: u32 = 3;
/// The number of grants before each kill, and after the last one.
const GRANTS: usize = 200;

/// No guarantee is violated, and nobody loses a lock or a position.
#[test]
fn all_clients_together_keep_the_guarantees() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().join("store").display());
    let mut server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let recorder = Arc::new(Recorder::new(Arc::new(BootClock)));
    let is_over = AtomicBool::new(false);
    let (granted, grants) = channel();
    std::thread::scope(|scope| {
        for (number, language) in (0..AGENTS).zip(LANGUAGES.into_iter().cycle()) {
            let (recorder, granted, endpoint) = (&recorder, granted.clone(), server.endpoint.clone());
            let is_over = &is_over;
            scope.spawn(move || {
                let mut agent = Agent::start(language, &endpoint);
                let random = Random::new(number.into());
                while !is_over.load(Ordering::Relaxed) {
                    use_lock(&mut agent, number, &random, recorder, &granted);
                }
            });
        }
        for _ in 0..KILLS {
            assert_eq!(grants.iter().take(GRANTS).count(), GRANTS);
            server = std::mem::replace(&mut server, ServerProcess::start()).kill_and_restart(&store);
        }
        assert_eq!(grants.iter().take(GRANTS).count(), GRANTS);
        is_over.store(true, Ordering::Relaxed);
    });
    let report = recorder.check_and_reset(true);
    assert!(report.violations.is_empty(), "{report:?}");
    assert_eq!(report.interruptions, 0);
}

/// Requests a lock, holds it for a moment, and releases it.
fn use_lock(agent: &mut Agent, number: u32, random: &Random, recorder: &Arc<Recorder>, granted: &Sender<()>) {
    let key = format!("key{}", random.below(KEYS)).into();
    let wait = if random.below(4) == 0 { "0" } else { "-" };
    let request = recorder.start_request(number, &key, Mode::Exclusive);
    agent.send(&format!("lock it {key} 30000 {wait}"));
    let mut is_queued = false;
    let token = loop {
        match agent.next_event("it") {
            (kind, _) if kind == "queued" => {
                is_queued = true;
                request.record(EventKind::Queued);
            }
            // On a busy machine, a restart can take longer than a new request waits for a server. The client then cancels it.
            (kind, problem) if kind == "failed" && !is_queued && is_unavailable(&problem) => {
                return request.record(EventKind::Leaving);
            }
            (kind, _) if kind == "refused" => return request.record(EventKind::Refused),
            (kind, token) if kind == "granted" => break token.parse().expect("a token"),
            other => panic!("{other:?}"),
        }
    };
    let valid_until = recorder.now();
    request.record(EventKind::Granted { token, valid_until });
    // An error means that the test has ended.
    let _ = granted.send(());
    let valid_until = recorder.now();
    assert!(agent.is_held("it"), "{:?}", agent.language);
    request.record(EventKind::StillHeld { valid_until });
    request.record(EventKind::Unlocking);
    agent.unlock("it");
    request.record(EventKind::Unlocked(UnlockAnswer::Released));
}

fn is_unavailable(problem: &str) -> bool {
    problem.contains("UNAVAILABLE") || problem.contains("DEADLINE_EXCEEDED")
}
