//! Finds keys of other applications in an etcd cluster.
//!
//! Any text can be a journal's prefix, and other applications can use the same one, so a key only counts as Ticketlock's
//! if it is one of the [`KEY_NAMES`] below a prefix that has journal entries.

use ticketlock_etcd::{Client, Error, RangeRequest};

use super::requests::if_permitted;

/// The keys of a journal, relative to its prefix. A name that ends with a slash stands for all keys below it.
const KEY_NAMES: [&str; 6] = ["entries/", "history-bytes", "newest", "parts/", "reserve/", "servers/"];
/// The width of the number in an entry's key.
const NUMBER_DIGITS: usize = 20;

/// Returns the first key that belongs to no journal, or `None` if there is none or the user may not list all keys.
/// `own_prefix` counts as a journal even without entries, because a failed restore can leave parts behind.
pub(super) async fn find_foreign_key(client: &Client, own_prefix: &str) -> Result<Option<Vec<u8>>, Error> {
    let mut next = vec![0];
    while let Some(key) = first_key_from(client, next).await? {
        match skip_journal_keys(client, &key, own_prefix).await? {
            Some(after) => next = after,
            None => return Ok(Some(key)),
        }
    }
    Ok(None)
}

/// If `key` belongs to a journal, returns the first possible key after it and the others with its name.
async fn skip_journal_keys(client: &Client, key: &[u8], own_prefix: &str) -> Result<Option<Vec<u8>>, Error> {
    let Ok(key) = str::from_utf8(key) else {
        return Ok(None);
    };
    for name in KEY_NAMES {
        for (at, _) in key.match_indices(name) {
            let (prefix, rest) = key.split_at(at);
            let after = match name.strip_suffix('/') {
                // `0` is the character after `/`.
                Some(group) => format!("{prefix}{group}0"),
                None if rest == name => format!("{key}\0"),
                None => continue,
            };
            if prefix == own_prefix || has_entries(client, prefix).await? {
                return Ok(Some(after.into()));
            }
        }
    }
    Ok(None)
}

async fn has_entries(client: &Client, prefix: &str) -> Result<bool, Error> {
    let entries = format!("{prefix}entries/");
    let first = first_key_from(client, entries.clone().into())
        .await?
        .unwrap_or_default();
    let rest = first.strip_prefix(entries.as_bytes()).unwrap_or_default();
    let number = rest.split(|byte| *byte == b'/').next().unwrap_or_default();
    Ok(number.len() == NUMBER_DIGITS && number.iter().all(u8::is_ascii_digit))
}

async fn first_key_from(client: &Client, key: Vec<u8>) -> Result<Option<Vec<u8>>, Error> {
    let request = &RangeRequest {
        key,
        // This stands for the end of the keyspace.
        range_end: vec![0],
        limit: 1,
        ..RangeRequest::default()
    };
    let found = client.hedged(|member| async move { if_permitted(member.range(request.clone()).await) });
    let first = found.await?.and_then(|mut found| found.kvs.pop());
    Ok(first.map(|first| first.key))
}
