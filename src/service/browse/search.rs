//! Matches names against the text of a search.

use unicode_normalization::UnicodeNormalization as _;

/// A substring to find, ignoring case and Unicode normalization. The empty one is found in every name.
pub(crate) struct Search {
    folded: String,
}

impl Search {
    pub(crate) fn new(text: &str) -> Self {
        Self { folded: fold(text) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.folded.is_empty()
    }

    pub(crate) fn is_in(&self, name: &str) -> bool {
        if self.is_empty() {
            return true;
        }
        // A search can compare every key of the server, so avoid an allocation for the usual ones.
        if name.is_ascii() {
            let mut parts = name.as_bytes().windows(self.folded.len());
            return parts.any(|part| part.eq_ignore_ascii_case(self.folded.as_bytes()));
        }
        fold(name).contains(&self.folded)
    }
}

/// Converts to lowercase by way of uppercase, which also equates `ß` with `ss`, and `ς` with `σ`. Drops the combining
/// dot that the Turkish `İ` would leave behind.
fn fold(text: &str) -> String {
    let lowercase = text.nfc().flat_map(char::to_uppercase).flat_map(char::to_lowercase);
    lowercase.filter(|&letter| letter != '\u{307}').collect()
}
