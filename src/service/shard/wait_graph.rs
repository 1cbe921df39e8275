//! Finds the keys for which the holders of a key wait, and the cycles among them. `why` and the overview both use this
//! search.
//!
//! A wait belongs to a holder if its request names the key as an enclosing lock. If one of the two says nothing about
//! that, the same owner is taken as a guess. `deadlock` has another search, because it refuses requests, and only for
//! owners that have asked for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Shard as Rules;
use ticketlock_core::options::EnclosingLocks;
use ticketlock_core::shard::scan::{KeyRef, TicketRef};
use ticketlock_core::types::{Mode, OnDisconnect, TicketId, Time};

use crate::config::ServerOptions;
use crate::config::limits::ENCLOSING_KEYS_MAX;

/// Bound: keys in a chain of waits.
const DEPTH_MAX: usize = 100;
/// Bound: waits that are followed from one owner, or from one enclosing lock.
const WAITS_MAX: usize = 100;
/// Bound: waiters of a key that are searched for nested requests.
const QUEUE_SEARCH_MAX: usize = 1_000;
/// The independent tasks of two programs often wait for each other's keys for a moment.
pub(super) const DEADLOCK_WAIT_MIN: Duration = Duration::from_secs(5);

/// A key with some of its holders and waiters.
pub(super) struct KeyTickets {
    key: Arc<str>,
    holders: Vec<Holder>,
    waiters: Vec<Waiter>,
    /// The grant of its first holder.
    held_since: Time,
    /// True if its waiters need not wait for a certain holder. Of several holders of permits, any can make room. Beside
    /// holders that are not exclusive, a waiter may only wait for a freeze.
    pub has_other_room: bool,
    /// True for the key of a leader, whose stand-ins wait all the time, beside their other work.
    is_permanent: bool,
}

struct Holder {
    owner: Arc<str>,
    /// True if the requests within this lock name it. A lock with only a lease can outlive its program, which then
    /// promises nothing.
    is_named_by_inner_requests: bool,
}

struct Waiter {
    owner: Arc<str>,
    ticket: TicketId,
    requested_at: Time,
    enclosing: Option<Arc<EnclosingLocks>>,
}

impl Waiter {
    /// False if its request says nothing about enclosing locks, or may have left out the outer ones.
    fn names_all_enclosing(&self) -> bool {
        let named = self.enclosing.as_ref();
        named.is_some_and(|locks| locks.keys.len() < ENCLOSING_KEYS_MAX)
    }
}

impl KeyTickets {
    /// Copies at most `tickets_max` holders of a key, and those of as many waiters that `counts` selects. It also
    /// copies nested requests from further back, because a deadlock on a busy key begins at the end of its queue.
    pub(super) fn read(
        rules: &Rules,
        options: &ServerOptions,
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

        let is_frozen = rules.freeze_of(key.name()).is_some();
        let has_other_room = match key.holders().next().map(|(spec, _)| spec.mode) {
            None | Some(Mode::Exclusive) => false,
            Some(Mode::Shared) => is_frozen,
            Some(Mode::Permits { .. }) => is_frozen || key.holders_total() > 1,
        };

        Self {
            key: Arc::clone(key.name()),
            holders: holders.collect(),
            waiters: waiters.collect(),
            held_since: key.holders().next().map(|(_, since)| since).unwrap_or_default(),
            has_other_room,
            is_permanent: options.is_permanent(key.name()),
        }
    }

    /// Returns a key without holders and waiters.
    pub(super) fn unused(key: &str) -> Self {
        Self {
            key: key.into(),
            holders: Vec::new(),
            waiters: Vec::new(),
            held_since: Time::default(),
            has_other_room: false,
            is_permanent: false,
        }
    }

    /// Returns the number of its holders and waiters.
    pub(super) fn tickets(&self) -> usize {
        self.holders.len() + self.waiters.len()
    }
}

/// A request that keeps the holder of an earlier key waiting.
#[derive(Clone, Copy)]
struct Wait<'a> {
    key: &'a KeyTickets,
    waiter: &'a Waiter,
    is_guess: bool,
}

impl Wait<'_> {
    /// Returns since when the request has waited for the present holder.
    fn since(&self) -> Time {
        self.waiter.requested_at.max(self.key.held_since)
    }
}

/// A key that a search has reached.
pub(super) struct Visit {
    pub key: Arc<str>,
    /// The owner and the ticket that wait for it. `None` for the first key.
    pub waiter: Option<(Arc<str>, TicketId)>,
    /// The number of keys between this one and the first.
    pub depth: usize,
    pub is_guess: bool,
}

