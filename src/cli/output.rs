//! Formats output: aligned columns for people, and one JSON object per line for programs.

pub mod commands;
pub mod jobs;
pub mod json;
pub mod servers;
pub mod status_line;
pub mod words;

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use serde_json::Value;
pub use ticketlock::internals::text::{printable, printable_json, quoted_name, shown_key};
use ticketlock_client::{Availability, Freeze, FreezeScope, Holder, Mode, PartitionScope, Promotion};
use unicode_width::UnicodeWidthStr as _;

/// The width assumed for a terminal that does not report its size.
pub const COLUMNS_DEFAULT: usize = 100;
/// The indentation of a row's continuation lines.
const DETAILS_INDENT: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table.
    Table,
    /// JSON, one object per line.
    Json,
}

/// Prints a human-readable message to stderr. Newlines are preserved, so pass any untrusted part through [`printable`]
/// first.
pub fn print_message(text: &str) {
    // Write the whole line in one call, so that it is not mixed with lines of other processes.
    let _ = io::stderr()
        .lock()
        .write_all(format!("ticketlock: {}\n", printable_lines(text)).as_bytes());
}

/// As [`printable`], but keeps line ends and tabs.
pub fn printable_lines(text: &str) -> String {
    let mut result = String::new();
    for part in text.split_inclusive(['\n', '\t']) {
        let content = part.trim_end_matches(['\n', '\t']);
        let separator = part.get(content.len()..).unwrap_or_default();
        result += &printable(content);
        result += separator;
    }
    result
}

/// Quotes text as a single argument for POSIX shells and fish. Unprintable characters become octal escapes for
/// `printf`.
pub fn shell_word(text: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "@%+:,./-_".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }

    let mut quoted = String::new();
    for letter in text.chars().map(String::from) {
        if letter == "'" || letter == "\\" {
            // Escape these outside of the quotes, because fish also interprets escapes inside of them.
            quoted += &format!("'\\{letter}'");
        } else if printable(&letter) == letter {
            quoted += &letter;
        } else {
            let octal_bytes: String = letter.bytes().map(|byte| format!("\\{byte:03o}")).collect();
            quoted += &format!("'\"$(printf '{octal_bytes}')\"'");
        }
    }
    format!("'{quoted}'")
}

/// Tells the user that a listing covers only one partition. Prints nothing if `scope` is `None`, as it is for servers
/// without partitions.
pub fn print_scope(scope: Option<&PartitionScope>) {
    let Some(scope) = scope else { return };
    let mut text = format!("showing only the keys in partition {}", scope.partition);
    let others = scope.other_partitions.join(", ");
    if !others.is_empty() {
        text += &format!("; other keys belong to {others} and may be held there");
    }
    print_message(&text);
}

/// Adds a field to a JSON object, unless it has no value.
pub fn with_field(mut object: Value, name: &str, value: Option<impl Into<Value>>) -> Value {
    if let Some(fields) = object.as_object_mut()
        && let Some(value) = value
    {
        fields.insert(name.to_owned(), value.into());
    }
    object
}

/// Returns true if an error only means that the reader of our output has closed it.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io_error = error.downcast_ref::<io::Error>();
    io_error.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Prints a JSON object as one line.
pub fn print_json(object: &Value) -> io::Result<()> {
    print_line(&printable_json(&object.to_string()))
}

/// Prints a line and flushes it, so that it appears immediately even if stdout is a pipe.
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
        cells.map(|cell| cell.width()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();

    let mut text = String::new();
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| padded(cell, *width))
            .collect();
        text.push_str(cells.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Appends spaces until the text fills `width` terminal columns. `format!` would count a wide character as one.
fn padded(text: &str, width: usize) -> String {
    text.to_owned() + &" ".repeat(width.saturating_sub(text.width()))
}

/// Returns the first row of a [`table`].
pub fn header(titles: &[&str]) -> Vec<String> {
    titles.iter().map(|&title| title.to_owned()).collect()
}

/// A row of [`table_with_details`].
pub struct DetailedRow {
    pub cells: Vec<String>,
    /// Words that follow the cells, and are not aligned.
    pub details: Vec<String>,
}

impl DetailedRow {
    pub fn header(titles: &[&str]) -> Self {
        Self {
            cells: header(titles),
            details: vec!["DETAILS".to_owned()],
        }
    }
}

/// As [`table`], for rows that end with details. See [`with_details`] for long rows.
pub fn table_with_details(rows: Vec<DetailedRow>) -> String {
    let (cells, details): (Vec<_>, Vec<_>) = rows.into_iter().map(|row| (row.cells, row.details)).unzip();
    let columns = table(&cells);
    let longest_line = columns.lines().map(str::width).max();
    let width = longest_line.unwrap_or(0) + 1;
    let mut text = String::new();
    for (line, words) in columns.lines().zip(details) {
        text += &with_details(padded(line, width), &words);
        text.push('\n');
    }
    text
}

/// Appends details to a row. On a terminal, they continue on indented lines. Otherwise, the row stays one line, for
/// tools such as `grep`.
pub fn with_details(row: String, details: &[String]) -> String {
    wrapped(row, details, DETAILS_INDENT, terminal_width().unwrap_or(usize::MAX))
}

/// Returns the number of columns of standard output, or `None` if it is not a terminal.
pub fn terminal_width() -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok()?;
    match size.ws_col {
        0 => Some(COLUMNS_DEFAULT),
        columns => Some(columns.into()),
    }
}

