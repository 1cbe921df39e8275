//! The wait-for graph: finds the keys that a key's holders are waiting for, and the cycles among them. Both `why` and
//! the overview use it.
//!
//! A waiting request is attributed to a key's holder if it lists that key as an enclosing lock. If either the waiter or
//! the holder does not report enclosing locks, a matching owner name links them as a *guess*. The `deadlock` module has
//! a separate search, because it rejects requests, and only for owners that opted in.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::options::EnclosingLocks;
use ticketlock_core::shard::reads::scan::{KeyRef, TicketRef};
use ticketlock_core::types::{Mode, OnDisconnect, TicketId, Time};

use crate::config::ServerConfig;
use crate::config::limits::ENCLOSING_KEYS_MAX;

/// Bound: the depth of a wait chain, in keys.
const DEPTH_MAX: usize = 100;
/// Bound: how many waiting requests the graph records for each owner and for each enclosing lock. Also limits the
/// nested requests that `KeyTickets::read` adds from further back in a key's queue.
const WAITS_MAX: usize = 100;
/// Bound: waiters per key that are searched for nested requests.
const QUEUE_SEARCH_MAX: usize = 1_000;
/// How long a wait must last before it suggests a deadlock. Independent tasks in two applications often wait briefly
/// for each other's keys.
pub(super) const DEADLOCK_WAIT_MIN: Duration = Duration::from_secs(5);

/// A key with some of its holders and waiters.
pub(super) struct KeyTickets {
    key: Arc<str>,
    holders: Vec<Holder>,
    waiters: Vec<Waiter>,
    /// When the key's oldest holder was granted the lock.
    held_since: Time,
    /// True if the waiters do not necessarily depend on one particular holder. Either the key is a semaphore with
    /// several holders, any of which can free permits, or it has non-exclusive holders and is frozen, so a waiter may
    /// be blocked only by the freeze.
    pub has_other_way_to_unblock: bool,
    /// True for a key that is held indefinitely, as in leader election. The other candidates wait for it all the time,
    /// which does not block their other work.
    is_permanent: bool,
}

struct Holder {
    owner: Arc<str>,
    /// True if requests nested inside this lock are known to list it as an enclosing lock. Always false with the
    /// `LEASE` policy, because such a lock can outlive the process that made this promise.
    is_named_by_inner_requests: bool,
}

struct Waiter {
    owner: Arc<str>,
    ticket: TicketId,
    requested_at: Time,
    enclosing: Option<Arc<EnclosingLocks>>,
}

impl Waiter {
    /// Returns false if the request does not report enclosing locks, or if its list is full and may omit the outermost
    /// ones.
    fn names_all_enclosing(&self) -> bool {
        let named = self.enclosing.as_ref();
        named.is_some_and(|locks| locks.keys.len() < ENCLOSING_KEYS_MAX)
    }
}

impl KeyTickets {
    /// Copies a key's first `tickets_max` holders and waiters, keeping only the waiters that match `counts`. Also
    /// includes nested requests from further back in the queue, because on a busy key, the request that causes a
    /// deadlock starts at the tail.
    pub(super) fn read(
        config: &ServerConfig,
        key: KeyRef<'_>,
        tickets_max: usize,
        counts: impl Fn(&TicketRef<'_>) -> bool,
    ) -> Self {
        let holders = key.holding_tickets().take(tickets_max).map(|holder| Holder {
            owner: Arc::clone(&holder.spec().owner),
            is_named_by_inner_requests: holder.enclosing().is_some()
                && holder.spec().on_disconnect != OnDisconnect::Lease,
        });
        let is_nested = |waiter: &TicketRef<'_>| waiter.enclosing().is_some_and(|locks| !locks.keys.is_empty());
        let further_back = key.waiting_tickets().take(QUEUE_SEARCH_MAX).skip(tickets_max);
        let nested = further_back.filter(is_nested).take(WAITS_MAX);
        let waiters = key.waiting_tickets().take(tickets_max).chain(nested).filter(counts);
        let waiters = waiters.map(|waiter| Waiter {
            owner: Arc::clone(&waiter.spec().owner),
            ticket: waiter.id(),
            requested_at: waiter.requested_at(),
            enclosing: waiter.enclosing().cloned(),
        });

        let is_frozen = key.is_frozen();
        let has_other_way_to_unblock = match key.holders().next().map(|(spec, _)| spec.mode) {
            None | Some(Mode::Exclusive) => false,
            Some(Mode::Shared) => is_frozen,
            Some(Mode::Permits { .. }) => is_frozen || key.holders_total() > 1,
        };

        Self {
            key: Arc::clone(key.name()),
            holders: holders.collect(),
            waiters: waiters.collect(),
            held_since: key.holders().next().map(|(_, since)| since).unwrap_or_default(),
            has_other_way_to_unblock,
            is_permanent: config.is_permanent(key.name()),
        }
    }

    /// Returns a key with no holders or waiters.
    pub(super) fn unused(key: &str) -> Self {
        Self {
            key: key.into(),
            holders: Vec::new(),
            waiters: Vec::new(),
            held_since: Time::default(),
            has_other_way_to_unblock: false,
            is_permanent: false,
        }
    }

    /// Returns the number of holders and waiters that were copied.
    pub(super) fn tickets(&self) -> usize {
        self.holders.len() + self.waiters.len()
    }
}

/// A key in the graph.
#[derive(Clone, Copy)]
struct Node<'a> {
    key: &'a KeyTickets,
    /// The key's index in the graph's `keys`. A search follows up to `WAITS_MAX` edges per holder, which is too many to
    /// compare keys by name.
    index: usize,
}

