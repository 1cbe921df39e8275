//! Sorts, searches and counts all keys with a prefix. It only keeps the rows that were asked for.

use std::collections::VecDeque;

use ticketlock_core::Shard as Rules;
use ticketlock_core::shard::scan::KeyRef;
use ticketlock_core::types::LockSpec;

use super::{Service, ServiceError, shard};

/// Bound: holders and waiters of one key that a search compares.
const SEARCHED_TICKETS_MAX: usize = 1_000;
/// Bound: keys that are compared while a shard is locked.
const KEYS_AT_ONCE: usize = 1_024;
/// A server with more keys only counts the first ones of large folders.
const COUNTED_KEYS_MAX: u64 = 100_000;
/// The number of these keys in each shard.
const FOLDER_KEYS: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Key,
    Holder,
    LongestHeld,
    MostWaiters,
}

pub(crate) struct BrowseQuery<'a> {
    pub prefix: &'a str,
    /// A part of the key, or of the owner or the host of a ticket. Empty: any.
    pub search: &'a str,
    /// The whole owner or host of a ticket. Empty: any.
    pub client: &'a str,
    pub order: Order,
    pub is_reversed: bool,
    /// The number of rows from the first one on.
    pub rows: usize,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub keys: u64,
    pub holders: u64,
    pub waiters: u64,
}

/// A key, or the keys of a folder.
pub(crate) struct Row {
    rank: (u64, Box<str>),
    /// A key, or the prefix of a folder.
    pub name: Box<str>,
    pub is_folder: bool,
    pub counts: Counts,
}

#[derive(Default)]
pub(crate) struct Listing {
    pub rows: VecDeque<Row>,
    /// All keys that match.
    pub total: Counts,
    /// True if the counts leave out keys. No row is missing.
    pub is_partial: bool,
}

/// The progress through the folders of a shard.
#[derive(Default)]
struct FolderWalk {
    after: Option<String>,
    /// A lower bound for the rows that were passed.
    rows: usize,
}

impl Service {
    /// Returns the first rows. The keys are only combined into folders if they are sorted by name, without a search.
    pub(crate) async fn browse(&self, query: &BrowseQuery<'_>) -> Result<Listing, ServiceError> {
        let (mut listing, mut walk, shards) = (Listing::default(), None, u64::from(self.shards().get()));
        let scan = shard::scan(&self.shards, |rules, step| {
            let Some(step) = step.checked_sub(1) else {
                let keys = rules.scan_in_order(query.prefix, None, KEYS_AT_ONCE);
                if keys.len() < KEYS_AT_ONCE {
                    return (listing.add(query, keys), false);
                }
                let is_large = rules.totals().keys * shards > COUNTED_KEYS_MAX;
                walk = (is_large && query.has_folders() && !query.is_reversed).then(FolderWalk::default);
                return (keys.len(), true);
            };
            if let Some(walk) = &mut walk {
                return listing.walk_folders(query, rules, walk);
            }
            let keys = rules.scan(step * KEYS_AT_ONCE..(step + 1) * KEYS_AT_ONCE);
            keys.map_or((0, false), |keys| (listing.add(query, keys), true))
        });
        scan.await.map(|()| listing)
    }
}