/// Appends words to a line, and continues on indented lines where it would become wider than `width_max`.
pub fn wrapped(mut text: String, words: &[impl AsRef<str>], indent: usize, width_max: usize) -> String {
    let mut width = text.width();
    for word in words.iter().map(AsRef::as_ref) {
        width += 1 + word.width();
        if width > width_max {
            text = format!("{}\n{:indent$}{word}", text.trim_end(), "");
            width = indent + word.width();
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

/// Describes holders, for example "held by alice@web1, pid 4711 (./deploy.sh), for 3m".
pub fn describe_holders(holders: &[Holder]) -> String {
    let Some((first, others)) = holders.split_first() else {
        return String::new();
    };

    let metadata = |name: &str| first.metadata.get(name).map(|value| printable(value));
    let mut text = match first.owner.as_str() {
        "" => "held by another client".to_owned(),
        owner => format!("held by {}", printable(owner)),
    };
    if let Some(pid) = metadata("pid") {
        text += &format!(", pid {pid}");
    }
    if let Some(command) = metadata("command") {
        text += &format!(" ({command})");
    }
    text += &format!(", for {}", short_duration(first.held));
    if first.is_manual()
        && let Some(until) = metadata("until")
        && let Some(reason) = metadata("reason")
    {
        text += &format!(", until {until}: {reason}");
    }

    if !others.is_empty() {
        text += &format!(", and {} more", others.len());
    }
    text
}

/// Says why a request would not be granted now. Returns `None` if it would, or if the server does not tell.
pub fn describe_obstacle(availability: Availability) -> Option<&'static str> {
    match availability {
        Availability::Held => Some("held"),
        Availability::Waiters => Some("other requests are ahead in the queue"),
        Availability::LockDelay => Some("blocked by the previous holder's lock delay or minimum hold time"),
        Availability::Frozen => Some("frozen"),
        Availability::TooFewMembers => Some("the pool has too few members in service"),
        Availability::Moving => Some("the key is being moved to another partition"),
        Availability::Paused => Some("grants are paused until any locks that the server may have lost have expired"),
        _ => None,
    }
}

/// Formats a number with a noun whose plural ends in `s`.
pub fn counted(count: u64, noun: &str) -> String {
    let ending = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Joins the listed names, and says how many of `total` are not listed.
pub fn names_and_more(mut names: Vec<String>, total: u64) -> String {
    let others = total.saturating_sub(names.len() as u64);
    if others > 0 {
        names.push(format!("{others} more"));
    }
    names.join(", ")
}

/// Returns the owner of a request, or a general term if the server has hidden it from this client.
pub fn or_another_client(owner: &str) -> &str {
    if owner.is_empty() { "another client" } else { owner }
}

/// Describes a promotion. `who` names the promoted client.
pub fn describe_promotion(Promotion { by, reason, .. }: &Promotion, who: &str) -> String {
    printable(&format!("{} promoted {who}: {reason}", or_operator(by)))
}

/// Returns the name of an operator, or a general term if it is empty. The API accepts calls without that name.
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
    let mut pairs = Vec::new();
    if !address.is_empty() {
        pairs.push(pair("address", address));
    }
    for (name, value) in metadata {
        pairs.push(pair(name, value));
    }
    pairs
}

/// Formats the members of a holder as `member=a`, or `members=a,b`.
pub fn members_pair(members: &[String]) -> String {
    let name = if members.len() == 1 { "member" } else { "members" };
    pair(name, &members.join(","))
}

/// Formats `name=value`. Quotes either part if it could be misread as additional pairs.
pub fn pair(name: &str, value: &str) -> String {
    let is_ambiguous = |text: &str| text.is_empty() || text.contains(char::is_whitespace) || text.contains('"');
    let quoted = |text: &str| quoted_name(&printable(text));
    let name = if is_ambiguous(name) || name.contains('=') {
        quoted(name)
    } else {
        printable(name)
    };
    let value = if is_ambiguous(value) {
        quoted(value)
    } else {
        printable(value)
    };
    format!("{name}={value}")
}

/// Names the keys of a freeze.
pub fn scope_text(scope: &FreezeScope) -> String {
    match scope {
        FreezeScope::Key(key) => format!("{} (only this key)", shown_key(key)),
        _ if scope.text().is_empty() => "(all keys)".to_owned(),
        _ => shown_key(scope.text()),
    }
}
