//! Sorts, searches and counts all keys with a prefix. It only keeps the rows that were asked for.

mod jobs;

use std::collections::VecDeque;

use ticketlock_core::Shard as Rules;
use ticketlock_core::shard::scan::KeyRef;
use ticketlock_core::types::LockSpec;

use super::Service;
use super::prefix_set::PrefixSet;
use super::shard::{self, ScanStep};
use crate::status::ApiError;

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
    /// The folder whose rows are listed.
    pub prefix: &'a str,
    /// The keys that count. All of them begin with `prefix`.
    pub selected: &'a PrefixSet,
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
    /// The parts of its [`Rank`].
    rank_number: u64,
    rank_text: Box<str>,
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

/// Rows are sorted by this, and then by their names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    number: u64,
    text: &'a str,
}

/// The progress through the folders of a shard.
#[derive(Default)]
struct FolderWalk {
    /// The walk continues after this key.
    after: Option<String>,
    /// A lower bound for the rows that were passed.
    rows: usize,
}

impl Service {
    /// Returns the first rows. The keys are only combined into folders if they are sorted by name, without a search.
    pub(crate) async fn browse(&self, query: &BrowseQuery<'_>) -> Result<Listing, ApiError> {
        let mut listing = Listing::default();
        let mut walk = None;
        let shards = u64::from(self.shards().get());
        let scan = shard::scan(&self.shards, |rules, step| {
            // The first step adds all keys of a shard if there are few. Otherwise it only decides how the further steps
            // read them.
            if step == 0 {
                let keys = query.selected.keys_in(rules, None, KEYS_AT_ONCE);
                if keys.len() < KEYS_AT_ONCE {
                    return ScanStep::last(listing.add(query, keys));
                }
                let is_large = rules.totals().keys * shards > COUNTED_KEYS_MAX;
                walk = if is_large && query.has_folders() && !query.is_reversed {
                    Some(FolderWalk::default())
                } else {
                    None
                };
                return ScanStep::more(keys.len());
            }

            if let Some(walk) = &mut walk {
                return listing.walk_folders(query, rules, walk);
            }
            let start = (step - 1) * KEYS_AT_ONCE;
            match rules.scan(start..start + KEYS_AT_ONCE) {
                Some(keys) => ScanStep::more(listing.add(query, keys)),
                None => ScanStep::last(0),
            }
        });

        scan.await?;
        Ok(listing)
    }
}

impl Listing {
    /// Adds the keys that match the query. Returns the number of keys and tickets that were compared.
    fn add<'a>(&mut self, query: &BrowseQuery<'_>, keys: impl IntoIterator<Item = KeyRef<'a>>) -> usize {
        let mut compared = 0;
        for key in keys {
            compared += 1;
            if query.selected.contains(key.name()) && query.matches(key, &mut compared) {
                self.total.add(key);
                query.add_row(&mut self.rows, key);
            }
        }
        compared
    }

    /// Adds the next few keys. If all of them are in one folder, it skips the rest of that folder.
    fn walk_folders(&mut self, query: &BrowseQuery<'_>, rules: &Rules, walk: &mut FolderWalk) -> ScanStep {
        self.is_partial = true;
        let keys = query.selected.keys_in(rules, walk.after.as_deref(), FOLDER_KEYS);
        let Some(last) = keys.last().map(|key| key.name().to_string()) else {
            return ScanStep::last(0);
        };

        let mut row_names: Vec<&str> = keys
            .iter()
            .map(|key| query.folder_of(key.name()).unwrap_or(key.name()))
            .collect();
        row_names.dedup();
        let end_of_folder = query.folder_of(&last).map(|folder| format!("{folder}{}", char::MAX));
        match end_of_folder {
            Some(end) if row_names.len() == 1 && end > last => {
                walk.rows += 1;
                walk.after = Some(end);
            }
            _ => {
                // The last row can continue in the next step, so it does not count yet.
                walk.rows += row_names.len() - 1;
                walk.after = Some(last);
            }
        }

        ScanStep {
            compared: self.add(query, keys),
            has_more: walk.rows < query.rows,
        }
    }
}

impl BrowseQuery<'_> {
    fn has_filter(&self) -> bool {
        !self.search.is_empty() || !self.client.is_empty()
    }

    fn has_folders(&self) -> bool {
        self.order == Order::Key && !self.has_filter()
    }

    /// Returns true if a key matches the search and the client. Adds the number of tickets that it has checked to
    /// `compared`.
    fn matches(&self, key: KeyRef<'_>, compared: &mut usize) -> bool {
        let is_key_found = !self.has_filter() || key.name().contains(self.search);
        if is_key_found && self.client.is_empty() {
            return true;
        }
        for (spec, _) in key.holders().chain(key.waiters()).take(SEARCHED_TICKETS_MAX) {
            *compared += 1;
            let names = [Some(&*spec.owner), host_of(spec)];
            let is_client = self.client.is_empty() || names.contains(&Some(self.client));
            if is_client && (is_key_found || names.iter().flatten().any(|name| name.contains(self.search))) {
                return true;
            }
        }
        false
    }

    /// Returns the rank of a key in the requested order. In the orders by holder, keys without one come last.
    fn rank_of<'a>(&self, key: KeyRef<'a>) -> Rank<'a> {
        let by_number = |number| Rank { number, text: "" };
        match self.order {
            Order::Key => by_number(0),
            Order::Holder => match key.holders().next() {
                Some((spec, _)) => Rank {
                    number: 0,
                    text: &spec.owner,
                },
                None => by_number(1),
            },
            Order::LongestHeld => match key.holders().next() {
                Some((_, since)) => by_number(since.0),
                None => by_number(u64::MAX),
            },
            Order::MostWaiters => by_number(u64::MAX - key.waiters_total()),
        }
    }

    /// Returns the key up to and including the first `/` after the prefix, or `None` if the key gets a row of its own.
    fn folder_of<'a>(&self, key: &'a str) -> Option<&'a str> {
        if !self.has_folders() {
            return None;
        }
        let rest = key.get(self.prefix.len()..)?;
        let slash = rest.bytes().position(|byte| byte == b'/')?;
        key.get(..=self.prefix.len() + slash)
    }

    /// Counts a key in its row or in that of its folder. `rows` stays sorted, and only keeps the first rows.
    ///
    /// A row that was pushed out never returns, so the counts of the remaining folders are complete.
    fn add_row(&self, rows: &mut VecDeque<Row>, key: KeyRef<'_>) {
        let rank = self.rank_of(key);
        let folder = self.folder_of(key.name());
        let name = folder.unwrap_or(key.name());
        let compare = |row: &Row| {
            let row_rank = Rank {
                number: row.rank_number,
                text: &row.rank_text,
            };
            let order = (row_rank, &*row.name).cmp(&(rank, name));
            if self.is_reversed { order.reverse() } else { order }
        };

        if rows.len() >= self.rows && rows.back().is_some_and(|last| compare(last).is_lt()) {
            return;
        }
        let at = match rows.binary_search_by(compare) {
            Ok(at) => at,
            Err(at) => {
                let row = Row {
                    rank_number: rank.number,
                    rank_text: rank.text.into(),
                    name: name.into(),
                    is_folder: folder.is_some(),
                    counts: Counts::default(),
                };
                rows.insert(at, row);
                at
            }
        };

        if let Some(row) = rows.get_mut(at) {
            row.counts.add(key);
        }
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
    let (_, host) = spec.metadata.iter().find(|(name, _)| name == "host")?;
    Some(host)
}
