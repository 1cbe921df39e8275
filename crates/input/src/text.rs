//! Reads text files of a limited size.

use std::io::{self, Read as _};
use std::path::Path;

/// Bound: the size of a file with settings, tokens or certificates.
pub const BYTES_MAX: usize = 16 << 20;

/// Reads a file, unless it is larger than [`BYTES_MAX`]. Add [`shown_path`](crate::shown_path) to an error.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?
        .take(BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > BYTES_MAX {
        return Err(io::Error::other(format!(
            "the file exceeds the size limit of {} MiB",
            BYTES_MAX >> 20
        )));
    }
    Ok(bytes)
}

/// Reads a file, and [decodes](decode) it.
pub fn read_text(path: &Path) -> io::Result<String> {
    decode(&read(path)?)
}

/// Reads the file with a password, which does not have to be text. An error names the file unless its name
/// may be the password itself.
pub fn read_password(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = read(path).map_err(|error| {
        let is_path = path.has_root() || path.starts_with(".") || path.exists();
        let name = if is_path {
            crate::shown_path(path)
        } else {
            "***".to_owned()
        };
        io::Error::other(format!("{name}: {error}"))
    })?;
    Ok(decode(&bytes).map_or(bytes, String::into_bytes))
}

/// Decodes UTF-8, or UTF-16 as Windows PowerShell writes it, and removes the byte order mark.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        match text {
            Ok(text) if rest.is_empty() => Ok(text),
            _ => Err("not valid UTF-16".to_owned()),
        }
    };
    // UTF-16 begins with a byte order mark, or with an ASCII character, one of whose two bytes is zero.
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(u16::from_be_bytes),
        _ => str::from_utf8(bytes)
            .map(str::to_owned)
            .map_err(|error| format!("line {} is not valid UTF-8", line_at(bytes, error.valid_up_to()))),
    };
    let text = text.map_err(|problem| io::Error::other(format!("{problem}; use UTF-8 encoding")))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Returns the number of the line that contains the byte at `offset`, counted from 1.
pub fn line_at(text: impl AsRef<[u8]>, offset: usize) -> usize {
    text.as_ref().iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}