/// Keys of which each has a holder that waits for the next one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Cycle {
    pub keys: Vec<Arc<str>>,
    /// True if this need not be a deadlock.
    pub is_guess: bool,
    /// The start of the last of its holds and waits, on the monotonic clock of the server.
    pub since: Time,
}

impl Cycle {
    /// Returns the cycle in which each of these waits is for the next key.
    fn of(waits: &[Wait<'_>], evidence: Evidence) -> Self {
        Self {
            keys: waits.iter().map(|wait| Arc::clone(&wait.key.key)).collect(),
            is_guess: evidence != Evidence::Certain,
            since: waits.iter().map(Wait::since).max().unwrap_or_default(),
        }
    }
}

/// The waits that a search follows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Certain,
    /// Those that have lasted for [`DEADLOCK_WAIT_MIN`] at this time, including guesses.
    Lasting(Time),
    Any,
}

/// The progress of the searches from several keys.
#[derive(Default)]
struct Search<'a> {
    seen: BTreeSet<Arc<str>>,
    /// The keys of the visits.
    reached: Vec<&'a KeyTickets>,
    visits: Vec<Visit>,
    cycles: Vec<Cycle>,
}

pub(super) struct WaitGraph<'a> {
    keys: &'a [KeyTickets],
    by_enclosing_key: BTreeMap<&'a str, Vec<Wait<'a>>>,
    by_owner: BTreeMap<&'a str, Vec<Wait<'a>>>,
}

impl<'a> WaitGraph<'a> {
    pub(super) fn new(keys: &'a [KeyTickets]) -> Self {
        let mut graph = Self {
            keys,
            by_enclosing_key: BTreeMap::new(),
            by_owner: BTreeMap::new(),
        };
        for key in keys {
            let holders = BTreeSet::from_iter(key.holders.iter().map(|holder| &holder.owner));
            for waiter in &key.waiters {
                let wait = |is_guess| Wait { key, waiter, is_guess };
                for outer in waiter.enclosing.iter().flat_map(|enclosing| &enclosing.keys) {
                    add_wait(graph.by_enclosing_key.entry(outer).or_default(), wait(false));
                }
                // An owner that waits for its own key is a program with several tasks.
                if !holders.contains(&waiter.owner) && !key.is_permanent {
                    add_wait(graph.by_owner.entry(&waiter.owner).or_default(), wait(true));
                }
            }
        }
        graph
    }

    /// Returns `first` and the keys for which its holders wait, each after the one that leads to it.
    pub(super) fn chain_from(&self, first: &'a KeyTickets) -> Vec<Visit> {
        let mut search = Search::default();
        self.search(first, Evidence::Any, &mut search);
        search.visits
    }

    /// Returns all certain cycles, and then the guessed ones that have lasted. No key is in two of them.
    pub(super) fn cycles(&self, now: Time) -> Vec<Cycle> {
        self.cycles_from(self.keys, now)
    }

    /// As [`cycles`](Self::cycles), for those that can be reached from these keys.
    pub(super) fn cycles_from(&self, first_keys: &'a [KeyTickets], now: Time) -> Vec<Cycle> {
        let mut possible = Search::default();
        for first in first_keys {
            self.search(first, Evidence::Any, &mut possible);
        }

        // A cycle counts even if only a guess or a new wait leads to it.
        let mut certain = Search::default();
        let mut lasting = Search::default();
        for first in possible.reached {
            self.search(first, Evidence::Certain, &mut certain);
            self.search(first, Evidence::Lasting(now), &mut lasting);
        }

        let mut cycles = Vec::new();
        let mut in_cycles = BTreeSet::new();
        for cycle in certain.cycles.into_iter().chain(lasting.cycles) {
            if !cycle.keys.iter().any(|key| in_cycles.contains(key)) {
                in_cycles.extend(cycle.keys.iter().cloned());
                cycles.push(cycle);
            }
        }
        cycles
    }