/// An edge in the graph: a waiting request for the key of `node`, attributed to the holder of another key.
#[derive(Clone, Copy)]
struct Wait<'a> {
    node: Node<'a>,
    waiter: &'a Waiter,
    is_guess: bool,
}

impl Wait<'_> {
    /// Returns when the request started waiting for the key's current holder.
    fn since(&self) -> Time {
        self.waiter.requested_at.max(self.node.key.held_since)
    }
}

/// A key that a search has reached.
pub(super) struct Visit {
    pub key: Arc<str>,
    /// The owner and ticket of the waiting request that led to this key. `None` for the first key.
    pub waiter: Option<(Arc<str>, TicketId)>,
    /// The distance from the first key, which has depth 0.
    pub depth: usize,
    pub is_guess: bool,
}

/// A cycle of keys, each of which has a holder that is waiting for the next key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cycle {
    pub keys: Vec<Arc<str>>,
    /// True if the cycle may not be a real deadlock.
    pub is_guess: bool,
    /// When the most recent hold or wait in the cycle started, on the server's monotonic clock.
    pub since: Time,
}

impl Cycle {
    /// Builds a cycle from its edges, which must be in order.
    fn of(waits: &[Wait<'_>], evidence: Evidence) -> Self {
        Self {
            keys: waits.iter().map(|wait| Arc::clone(&wait.node.key.key)).collect(),
            is_guess: evidence != Evidence::Certain,
            since: waits.iter().map(Wait::since).max().unwrap_or_default(),
        }
    }
}

/// Which waits a search follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Certain,
    /// Waits that have lasted at least [`DEADLOCK_WAIT_MIN`] as of this time, including guesses.
    LongLived(Time),
    /// All waits. Such a search only finds the reachable keys, and records no cycles.
    Any,
}

/// A key, and how a search got there.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    node: Node<'a>,
    /// The wait that leads to the key. `None` for the first key.
    wait: Option<Wait<'a>>,
    depth: usize,
}

/// How far a search has got with a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Unseen,
    /// The key is on the current path, at this depth.
    OnPath(usize),
    /// The search has followed all waits of the key's holders.
    Done,
}

/// The state shared by searches that start from different keys.
struct Search<'a> {
    /// One entry per node index.
    progress: Vec<Progress>,
    reached: Vec<Arrival<'a>>,
    cycles: Vec<Cycle>,
}

impl<'a> Search<'a> {
    fn new(graph: &WaitGraph<'a>) -> Self {
        Self {
            progress: vec![Progress::Unseen; graph.keys.len()],
            reached: Vec::new(),
            cycles: Vec::new(),
        }
    }

    fn progress_of(&self, node: Node<'_>) -> Progress {
        self.progress.get(node.index).copied().unwrap_or(Progress::Unseen)
    }

    fn set_progress(&mut self, node: Node<'_>, progress: Progress) {
        if let Some(entry) = self.progress.get_mut(node.index) {
            *entry = progress;
        }
    }

    /// Shortens `path` to `depth` keys. The search is done with the others.
    fn backtrack(&mut self, path: &mut Vec<Arrival<'a>>, depth: usize) {
        for left in path.drain(depth..) {
            self.set_progress(left.node, Progress::Done);
        }
    }
}

