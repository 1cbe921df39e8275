//! Formats output: aligned columns for people, and one JSON object per line for programs.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use serde_json::{Value, json};
pub use ticketlock::text::{printable, printable_json, shown_key};
use ticketlock_client::{
    Freeze, FreezeScope, Holder, LockDetails, LockInfo, Mode, Outcome, PartitionScope, Promotion, Waiter,
};

/// The width of output for people, unless a single name is too long for it.
const COLUMNS_MAX: usize = 100;
/// The start of lines that continue a row.
pub const DETAILS_INDENT: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Text for people, in columns.
    Table,
    /// JSON for programs, one object per line.
    Json,
}

/// Prints a message for people to standard error. It can have several lines, so texts that may contain line ends need [`printable`].
pub fn print_message(text: &str) {
    // Write the whole line in one call, so that it is not mixed with lines of other processes.
    let _ = io::stderr()
        .lock()
        .write_all(format!("ticketlock: {}\n", printable_lines(text)).as_bytes());
}

/// As [`printable`], but keeps line ends and tabs.
pub fn printable_lines(text: &str) -> String {
    let parts = text.split_inclusive(['\n', '\t']).map(|part| {
        let content = part.trim_end_matches(['\n', '\t']);
        printable(content) + part.get(content.len()..).unwrap_or_default()
    });
    parts.collect()
}

/// Returns a text as one argument for POSIX shells and fish. Characters that cannot be printed are written as their bytes.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty()
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "@%+:,./-_".contains(it))
    {
        return text.to_owned();
    }
    let quoted = text.chars().map(|letter| match letter.to_string() {
        // Outside of the quotes, because fish also knows escapes inside of them.
        letter if letter == "'" || letter == "\\" => format!("'\\{letter}'"),
        letter if printable(&letter) == letter => letter,
        letter => {
            let bytes: String = letter.bytes().map(|byte| format!("\\{byte:03o}")).collect();
            format!("'\"$(printf '{bytes}')\"'")
        }
    });
    format!("'{}'", quoted.collect::<String>())
}

/// Tells the reader of a list which keys it does not contain.
pub fn print_scope(scope: &PartitionScope) {
    let others = match scope.other_partitions.join(", ") {
        names if names.is_empty() => names,
        names => format!("; further keys belong to {names}, and may be held there"),
    };
    print_message(&format!(
        "these are the keys of the partition {}{others}",
        scope.partition
    ));
}

/// Adds a field to a JSON object, unless it has no value.
pub fn with_field(mut object: Value, name: &str, value: Option<impl Into<Value>>) -> Value {
    if let Some((fields, value)) = object.as_object_mut().zip(value) {
        fields.insert(name.to_owned(), value.into());
    }
    object
}

/// Returns true if an error only means that the reader of our output has closed it.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io = error.downcast_ref::<io::Error>();
    io.is_some_and(|it| it.kind() == io::ErrorKind::BrokenPipe)
}

/// Prints a JSON object as one line.
pub fn print_json(object: &Value) -> io::Result<()> {
    print_line(&printable_json(&object.to_string()))
}

/// Prints a line at once, even if the output is a pipe.
pub fn print_line(line: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{line}")?;
    stdout.flush()
}

