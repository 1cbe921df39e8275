//! Key browsing for the web UI: sorts, searches and counts the keys under a prefix, keeping only the requested rows. A
//! *folder* is a row that groups the keys with the same next `/`-separated segment.

mod job_list;
mod search;
mod skips;

use std::collections::VecDeque;

use ticketlock_core::Shard;
use ticketlock_core::shard::reads::scan::KeyRef;
use ticketlock_core::types::LockSpec;

pub(crate) use self::job_list::{JobState, ListedJob};
pub(crate) use self::search::Search;
use super::Service;
use super::prefix_set::PrefixSet;
use super::shard::{self, ScanStep};
use crate::status::ApiError;

/// Bound: holders and waiters that a search checks per key.
const SEARCHED_TICKETS_MAX: usize = 1_000;
/// Bound: keys scanned each time the shard's mutex is held.
const SCAN_BATCH_SIZE: usize = 1_024;
/// If the server has more keys than this, a listing may count only the first keys of each large folder.
const COUNTED_KEYS_MAX: u64 = 100_000;
/// How many keys a `FolderWalk` reads from a shard at a time. It skips the rest of a folder that fills a whole batch.
const FOLDER_BATCH_SIZE: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Key,
    Holder,
    LongestHeld,
    MostWaiters,
}

pub(crate) struct BrowseQuery<'a> {
    /// The prefix of the folder to list.
    pub prefix: &'a str,
    /// The keys to include, all of which start with `prefix`.
    pub selected: &'a PrefixSet,
    /// What to find in the key, or in a ticket's owner or host.
    pub search: &'a Search,
    /// The exact owner or host of one of the key's tickets. An empty string matches everything.
    pub client: &'a str,
    pub order: Order,
    pub is_reversed: bool,
    /// How many rows to return, always starting at the first.
    pub rows: usize,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    pub keys: u64,
    pub holders: u64,
    pub waiters: u64,
}

/// A row of the listing: a single key or a folder.
pub(crate) struct Row {
    /// The fields of the row's [`Rank`], in owned form.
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
    /// The totals of all matching keys, including those beyond `rows`.
    pub total: Counts,
    /// True if the counts may omit keys. The list of rows is still complete.
    pub is_partial: bool,
}

/// The sort key of a row. Ties are broken by name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    number: u64,
    text: &'a str,
}

/// A cursor for scanning a shard in key order while skipping most of each large folder.
#[derive(Default)]
struct FolderWalk {
    /// The walk continues after this key.
    after: Option<String>,
    /// A lower bound on the number of rows seen so far.
    rows: usize,
}

impl Service {
    /// Returns the first `query.rows` rows. Keys are grouped into folders only when sorting by key without a search or
    /// client filter.
    pub(crate) async fn browse(&self, query: &BrowseQuery<'_>) -> Result<Listing, ApiError> {
        let mut listing = Listing::default();
        let mut walk = None;
        let shards = u64::from(self.shards().get());
        let scan = shard::scan(&self.shards, |rules, step| {
            // If the shard has only a few selected keys, the first scan step adds them all. Otherwise, it only chooses
            // between a folder walk and a full scan for the remaining steps.
            if step == 0 {
                let keys = query.selected.keys_in(rules, None, SCAN_BATCH_SIZE);
                if keys.len() < SCAN_BATCH_SIZE {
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
            let start = (step - 1) * SCAN_BATCH_SIZE;
            match rules.scan(start..start + SCAN_BATCH_SIZE) {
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

    /// Adds the next batch of keys. If the whole batch is in one folder, skips the rest of that folder.
    fn walk_folders(&mut self, query: &BrowseQuery<'_>, rules: &Shard, walk: &mut FolderWalk) -> ScanStep {
        self.is_partial = true;
        let keys = query.selected.keys_in(rules, walk.after.as_deref(), FOLDER_BATCH_SIZE);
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
                // The last row may continue in the next batch, so do not count it yet.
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

    /// Returns true if a key matches the `search` and `client` filters. Adds the number of tickets checked to
    /// `compared`.
    fn matches(&self, key: KeyRef<'_>, compared: &mut usize) -> bool {
        let is_key_found = self.search.is_in(key.name());
        if is_key_found && self.client.is_empty() {
            return true;
        }
        for (spec, _) in key.holders().chain(key.waiters()).take(SEARCHED_TICKETS_MAX) {
            *compared += 1;
            let names = [Some(&*spec.owner), host_of(spec)];
            let is_client = self.client.is_empty() || names.contains(&Some(self.client));
            if is_client && (is_key_found || names.iter().flatten().any(|name| self.search.is_in(name))) {
                return true;
            }
        }
        false
    }

    /// Returns a key's rank in the requested order. With `Holder` and `LongestHeld`, keys without a holder rank last.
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

    /// Returns the key's folder: the key up to and including the first `/` after the prefix. Returns `None` if the key
    /// gets its own row.
    fn folder_of<'a>(&self, key: &'a str) -> Option<&'a str> {
        if !self.has_folders() {
            return None;
        }
        let rest = key.get(self.prefix.len()..)?;
        let slash = rest.bytes().position(|byte| byte == b'/')?;
        key.get(..=self.prefix.len() + slash)
    }

    /// Adds a key to the counts of its own row or its folder's row. Keeps `rows` sorted and truncated to the requested
    /// length.
    ///
    /// An evicted row is never inserted again, so the counts of the remaining folders are complete.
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