    /// Goes from `first` to the keys for which its holders wait, depth first.
    fn search(&self, first: &'a KeyTickets, evidence: Evidence, search: &mut Search<'a>) {
        // The keys from `first` to the present one, each with the wait that leads to it.
        let mut path: Vec<(&'a KeyTickets, Option<Wait<'a>>)> = Vec::new();
        let mut to_visit: Vec<(&'a KeyTickets, Option<Wait<'a>>, usize)> = vec![(first, None, 0)];
        while let Some((next, wait, depth)) = to_visit.pop() {
            path.truncate(depth);
            if let Some(start) = path.iter().position(|(earlier, _)| earlier.key == next.key) {
                let following = path.iter().skip(start + 1).filter_map(|(_, leading)| *leading);
                let waits = Vec::from_iter(wait.into_iter().chain(following));
                if waits.len() > 1 {
                    search.cycles.push(Cycle::of(&waits, evidence));
                }
                continue;
            }

            if depth >= DEPTH_MAX || !search.seen.insert(Arc::clone(&next.key)) {
                continue;
            }
            path.push((next, wait));
            search.reached.push(next);
            search.visits.push(Visit {
                key: Arc::clone(&next.key),
                waiter: wait.map(|wait| (Arc::clone(&wait.waiter.owner), wait.waiter.ticket)),
                depth,
                is_guess: wait.is_some_and(|wait| wait.is_guess),
            });

            for wait in self.waits_of_holders(next, evidence) {
                to_visit.push((wait.key, Some(wait), depth + 1));
            }
        }
    }

    /// Returns the requests for which the holders of a key wait. The certain ones come last, so that the search follows
    /// them first.
    fn waits_of_holders(&self, key: &KeyTickets, evidence: Evidence) -> Vec<Wait<'a>> {
        let mut waits: Vec<Wait<'a>> = Vec::new();
        if evidence != Evidence::Certain {
            for holder in &key.holders {
                let of_owner = self.by_owner.get(&*holder.owner).into_iter().flatten();
                let may_be_inner =
                    |wait: &&Wait<'_>| !wait.waiter.names_all_enclosing() || !holder.is_named_by_inner_requests;
                waits.extend(of_owner.filter(may_be_inner));
            }
        }
        if !key.holders.is_empty() && (evidence != Evidence::Certain || !key.has_other_room) {
            waits.extend(self.by_enclosing_key.get(&*key.key).into_iter().flatten());
        }
        if let Evidence::Lasting(now) = evidence {
            waits.retain(|wait| now.since(wait.since()) >= DEADLOCK_WAIT_MIN);
        }
        waits
    }
}

/// Adds a wait, unless the list is full, or its last one is for the same key and says the same about enclosing locks.
fn add_wait<'a>(waits: &mut Vec<Wait<'a>>, wait: Wait<'a>) {
    let is_repeated = waits.last().is_some_and(|last| {
        last.key.key == wait.key.key && last.waiter.names_all_enclosing() == wait.waiter.names_all_enclosing()
    });
    if waits.len() < WAITS_MAX && !is_repeated {
        waits.push(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Long after the holds and waits of [`key`] have begun.
    const NOW: Time = Time(u64::MAX / 2);

    /// Returns a key with one holder and one waiter. If `enclosing` is set, both are commands, and the waiter runs
    /// within these locks.
    fn key(name: &str, holder: &str, waiter: &str, enclosing: Option<&[&str]>) -> KeyTickets {
        let enclosing = enclosing.map(|keys| {
            let mut locks = EnclosingLocks::default();
            locks.keys = keys.iter().map(|key| Arc::from(*key)).collect();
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
            has_other_room: false,
            is_permanent: false,
        }
    }

    fn cycles(keys: &[KeyTickets]) -> Vec<String> {
        let describe = |cycle: &Cycle| cycle.keys.join(" ") + if cycle.is_guess { "?" } else { "" };
        WaitGraph::new(keys).cycles(NOW).iter().map(describe).collect()
    }

    /// Goal: each cycle is found once, without the keys that only lead to it. Chains, and owners with several tasks,
    /// are no deadlock.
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

    /// Goal: a call for very many keys cannot name its first ones, so their owner is taken as a guess.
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

    /// Goal: a new wait is no reason for a guess, and neither is a long wait in a queue that moves.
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

    /// Goal: the short holds of the same programs do not hide a cycle that lasts.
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

    /// Goal: a leader that waits for a key of its stand-in is in no deadlock, unless both have nested their locks.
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

    /// Goal: a cycle begins with the last of its own waits and grants. A key that only leads to it does not count.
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

    /// Goal: commands with the same owner only wait for each other if one runs within the lock of the other.
    #[test]
    fn only_nested_commands_are_certain() {
        let separate = [key("a", "one", "two", Some(&[])), key("b", "two", "one", Some(&[]))];
        assert_eq!(cycles(&separate), [""; 0]);

        let mut nested = [
            key("a", "one", "one", Some(&["b"])),
            key("b", "one", "one", Some(&["a"])),
        ];
        assert_eq!(cycles(&nested), ["a b"]);

        nested[0].has_other_room = true;
        assert_eq!(cycles(&nested), ["a b?"]);
    }
}
