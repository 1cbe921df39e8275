//! Reads text files of a limited size.

use std::io::{self, Read as _};
use std::path::Path;

use encoding_rs::UTF_8;

/// Bound: the size of a file with settings, tokens or certificates.
pub const BYTES_MAX: usize = 16 << 20;

/// The explanation for a file that cannot be decoded. All five clients use these words.
pub const NOT_UTF8: &str = "not UTF-8; save the file as UTF-8";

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

/// Decodes UTF-8, or UTF-16 with a byte order mark as Windows PowerShell writes it, and removes the mark.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // NUL is valid UTF-8, but no text file contains it.
    if is_malformed || text.contains('\0') {
        return Err(io::Error::other(NOT_UTF8));
    }
    Ok(text.into_owned())
}

/// Like [`decode`], but replaces malformed bytes. For files in which only ASCII matters, and comments can have any
/// encoding.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    let (text, _, _) = UTF_8.decode(bytes);
    text.into_owned()
}

/// Returns the number of the line that contains the byte at `offset`, counted from 1.
pub fn line_at(text: impl AsRef<[u8]>, offset: usize) -> usize {
    text.as_ref().iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}
