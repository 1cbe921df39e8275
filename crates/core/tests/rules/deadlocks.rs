//! Goal: deadlocks are reported as soon as they exist, and nothing else is (C3). The result is compared with what
//! happens when all owners that do not wait release their locks.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use ticketlock_core::Config;
use ticketlock_core::command::{Command, Reply, Unlock};
use ticketlock_core::deadlock::{DeadlockStep, WaitGraph};
use ticketlock_core::output::Event;
use ticketlock_core::types::{LockSpec, Mode, StreamKind, TicketId, Token};

use crate::harness::{SentEvent, ShardHarness, request};
use crate::proptest_config;

/// An owner that does one thing at a time.
#[derive(Default)]
struct Owner {
    held: Vec<(Arc<str>, Token)>,
    /// The key, the ticket and the stream of the request for which the owner waits.
    waiting: Option<(Arc<str>, TicketId, u64)>,
}

struct Owners {
    harness: ShardHarness,
    all: BTreeMap<Arc<str>, Owner>,
}

impl Owners {
    fn apply(&mut self, command: Command) -> Reply {
        let (reply, sent) = self.harness.apply(command);
        self.receive(sent);
        reply
    }

    fn receive(&mut self, sent: Vec<SentEvent>) {
        for (stream, event) in sent {
            let Event::Granted(granted) = event else { continue };
            for owner in self.all.values_mut() {
                if let Some((key, ..)) = owner.waiting.take_if(|(.., waiting)| *waiting == stream) {
                    owner.held.push((key, granted.token));
                }
            }
        }
    }

    /// Requests a key. Returns the deadlock that this causes.
    fn request(&mut self, name: &Arc<str>, key: &Arc<str>, mode: Mode) -> Option<Vec<DeadlockStep>> {
        let mut request = request(LockSpec {
            mode,
            ..LockSpec::exclusive(key.clone(), name.clone())
        });
        let stream = self.harness.new_stream(StreamKind::Plain);
        request.stream = Some(stream);
        self.all.entry(name.clone()).or_default().waiting = Some((key.clone(), TicketId::default(), stream.id.0));
        let Reply::Lock(Ok(Some(ticket))) = self.apply(Command::Lock(request)) else {
            panic!("the request was refused");
        };
        if let Some((_, waiting, _)) = &mut self.all.get_mut(name)?.waiting {
            *waiting = ticket;
        }
        let (shard, all) = (&self.harness.shard, &self.all);
        let graph = WaitGraph::collect(name, |owner| {
            let (key, ticket, _) = all.get(owner)?.waiting.as_ref()?;
            shard.blocked_request(key, *ticket)
        });
        graph.deadlock_of(name)
    }

    fn release_all(&mut self, name: &Arc<str>) {
        let owner = self.all.entry(name.clone()).or_default();
        for (key, token) in std::mem::take(&mut owner.held) {
            self.apply(Command::Unlock(Unlock {
                key,
                owner: name.clone(),
                token: Some(token),
                ..Unlock::default()
            }));
        }
    }

    /// Lets all owners that do not wait release their locks, until nothing changes. Returns those that still wait.
    fn stuck(&mut self) -> Vec<Arc<str>> {
        loop {
            let is_ready = |owner: &Owner| owner.waiting.is_none() && !owner.held.is_empty();
            let ready = self.all.iter().find(|(_, owner)| is_ready(owner));
            let Some((name, _)) = ready else { break };
            self.release_all(&name.clone());
        }
        let waiting = self.all.iter().filter(|(_, owner)| owner.waiting.is_some());
        waiting.map(|(name, _)| name.clone()).collect()
    }
}

/// Executes requests of random owners until there is a deadlock. If `ordered` is set, no owner requests a key that
/// comes before one of its own, so that there is none.
fn check(operations: &[(u8, u8, u8)], ordered: bool) {
    let mut owners = Owners {
        harness: ShardHarness::new(Config::default()),
        all: BTreeMap::new(),
    };

    for &(owner, key, mode) in operations {
        let (name, key): (Arc<str>, Arc<str>) = (format!("o{owner}").into(), format!("k{key}").into());
        let owner = owners.all.entry(name.clone()).or_default();
        if owner.waiting.is_some() {
            continue;
        }

        let is_next = owner.held.iter().all(|(held, _)| *held < key);
        let mode = match mode {
            0 => {
                owners.release_all(&name);
                continue;
            }
            // All requests for a key with permits have the same capacity.
            1..=3 if &*key == "k0" => Mode::Permits {
                permits: mode.into(),
                capacity: 3,
            },
            1 | 2 => Mode::Shared,
            _ => Mode::Exclusive,
        };
        if ordered && !is_next {
            continue;
        }

        if let Some(cycle) = owners.request(&name, &key, mode) {
            assert!(!ordered, "{cycle:?} is not a deadlock");
            let stuck = owners.stuck();
            assert_eq!(cycle[0].owner, name);
            for step in &cycle {
                assert!(stuck.contains(&step.owner), "{cycle:?} is not a deadlock");
            }
            return;
        }
    }

    assert_eq!(owners.stuck(), Vec::<Arc<str>>::new(), "a deadlock was not reported");
}

proptest! {
    #![proptest_config(proptest_config(2_000))]

    #[test]
    fn each_deadlock_is_reported(operations in vec((0..4_u8, 0..4_u8, 0..5_u8), 1..30)) {
        check(&operations, false);
    }

    #[test]
    fn ordered_requests_cause_no_report(operations in vec((0..4_u8, 0..4_u8, 0..5_u8), 1..40)) {
        check(&operations, true);
    }
}
