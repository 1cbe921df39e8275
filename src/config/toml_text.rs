//! Reads a TOML file, and edits it as text, preserving its comments, layout and line endings.

use std::io::{self, Read as _};
use std::ops::Range;
use std::path::Path;

/// Bound: the size of a TOML file. Parsing an invalid one can take 75 times its size in memory.
pub const BYTES_MAX: usize = 4 << 20;

/// Reads a TOML file, unless it is larger than [`BYTES_MAX`].
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = std::fs::File::open(path)?.take(BYTES_MAX as u64 + 1);
    if file.read_to_end(&mut bytes)? > BYTES_MAX {
        return Err(io::Error::other(format!(
            "the file exceeds the size limit of {} MiB",
            BYTES_MAX >> 20
        )));
    }
    Ok(bytes)
}

/// Like [`read_bytes`], but also decodes the text.
pub fn read(path: &Path) -> io::Result<String> {
    ticketlock_input::decode(&read_bytes(path)?)
}

/// Adds whole lines at the end, after an empty line.
#[must_use]
pub fn with_lines(text: &str, lines: &str) -> String {
    let separator = if text.is_empty() || text.ends_with("\n\n") || text.ends_with("\n\r\n") {
        ""
    } else if text.ends_with('\n') {
        "\n"
    } else {
        "\n\n"
    };
    let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let added = format!("{separator}{lines}").replace('\n', line_end);
    format!("{text}{added}")
}

/// Removes the table headers or key/value pairs at the given parser spans. Their trailing comments are kept.
#[must_use]
pub fn without_spans(text: &str, mut spans: Vec<Range<usize>>) -> String {
    spans.sort_by_key(|span| span.start);
    let mut kept = String::new();
    let mut position = 0;
    for span in spans {
        kept += text
            .get(position..span.start)
            .unwrap_or_default()
            .trim_end_matches([' ', '\t']);

        let rest = text
            .get(span.end..)
            .unwrap_or_default()
            .trim_start_matches([' ', '\t', '\r']);
        let rest = rest.strip_prefix('\n').unwrap_or(rest);
        position = text.len() - rest.len();
    }
    kept + text.get(position..).unwrap_or_default()
}