impl Listing {
    /// Returns the number of keys and tickets that were compared.
    fn add<'a>(&mut self, query: &BrowseQuery<'_>, keys: impl IntoIterator<Item = KeyRef<'a>>) -> usize {
        let mut compared = 0;
        for key in keys {
            compared += 1;
            if key.name().starts_with(query.prefix) && query.matches(key, &mut compared) {
                self.total.add(key);
                query.add_row(&mut self.rows, key);
            }
        }
        compared
    }

    /// Adds the next few keys. If all of them are in one folder, it skips the rest of that.
    fn walk_folders(&mut self, query: &BrowseQuery<'_>, rules: &Rules, walk: &mut FolderWalk) -> (usize, bool) {
        self.is_partial = true;
        let keys = rules.scan_in_order(query.prefix, walk.after.as_deref(), FOLDER_KEYS);
        let mut names = Vec::from_iter(keys.iter().map(|it| query.folder_of(it.name()).unwrap_or(it.name())));
        names.dedup();
        let Some(last) = keys.last().map(|it| it.name().to_string()) else {
            return (0, false);
        };
        let folder = query.folder_of(&last).filter(|_| names.len() == 1);
        let end_of_folder = folder.map(|it| format!("{it}{}", char::MAX)).filter(|it| *it > last);
        // Otherwise, the last row can continue in the next step.
        walk.rows += names.len() - usize::from(end_of_folder.is_none());
        walk.after = end_of_folder.or(Some(last));
        (self.add(query, keys), walk.rows < query.rows)
    }
}

impl BrowseQuery<'_> {
    fn has_filter(&self) -> bool {
        !self.search.is_empty() || !self.client.is_empty()
    }

    fn has_folders(&self) -> bool {
        self.order == Order::Key && !self.has_filter()
    }

    fn matches(&self, key: KeyRef<'_>, compared: &mut usize) -> bool {
        let has_name = !self.has_filter() || key.name().contains(self.search);
        if has_name && self.client.is_empty() {
            return true;
        }
        let tickets = key.holders().chain(key.waiters()).take(SEARCHED_TICKETS_MAX);
        tickets.inspect(|_| *compared += 1).any(|(spec, _)| {
            let names = [Some(&*spec.owner), host_of(spec)].into_iter().flatten();
            (self.client.is_empty() || names.clone().any(|it| it == self.client))
                && (has_name || names.clone().any(|it| it.contains(self.search)))
        })
    }

    /// Rows are sorted by this, and then by their names.
    fn rank_of<'a>(&self, key: KeyRef<'a>) -> (u64, &'a str) {
        let first = || key.holders().next();
        match self.order {
            Order::Key => (0, ""),
            Order::Holder => first().map_or((1, ""), |(spec, _)| (0, &spec.owner)),
            Order::LongestHeld => (first().map_or(u64::MAX, |(_, since)| since.0), ""),
            Order::MostWaiters => (u64::MAX - key.waiters_total(), ""),
        }
    }

    fn folder_of<'a>(&self, key: &'a str) -> Option<&'a str> {
        let rest = key.get(self.prefix.len()..).filter(|_| self.has_folders())?;
        key.get(..=self.prefix.len() + rest.bytes().position(|byte| byte == b'/')?)
    }

    /// A row that was pushed out never returns, so the counts of the remaining folders are complete.
    fn add_row(&self, rows: &mut VecDeque<Row>, key: KeyRef<'_>) {
        let (rank, folder) = (self.rank_of(key), self.folder_of(key.name()));
        let (name, is_folder) = (folder.unwrap_or(key.name()), folder.is_some());
        let compare = |row: &Row| {
            let order = ((row.rank.0, &*row.rank.1), &*row.name).cmp(&(rank, name));
            if self.is_reversed { order.reverse() } else { order }
        };
        if rows.len() >= self.rows && rows.back().is_some_and(|last| compare(last).is_lt()) {
            return;
        }
        let at = rows.binary_search_by(compare).unwrap_or_else(|at| {
            let row = Row {
                rank: (rank.0, rank.1.into()),
                name: name.into(),
                is_folder,
                counts: Counts::default(),
            };
            rows.insert(at, row);
            at
        });
        rows.get_mut(at).into_iter().for_each(|row| row.counts.add(key));
        rows.truncate(self.rows);
    }
}

impl Counts {
    fn add(&mut self, key: KeyRef<'_>) {
        self.keys += 1;
        self.holders += key.holders_total();
        self.waiters += key.waiters_total();
    }
}

fn host_of(spec: &LockSpec) -> Option<&str> {
    spec.metadata.iter().find(|(name, _)| name == "host").map(|it| &*it.1)
}