pub(super) struct WaitGraph<'a> {
    keys: &'a [KeyTickets],
    /// The index of each name in `keys`.
    indexes: HashMap<&'a str, usize>,
    by_enclosing_key: BTreeMap<&'a str, Vec<Wait<'a>>>,
    by_owner: BTreeMap<&'a str, Vec<Wait<'a>>>,
}

impl<'a> WaitGraph<'a> {
    pub(super) fn new(keys: &'a [KeyTickets]) -> Self {
        let mut graph = Self {
            keys,
            indexes: keys.iter().map(|key| &*key.key).zip(0..).collect(),
            by_enclosing_key: BTreeMap::new(),
            by_owner: BTreeMap::new(),
        };
        for key in keys {
            let node = graph.node_of(key);
            let holders = BTreeSet::from_iter(key.holders.iter().map(|holder| &holder.owner));
            for waiter in &key.waiters {
                let wait = |is_guess| Wait { node, waiter, is_guess };
                for outer in waiter.enclosing.iter().flat_map(|enclosing| &enclosing.keys) {
                    add_wait(graph.by_enclosing_key.entry(outer).or_default(), wait(false));
                }
                // Do not guess for permanent keys, or if the owner also holds this key, which indicates an application
                // with several tasks.
                if !holders.contains(&waiter.owner) && !key.is_permanent {
                    add_wait(graph.by_owner.entry(&waiter.owner).or_default(), wait(true));
                }
            }
        }
        graph
    }

