//! Derives lock keys and file names from resource ids. Both mappings are injective, so two resources never share a lock
//! or a file.

use std::fmt::Write as _;

use crate::refcount::RESOURCE_ID_BYTES_MAX;
use crate::{Digest, Error};

/// Bound: the maximum length of a resource kind in bytes. The minimum is 1.
pub const KIND_BYTES_MAX: usize = 64;
/// The maximum length of a key that the lock server accepts, in bytes.
const KEY_BYTES_MAX: usize = 512;
/// The maximum length of an escaped resource id in a file name, in bytes. The prefix (a letter and a dash) and the
/// suffix (a dot and a token) need the rest of the file system's limit.
const NAME_BYTES_MAX: usize = 200;

/// Returns the key of a resource's lock: `KIND/RESOURCE`. `%`, `#` and control characters are escaped as `%` and two
/// hexadecimal digits per byte; in the kind, `/` is escaped, too. If the key would be longer than 512 bytes, it is
/// `KIND/#` and the SHA-256 of the resource id instead.
///
/// The kind describes the resource, such as `layer`, and not the operation, because a pull, an update and a delete of
/// the same resource must exclude each other.
///
/// # Errors
/// [`Error::Argument`] unless the kind has 1 to 64 bytes and the resource id has 1 to 4096 bytes.
pub fn lock_key(kind: &str, resource_id: &str) -> Result<String, Error> {
    check("kind", kind, KIND_BYTES_MAX)?;
    check("resource_id", resource_id, RESOURCE_ID_BYTES_MAX)?;
    let special = |letter: char| matches!(letter, '%' | '#') || letter.is_control();
    let kind = escape(kind, |letter| letter == '/' || special(letter));
    let key = format!("{kind}/{}", escape(resource_id, special));
    if key.len() <= KEY_BYTES_MAX {
        return Ok(key);
    }
    // An escaped id never contains `#`, so a hashed key cannot be equal to an escaped one.
    Ok(format!("{kind}/#{}", Digest::of(resource_id.as_bytes()).hex()))
}

/// Returns the name of a resource's files: `n-` and the escaped id, or `h-` and the SHA-256 of the id if that is too
/// long. All characters except lower-case letters, digits, `-` and `_` are escaped, so that names stay distinct on file
/// systems that ignore case.
pub(crate) fn file_name(resource_id: &str) -> String {
    let plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || matches!(letter, '-' | '_');
    let name = escape(resource_id, |letter| !plain(letter));
    if name.len() <= NAME_BYTES_MAX {
        format!("n-{name}")
    } else {
        format!("h-{}", Digest::of(resource_id.as_bytes()).hex())
    }
}

/// Returns the resource id of a file name, or `None` if the name contains a hash or belongs to no resource.
pub(crate) fn resource_id(file_name: &str) -> Option<String> {
    let mut parts = file_name.strip_prefix("n-")?.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok().filter(|id| !id.is_empty())
}

fn check(field: &'static str, name: &str, limit: usize) -> Result<(), Error> {
    let length = name.len();
    if (1..=limit).contains(&length) {
        return Ok(());
    }
    Err(Error::argument(
        field,
        format!("{length} bytes"),
        format!("1 to {limit} bytes"),
    ))
}

/// Replaces each byte of a special character with `%` and two hexadecimal digits. `special` must return true for `%`.
fn escape(text: &str, special: impl Fn(char) -> bool) -> String {
    let mut result = String::with_capacity(text.len());
    for letter in text.chars() {
        if special(letter) {
            for byte in letter.encode_utf8(&mut [0; 4]).bytes() {
                // Writing to a string never fails.
                let _ = write!(result, "%{byte:02x}");
            }
        } else {
            result.push(letter);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns texts that a wrong encoding could map to the same name.
    fn tricky_texts() -> Vec<String> {
        let mut texts: Vec<String> = [
            "a",
            "A",
            "a/b",
            "a%2fb",
            "a%252fb",
            "a#b",
            "#",
            "#0",
            "%",
            "%25",
            "/",
            "//",
            "a/",
            "/a",
            "\n",
            "%0a",
            "\u{85}",
            "ä",
            ".",
            "..",
            "a.1",
            "n-a",
            "h-a",
            "sha256:00",
        ]
        .map(str::to_owned)
        .into();
        for letter in ["x", "y", "/", "%", "ä"] {
            texts.extend(
                [60, 190, 197, 198, 199, 300, 505, 506, 507, 508, 600, 1300].map(|length| letter.repeat(length)),
            );
        }
        texts.push(format!("#{}", Digest::of("x".repeat(600).as_bytes()).hex()));
        texts
    }

    /// Goal: different pairs of kind and resource id have different keys, and the lock server accepts every key.
    #[test]
    fn lock_keys_are_unique_and_valid() {
        let mut keys = BTreeSet::new();
        let kinds = tricky_texts();
        let ids = tricky_texts();
        let kinds: Vec<_> = kinds.iter().filter(|kind| kind.len() <= KIND_BYTES_MAX).collect();
        for kind in &kinds {
            for id in &ids {
                let key = lock_key(kind, id).expect("a key");
                assert!(
                    key.len() <= KEY_BYTES_MAX && !key.chars().any(char::is_control),
                    "{key:?}"
                );
                assert!(
                    keys.insert(key.clone()),
                    "{key:?} of ({kind:?}, {id:?}) is also the key of another pair"
                );
            }
        }
        assert_eq!(keys.len(), kinds.len() * ids.len());
        assert_eq!(lock_key("layer", "sha256:00").expect("a key"), "layer/sha256:00");
        let error = lock_key("", "a").expect_err("no kind").to_string();
        assert_eq!(error, "kind: expected 1 to 64 bytes, got 0 bytes");
    }

    /// Goal: different resources have different file names, even if the file system ignores case. Names contain no
    /// special characters and are short enough.
    #[test]
    fn file_names_are_unique_and_valid() {
        let mut names = BTreeSet::new();
        for id in tricky_texts() {
            let name = file_name(&id);
            assert!(name.len() <= 255 - 21 && !name.contains(['/', '.', '\0']), "{name:?}");
            assert_eq!(name, name.to_lowercase());
            assert!(
                names.insert(name.clone()),
                "{name:?} of {id:?} is also the name of another resource"
            );
            let expected = name.starts_with("n-").then_some(id);
            assert_eq!(resource_id(&name), expected);
        }
    }
}
