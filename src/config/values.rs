//! Parsers for the values of command-line options. They are in the library so that `tools/fuzz/` can call them, and are
//! not part of its stable interface.

#[cfg(feature = "cli")]
mod periods;

use std::path::PathBuf;
use std::time::Duration;

use crate::store::file;
use ticketlock_input::{MONTHS, has_months, without_secrets};

#[cfg(feature = "cli")]
pub use periods::{Period, Schedule};

pub type OnDisconnect = ticketlock_client::OnDisconnect;

pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    // A number without a unit means seconds.
    if let Ok(seconds) = text.parse()
        && let Ok(duration) = Duration::try_from_secs_f64(seconds)
    {
        return Ok(duration);
    }
    // Units may be in upper case, but `M` means months and must not become minutes.
    if has_months(text) {
        return humantime::parse_duration(text).map_err(|_| format!("not a valid duration: {MONTHS}"));
    }
    humantime::parse_duration(&text.to_lowercase())
        .map_err(|_| "not a valid duration; examples: 500ms, 30s, 10m".to_owned())
}

pub fn parse_positive(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    if duration.is_zero() {
        return Err("must be greater than 0".to_owned());
    }
    Ok(duration)
}

pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    let limits = Duration::from_millis(100)..=Duration::from_secs(24 * 60 * 60);
    let ttl = parse_duration(text)?;
    if !limits.contains(&ttl) {
        return Err("must be between 100ms and 24h".to_owned());
    }
    Ok(ttl)
}

pub fn parse_on_disconnect(text: &str) -> Result<OnDisconnect, String> {
    match text.split_once('=') {
        None if text == "release" => Ok(OnDisconnect::Release),
        None if text == "lease" => Ok(OnDisconnect::Lease),
        None if text == "grace" => Ok(OnDisconnect::Grace(Duration::from_secs(10))),
        Some(("grace", duration)) => parse_duration(duration).map(OnDisconnect::Grace),
        _ => Err("expected release, grace=DURATION or lease".to_owned()),
    }
}

pub fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Value of `serve --store`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreUrl {
    Memory,
    /// Directory of the file store.
    File(PathBuf),
    /// URL of a PostgreSQL database.
    Postgres(String),
    /// URL of an etcd cluster.
    Etcd(String),
}

/// Parses the store of `inspect` and `restore`, which also accept the name of a directory.
pub fn parse_store_or_directory(text: &str) -> Result<StoreUrl, String> {
    if text.contains("://") || text.starts_with("file:") || text.trim() == "memory:" {
        parse_store(text)
    } else if text == "-" {
        Err("a store cannot be standard input or output; use a directory or a database URL".to_owned())
    } else if is_mistyped_url(text) && !file::exists(text.as_ref()) {
        // A mistyped URL must not become the name of a directory.
        parse_store(text)
    } else {
        Ok(StoreUrl::File(file::resolve(text.as_ref())?))
    }
}

/// Returns true if `text` contains a password, or starts like a malformed database URL.
fn is_mistyped_url(text: &str) -> bool {
    let has_password = text.contains([':', '=']) && without_secrets(text) != text;
    let has_scheme = ["postgres", "postgresql", "etcd"]
        .into_iter()
        .filter_map(|scheme| text.strip_prefix(scheme))
        .any(|rest| rest.starts_with([':', ';']) || rest.starts_with("//"));
    has_password || has_scheme
}

pub fn parse_store(url: &str) -> Result<StoreUrl, String> {
    // Do not trim a directory or a `prefix=` parameter: trailing spaces may be part of an existing store's name.
    let url = if url.starts_with("file:") || url.contains("prefix=") {
        url
    } else {
        url.trim()
    };

    match url.split_once(':').unwrap_or((url, "")) {
        ("memory", "") => Ok(StoreUrl::Memory),
        ("file", "") => Err("no directory specified; expected file:DIR".to_owned()),
        ("file", dir) => Ok(StoreUrl::File(file::resolve(dir.as_ref())?)),
        ("postgres" | "postgresql", address) if address.starts_with("//") => Ok(StoreUrl::Postgres(url.to_owned())),
        ("postgres" | "postgresql", _) => Err("expected postgres://USER@HOST/DATABASE".to_owned()),
        ("etcd", address) if address.starts_with("//") => Ok(StoreUrl::Etcd(url.to_owned())),
        ("etcd", _) => Err("expected etcd://HOST:PORT,HOST:PORT".to_owned()),
        (name @ ("redis" | "mysql"), _) => Err(format!(
            "{name} is not supported as a store; use file:DIR, postgres://…, etcd://… or memory:"
        )),
        _ => Err("unknown store type; use file:DIR, postgres://…, etcd://… or memory:".to_owned()),
    }
}