    /// Returns the node of a key. The first key of a search need not be in the graph. Its index is then out of range,
    /// which is harmless because no wait leads back to it.
    fn node_of(&self, key: &'a KeyTickets) -> Node<'a> {
        let index = self.indexes.get(&*key.key).copied().unwrap_or(usize::MAX);
        Node { key, index }
    }

    /// Returns `first` and the keys that its holders are waiting for, transitively, in depth-first order.
    pub(super) fn chain_from(&self, first: &'a KeyTickets) -> Vec<Visit> {
        let mut search = Search::new(self);
        self.search(self.node_of(first), Evidence::Any, &mut search);
        let visits = search.reached.into_iter().map(|Arrival { node, wait, depth }| Visit {
            key: Arc::clone(&node.key.key),
            waiter: wait.map(|wait| (Arc::clone(&wait.waiter.owner), wait.waiter.ticket)),
            depth,
            is_guess: wait.is_some_and(|wait| wait.is_guess),
        });
        visits.collect()
    }

    /// Returns the certain cycles, followed by the guessed ones that have lasted at least `DEADLOCK_WAIT_MIN`. No key
    /// appears in more than one cycle.
    pub(super) fn cycles(&self, now: Time) -> Vec<Cycle> {
        self.cycles_from(self.keys, now)
    }

    /// Like [`cycles`](Self::cycles), but returns only the cycles reachable from `first_keys`.
    pub(super) fn cycles_from(&self, first_keys: &'a [KeyTickets], now: Time) -> Vec<Cycle> {
        let mut possible = Search::new(self);
        for first in first_keys {
            self.search(self.node_of(first), Evidence::Any, &mut possible);
        }

        // Search again from every reachable key: a cycle counts even if only a guessed or recent wait leads to it.
        let mut certain = Search::new(self);
        let mut long_lived = Search::new(self);
        for first in possible.reached {
            self.search(first.node, Evidence::Certain, &mut certain);
            self.search(first.node, Evidence::LongLived(now), &mut long_lived);
        }

        let mut cycles = Vec::new();
        let mut in_cycles = BTreeSet::new();
        for cycle in certain.cycles.into_iter().chain(long_lived.cycles) {
            if !cycle.keys.iter().any(|key| in_cycles.contains(key)) {
                in_cycles.extend(cycle.keys.iter().cloned());
                cycles.push(cycle);
            }
        }
        cycles
    }

    /// Runs a depth-first search from `first`, following each key to the keys that its holders are waiting for.
    fn search(&self, first: Node<'a>, evidence: Evidence, search: &mut Search<'a>) {
        // The keys from `first` to the current one.
        let mut path: Vec<Arrival<'a>> = Vec::new();
        let mut to_visit = vec![Arrival {
            node: first,
            wait: None,
            depth: 0,
        }];
        while let Some(next) = to_visit.pop() {
            search.backtrack(&mut path, next.depth);
            match search.progress_of(next.node) {
                Progress::OnPath(start) if evidence != Evidence::Any && start + 1 < path.len() => {
                    let following = path.iter().skip(start + 1).filter_map(|step| step.wait);
                    let waits = Vec::from_iter(next.wait.into_iter().chain(following));
                    search.cycles.push(Cycle::of(&waits, evidence));
                }
                Progress::Unseen if next.depth < DEPTH_MAX => {
                    search.set_progress(next.node, Progress::OnPath(next.depth));
                    search.reached.push(next);
                    path.push(next);

                    for wait in self.waits_of_holders(next.node.key, evidence, search) {
                        to_visit.push(Arrival {
                            node: wait.node,
                            wait: Some(wait),
                            depth: next.depth + 1,
                        });
                    }
                }
                _ => {}
            }
        }
        search.backtrack(&mut path, 0);
    }

    /// Returns the waiting requests attributed to the holders of `key`, except those for keys that `search` is done
    /// with. The certain ones come last, so that the search pops them off its stack first.
    fn waits_of_holders(&self, key: &KeyTickets, evidence: Evidence, search: &Search<'a>) -> Vec<Wait<'a>> {
        let is_open = |wait: &&Wait<'_>| search.progress_of(wait.node) != Progress::Done;
        let mut waits: Vec<Wait<'a>> = Vec::new();
        if evidence != Evidence::Certain {
            for holder in &key.holders {
                let Some(of_owner) = self.by_owner.get(&*holder.owner) else {
                    continue;
                };
                let may_be_inner =
                    |wait: &&Wait<'_>| !wait.waiter.names_all_enclosing() || !holder.is_named_by_inner_requests;
                waits.extend(of_owner.iter().filter(is_open).filter(may_be_inner));
            }
        }
        if !key.holders.is_empty() && (evidence != Evidence::Certain || !key.has_other_way_to_unblock) {
            let nested = self.by_enclosing_key.get(&*key.key).into_iter().flatten();
            waits.extend(nested.filter(is_open));
        }
        if let Evidence::LongLived(now) = evidence {
            waits.retain(|wait| now.since(wait.since()) >= DEADLOCK_WAIT_MIN);
        }
        waits
    }
}

/// Appends `wait`, unless the list is full or the wait is redundant: the previous entry has the same key and the same
/// `names_all_enclosing` result.
fn add_wait<'a>(waits: &mut Vec<Wait<'a>>, wait: Wait<'a>) {
    let is_redundant = waits.last().is_some_and(|last| {
        last.node.index == wait.node.index && last.waiter.names_all_enclosing() == wait.waiter.names_all_enclosing()
    });
    if waits.len() < WAITS_MAX && !is_redundant {
        waits.push(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time long after the holds and waits created by [`key`] have started.
    const NOW: Time = Time(u64::MAX / 2);

    /// Returns a key with one holder and one waiter. If `enclosing` is set, both report enclosing locks, as the CLI
    /// does, and the waiter is nested inside these locks.
    fn key(name: &str, holder: &str, waiter: &str, enclosing: Option<&[&str]>) -> KeyTickets {
        let enclosing = enclosing.map(|keys| {
            let locks = EnclosingLocks {
                keys: keys.iter().map(|key| Arc::from(*key)).collect(),
            };
            Arc::new(locks)
        });
        KeyTickets {
            key: name.into(),
            holders: vec![Holder {
                owner: holder.into(),
                is_named_by_inner_requests: enclosing.is_some(),
            }],
            waiters: vec![Waiter {
                owner: waiter.into(),
                ticket: TicketId(1),
                requested_at: Time::default(),
                enclosing,
            }],
            held_since: Time::default(),
            has_other_way_to_unblock: false,
            is_permanent: false,
        }
    }

    fn cycles(keys: &[KeyTickets]) -> Vec<String> {
        let describe = |cycle: &Cycle| cycle.keys.join(" ") + if cycle.is_guess { "?" } else { "" };
        WaitGraph::new(keys).cycles(NOW).iter().map(describe).collect()
    }

    /// Goal: each cycle is reported once, without the keys that merely lead to it. Neither an acyclic wait chain nor an
    /// owner with several tasks is a deadlock.
    #[test]
    fn cycles_of_owners_are_guesses() {
        let keys = [
            ("before", "ann", "eve"),
            ("a", "ann", "bob"),
            ("b", "bob", "ann"),
            ("chain", "dan", "fay"),
            ("own/1", "app", "app"),
            ("own/2", "app", "app"),
            ("x", "p", "r"),
            ("y", "q", "p"),
            ("z", "r", "q"),
        ];
        let keys = keys.map(|(name, holder, waiter)| key(name, holder, waiter, None));
        assert_eq!(cycles(&keys), ["b a?", "x y z?"]);
    }

    /// Goal: a call that locks very many keys cannot list the first ones as enclosing locks, so the search falls back
    /// to guessing by owner.
    #[test]
    fn a_full_list_of_enclosing_locks_may_lack_some() {
        let crossed = |named: &[&str]| {
            [
                key("a", "ann", "bob", Some(&["b"])),
                key("b", "bob", "ann", Some(named)),
            ]
        };
        assert_eq!(cycles(&crossed(&["inner"; ENCLOSING_KEYS_MAX - 1])), [""; 0]);
        assert_eq!(cycles(&crossed(&["inner"; ENCLOSING_KEYS_MAX])), ["a b?"]);
    }

    /// Goal: no cycle is guessed from a recent wait, or from a long wait in a queue that is making progress.
    #[test]
    fn a_guess_needs_waits_and_holds_that_have_lasted() {
        let crossed = || [key("a", "ann", "bob", None), key("b", "bob", "ann", None)];
        assert_eq!(cycles(&crossed()), ["a b?"]);

        let mut new_wait = crossed();
        for waiter in &mut new_wait[0].waiters {
            waiter.requested_at = NOW;
        }
        assert_eq!(cycles(&new_wait), [""; 0]);

        let mut new_hold = crossed();
        new_hold[0].held_since = NOW;
        assert_eq!(cycles(&new_hold), [""; 0]);
    }

    /// Goal: short holds by the same owners do not hide a long-lived cycle.
    #[test]
    fn a_new_cycle_hides_no_lasting_one() {
        let mut keys = [
            key("a", "ann", "bob", None),
            key("b", "bob", "ann", None),
            key("busy", "bob", "ann", None),
        ];
        keys[2].held_since = NOW;
        assert_eq!(cycles(&keys), ["a b?"]);
    }

    /// Goal: a leader that waits for a key held by another candidate is not deadlocked, unless both have nested their
    /// locks.
    #[test]
    fn a_stand_in_is_not_guessed_to_be_blocked() {
        let mut replicas = [key("leader", "one", "two", None), key("a", "two", "one", None)];
        replicas[0].is_permanent = true;
        assert_eq!(cycles(&replicas), [""; 0]);

        let mut nested = [
            key("leader", "one", "two", Some(&["a"])),
            key("a", "two", "one", Some(&["leader"])),
        ];
        nested[0].is_permanent = true;
        assert_eq!(cycles(&nested), ["leader a"]);
    }

    /// Goal: a cycle's age counts from its most recent wait or grant. A key that merely leads to the cycle does not
    /// affect it.
    #[test]
    fn a_cycle_is_as_old_as_its_last_part() {
        let keys = [
            ("before", "ann", "eve", 90),
            ("a", "ann", "bob", 10),
            ("b", "bob", "ann", 20),
        ];
        let mut keys = keys.map(|(name, holder, waiter, requested_at)| {
            let mut key = key(name, holder, waiter, None);
            for waiter in &mut key.waiters {
                waiter.requested_at = Time(requested_at);
            }
            key
        });
        let starts =
            |keys: &[KeyTickets]| Vec::from_iter(WaitGraph::new(keys).cycles(NOW).iter().map(|cycle| cycle.since));
        assert_eq!(starts(&keys), [Time(20)]);

        keys[1].held_since = Time(30);
        assert_eq!(starts(&keys), [Time(30)]);
    }

    /// Goal: requests that report enclosing locks are linked only if one is nested inside the other's lock. A matching
    /// owner is not enough.
    #[test]
    fn only_nested_commands_are_certain() {
        let separate = [key("a", "one", "two", Some(&[])), key("b", "two", "one", Some(&[]))];
        assert_eq!(cycles(&separate), [""; 0]);

        let mut nested = [
            key("a", "one", "one", Some(&["b"])),
            key("b", "one", "one", Some(&["a"])),
        ];
        assert_eq!(cycles(&nested), ["a b"]);

        nested[0].has_other_way_to_unblock = true;
        assert_eq!(cycles(&nested), ["a b?"]);
    }
}