/// Aligns the cells of all rows in columns.
pub fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        text.push_str(cells.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// As [`table`], for rows that end with details. Those that do not fit behind the columns continue on indented lines.
pub fn table_with_details(rows: Vec<(Vec<String>, Vec<String>)>) -> String {
    let (cells, details): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    let columns = table(&cells);
    let width = columns.lines().map(|it| it.chars().count()).max().unwrap_or(0) + 1;
    let lines = columns.lines().zip(details);
    lines
        .map(|(line, words)| wrapped(format!("{line:<width$}"), &words, DETAILS_INDENT) + "\n")
        .collect()
}

/// Appends words to a line, and continues on indented lines where it would become too wide.
pub fn wrapped(mut text: String, words: &[impl AsRef<str>], indent: usize) -> String {
    let mut width = text.chars().count();
    for word in words.iter().map(AsRef::as_ref) {
        width += 1 + word.chars().count();
        if width > COLUMNS_MAX {
            text = format!("{}\n{:indent$}{word}", text.trim_end(), "");
            width = indent + word.chars().count();
        } else {
            text = text + " " + word;
        }
    }
    text.trim_end().to_owned()
}

/// Formats a duration, rounded down to seconds, or to milliseconds if it is shorter than a second.
pub fn short_duration(duration: Duration) -> String {
    let rounded = match duration.as_secs() {
        0 => Duration::from_millis(u64::from(duration.subsec_millis())),
        seconds => Duration::from_secs(seconds),
    };
    humantime::format_duration(rounded).to_string()
}

/// Formats a time of the wall clock as in RFC 3339.
pub fn time_text(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

pub fn describe_freeze(Freeze { by, reason, until, .. }: &Freeze) -> String {
    printable(&format!(
        "frozen by {} until {}: {reason}",
        or_operator(by),
        time_text(*until)
    ))
}

/// `who` is the promoted client.
pub fn describe_promotion(Promotion { by, reason, .. }: &Promotion, who: &str) -> String {
    printable(&format!("{} has promoted {who}: {reason}", or_operator(by)))
}

/// The API accepts calls without the name of their operator.
pub fn or_operator(name: &str) -> &str {
    if name.is_empty() { "an operator" } else { name }
}

pub fn mode_text(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "exclusive".to_owned(),
        Mode::Shared => "shared".to_owned(),
        Mode::Permits { permits, capacity: 0 } => format!("permits {permits}"),
        Mode::Permits { permits, capacity } => format!("permits {permits}/{capacity}"),
    }
}

/// Formats the address and the metadata of a client as `name=value` pairs.
pub fn client_pairs(address: &str, metadata: &BTreeMap<String, String>) -> Vec<String> {
    let address = (!address.is_empty()).then(|| pair("address", address));
    let metadata = metadata.iter().map(|(name, value)| pair(name, value));
    address.into_iter().chain(metadata).collect()
}

/// Formats `name=value`. Each part is quoted if it could be taken for further pairs.
pub fn pair(name: &str, value: &str) -> String {
    let word = |text: &str, has_separator: bool| {
        if has_separator || text.is_empty() || text.contains(|it: char| it.is_whitespace() || it == '"') {
            format!("{:?}", printable(text))
        } else {
            printable(text)
        }
    };
    format!("{}={}", word(name, name.contains('=')), word(value, false))
}

pub fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn mode_json(mode: Mode) -> (&'static str, Option<u32>) {
    match mode {
        Mode::Exclusive => ("EXCLUSIVE", None),
        Mode::Shared => ("SHARED", None),
        Mode::Permits { permits, .. } => ("PERMITS", Some(permits)),
    }
}

pub fn holder_json(it: &Holder) -> Value {
    let (mode, permits) = mode_json(it.mode);
    json!({
        "owner": it.owner,
        "ticket": it.ticket,
        "fencing_token": it.fencing_token,
        "mode": mode,
        "permits": permits,
        "hold_count": it.hold_count,
        "held_ms": ms(it.held),
        "lease_left_ms": ms(it.lease_left),
        "connected": it.connected,
        "metadata": it.metadata,
        "address": it.address,
        "slot": it.slot,
        "recovered": it.recovered,
    })
}

fn waiter_json(it: &Waiter) -> Value {
    let (mode, permits) = mode_json(it.mode);
    json!({
        "owner": it.owner,
        "ticket": it.ticket,
        "position": it.position,
        "mode": mode,
        "permits": permits,
        "waited_ms": ms(it.waited),
        "connected": it.connected,
        "metadata": it.metadata,
        "address": it.address,
    })
}

pub fn info_json(info: &LockInfo) -> Value {
    json!({
        "key": info.key,
        "holders": info.holders.iter().map(holder_json).collect::<Vec<_>>(),
        "waiters": info.waiters.iter().map(waiter_json).collect::<Vec<_>>(),
        "holders_total": info.holders_total,
        "waiters_total": info.waiters_total,
        "capacity": info.capacity,
        "lock_delay_left_ms": info.lock_delay_left.map(ms),
        "lock_delay_token": info.lock_delay_token,
        "pending_outcome": info.pending_outcome.as_ref().map(outcome_json),
    })
}

/// As [`info_json`], with the freeze, the members and the promotions.
pub fn detailed_info_json(info: &LockInfo, details: &LockDetails) -> Value {
    let holders = info
        .holders
        .iter()
        .map(|it| with_field(holder_json(it), "member", details.members.get(&it.ticket).cloned()));
    let promotion =
        |it: &Promotion| json!({ "ticket": it.ticket, "owner": it.owner, "by": it.by, "reason": it.reason });
    let object = with_field(info_json(info), "holders", Some(Vec::from_iter(holders)));
    let object = with_field(
        object,
        "promotions",
        Some(Vec::from_iter(details.promotions.iter().map(promotion))),
    );
    with_field(object, "freeze", details.freeze.as_ref().map(freeze_json))
}

pub fn freeze_json(it: &Freeze) -> Value {
    let is_exact = matches!(it.scope, FreezeScope::Key(_));
    json!({ "prefix": it.scope.text(), "is_exact": is_exact, "by": it.by, "reason": it.reason, "until": time_text(it.until) })
}

pub fn outcome_json(outcome: &Outcome) -> Value {
    json!({ "status": outcome.status.as_str(), "note": outcome.note })
}
