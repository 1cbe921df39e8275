//! Shows keys and other names as they were typed, and escapes only the characters that could make one name pass for
//! another.
//!
//! The web UI applies the same rule in `src/http_api/page/names.js`, with the patterns that this module generates from
//! its tables. A browser test compares the two.

#![expect(clippy::single_range_in_vec_init, reason = "a class is a list of ranges")]

use std::ops::RangeInclusive;

use unicode_normalization::{UnicodeNormalization as _, is_nfc};

/// A set of characters.
type Class = &'static [RangeInclusive<char>];

/// The characters that are escaped, unless one of the [`EXCEPTIONS`] applies.
const SUSPICIOUS: Class = &[
    // Control characters, and those that are invisible or change the direction of the text.
    '\0'..='\u{1f}',
    '\u{7f}'..='\u{9f}',
    '\u{ad}'..='\u{ad}',
    '\u{34f}'..='\u{34f}',
    '\u{61c}'..='\u{61c}',
    '\u{115f}'..='\u{1160}',
    '\u{17b4}'..='\u{17b5}',
    '\u{180b}'..='\u{180f}',
    '\u{200b}'..='\u{200f}',
    '\u{2028}'..='\u{202e}',
    '\u{2060}'..='\u{206f}',
    '\u{3164}'..='\u{3164}',
    '\u{fe00}'..='\u{fe0f}',
    '\u{feff}'..='\u{feff}',
    '\u{ffa0}'..='\u{ffa0}',
    '\u{fff0}'..='\u{fffc}',
    '\u{1bca0}'..='\u{1bca3}',
    '\u{1d173}'..='\u{1d17a}',
    '\u{e0000}'..='\u{e0fff}',
    // Look-alikes of a space.
    '\u{a0}'..='\u{a0}',
    '\u{1680}'..='\u{1680}',
    '\u{2000}'..='\u{200a}',
    '\u{202f}'..='\u{202f}',
    '\u{205f}'..='\u{205f}',
    '\u{2800}'..='\u{2800}',
    '\u{3000}'..='\u{3000}',
    // Look-alikes of a slash.
    '\u{1735}'..='\u{1735}',
    '\u{2044}'..='\u{2044}',
    '\u{2215}'..='\u{2215}',
    '\u{2571}'..='\u{2571}',
    '\u{27cb}'..='\u{27cb}',
    '\u{29f8}'..='\u{29f8}',
    '\u{ff0f}'..='\u{ff0f}',
    // Look-alikes of a hyphen, a dot and a colon.
    '\u{2d7}'..='\u{2d7}',
    '\u{2010}'..='\u{2012}',
    '\u{2043}'..='\u{2043}',
    '\u{2212}'..='\u{2212}',
    '\u{fe63}'..='\u{fe63}',
    '\u{2024}'..='\u{2024}',
    '\u{2236}'..='\u{2236}',
    '\u{a789}'..='\u{a789}',
    // Mathematical letters and digits, which are copies of the ordinary ones in several fonts.
    '\u{1d400}'..='\u{1d7ff}',
];

/// Allows `letters` between these neighbors. An empty class accepts any neighbor, or none.
struct Exception {
    before: Class,
    letters: Class,
    after: Class,
}

const EXCEPTIONS: &[Exception] = &[
    // Persian, Urdu and Kurdish separate letters that would otherwise join.
    Exception {
        before: ARABIC_JOINING,
        letters: NON_JOINER,
        after: &['\u{620}'..='\u{64a}', '\u{66e}'..='\u{6d5}'],
    },
    // Their abbreviations end with the joined form of a letter.
    Exception {
        before: ARABIC_JOINING,
        letters: JOINER,
        after: &['.'..='.'],
    },
    // In Indic scripts, a joiner next to a virama selects the shape of a consonant cluster.
    Exception {
        before: VIRAMAS,
        letters: &['\u{200c}'..='\u{200d}'],
        after: &[],
    },
    Exception {
        before: &['\u{900}'..='\u{dff}'],
        letters: JOINER,
        after: VIRAMAS,
    },
    // Mongolian selects the shapes of letters, and sets off suffixes.
    Exception {
        before: &['\u{1820}'..='\u{18aa}'],
        letters: &['\u{180b}'..='\u{180f}', '\u{202f}'..='\u{202f}'],
        after: &[],
    },
    // Emoji sequences: symbols in color, keycaps, and combinations such as an astronaut.
    Exception {
        before: TEXT_SYMBOLS,
        letters: EMOJI_SELECTOR,
        after: &[],
    },
    Exception {
        before: &['#'..='#', '*'..='*', '0'..='9'],
        letters: EMOJI_SELECTOR,
        after: &['\u{20e3}'..='\u{20e3}'],
    },
    Exception {
        before: EMOJI_JOINING,
        letters: JOINER,
        after: &['\u{2194}'..='\u{2b55}', '\u{1f300}'..='\u{1faff}'],
    },
    // The full-width space and slash are ordinary punctuation in Chinese, Japanese and Korean.
    Exception {
        before: CJK,
        letters: &['\u{3000}'..='\u{3000}'],
        after: CJK,
    },
    Exception {
        before: CJK,
        letters: FULL_WIDTH_SLASH,
        after: &[],
    },
    Exception {
        before: &[],
        letters: FULL_WIDTH_SLASH,
        after: CJK,
    },
];

const NON_JOINER: Class = &['\u{200c}'..='\u{200c}'];
const JOINER: Class = &['\u{200d}'..='\u{200d}'];
const EMOJI_SELECTOR: Class = &['\u{fe0f}'..='\u{fe0f}'];
const FULL_WIDTH_SLASH: Class = &['\u{ff0f}'..='\u{ff0f}'];

/// The Arabic letters that join the next letter, and the vowel marks.
const ARABIC_JOINING: Class = &[
    '\u{626}'..='\u{626}',
    '\u{628}'..='\u{628}',
    '\u{62a}'..='\u{62e}',
    '\u{633}'..='\u{647}',
    '\u{649}'..='\u{65f}',
    '\u{678}'..='\u{687}',
    '\u{69a}'..='\u{6bf}',
    '\u{6c1}'..='\u{6c2}',
    '\u{6cc}'..='\u{6cc}',
    '\u{6ce}'..='\u{6ce}',
    '\u{6d0}'..='\u{6d1}',
];

const VIRAMAS: Class = &[
    '\u{94d}'..='\u{94d}',
    '\u{9cd}'..='\u{9cd}',
    '\u{a4d}'..='\u{a4d}',
    '\u{acd}'..='\u{acd}',
    '\u{b4d}'..='\u{b4d}',
    '\u{bcd}'..='\u{bcd}',
    '\u{c4d}'..='\u{c4d}',
    '\u{ccd}'..='\u{ccd}',
    '\u{d4d}'..='\u{d4d}',
    '\u{dca}'..='\u{dca}',
    '\u{1039}'..='\u{103a}',
    '\u{17d2}'..='\u{17d2}',
];

/// The ranges with symbols that are only drawn as emoji if a selector follows.
const TEXT_SYMBOLS: Class = &[
    '\u{a9}'..='\u{a9}',
    '\u{ae}'..='\u{ae}',
    '\u{203c}'..='\u{203c}',
    '\u{2049}'..='\u{2049}',
    '\u{2122}'..='\u{2b55}',
    '\u{3030}'..='\u{3030}',
    '\u{303d}'..='\u{303d}',
    '\u{3297}'..='\u{3299}',
    '\u{1f170}'..='\u{1f237}',
    '\u{1f321}'..='\u{1f3f7}',
    '\u{1f43f}'..='\u{1f441}',
    '\u{1f4fd}'..='\u{1f4fd}',
    '\u{1f549}'..='\u{1f5fa}',
    '\u{1f6cb}'..='\u{1f6f3}',
];

/// What precedes the joiner in emoji sequences: people, skin tones, the emoji selector, and a few others.
const EMOJI_JOINING: Class = &[
    '\u{fe0f}'..='\u{fe0f}',
    '\u{1f344}'..='\u{1f34b}',
    '\u{1f3c3}'..='\u{1f3cc}',
    '\u{1f3f3}'..='\u{1f43b}',
    '\u{1f466}'..='\u{1f48b}',
    '\u{1f62e}'..='\u{1f64e}',
    '\u{1f6a3}'..='\u{1f6b6}',
    '\u{1f91d}'..='\u{1f93e}',
    '\u{1f9af}'..='\u{1f9df}',
    '\u{1faef}'..='\u{1faf2}',
];

/// Chinese, Japanese and Korean letters, with their punctuation and the full-width forms.
const CJK: Class = &[
    '\u{3001}'..='\u{9fff}',
    '\u{ac00}'..='\u{d7a3}',
    '\u{ff01}'..='\u{ff9f}',
    '\u{20000}'..='\u{3ffff}',
];

/// Letters that are suspicious in a word with ASCII letters: Greek, Cyrillic, Roman numerals and Latin ligatures. The
/// gaps are Greek letters that resemble no Latin one, and are common as symbols, as in `10μs`.
const LATIN_LOOKALIKES: Class = &[
    '\u{370}'..='\u{392}',
    '\u{395}'..='\u{397}',
    '\u{399}'..='\u{3a1}',
    '\u{3a4}'..='\u{3a7}',
    '\u{3aa}'..='\u{3b3}',
    '\u{3b5}'..='\u{3ba}',
    '\u{3bd}'..='\u{3bf}',
    '\u{3c1}'..='\u{52f}',
    '\u{2160}'..='\u{217f}',
    '\u{fb00}'..='\u{fb06}',
];

/// Returns a key as it is, or [`quoted_name`] if it could be taken for another one.
#[must_use]
pub fn shown_key(key: &str) -> String {
    // The key is empty, or has a space at its start or its end, or two in a row.
    let has_unclear_spaces = key.split(' ').any(str::is_empty);
    if has_unclear_spaces || key.starts_with('"') || !misleading_offsets(key).is_empty() {
        quoted_name(key)
    } else {
        key.to_owned()
    }
}

/// Puts a name in double quotes, and escapes its misleading characters as in `\u{200b}`. Use it instead of `{:?}`,
/// which also escapes the vowel signs of scripts such as Thai and Devanagari.
#[must_use]
pub fn quoted_name(name: &str) -> String {
    let misleading = misleading_offsets(name);
    let mut text = String::from('"');
    for (offset, letter) in name.char_indices() {
        if misleading.binary_search(&offset).is_ok() {
            text.extend(letter.escape_unicode());
        } else if matches!(letter, '"' | '\\') {
            text.extend(['\\', letter]);
        } else {
            text.push(letter);
        }
    }
    text + "\""
}

/// Returns the byte offsets of the characters to escape, in ascending order.
fn misleading_offsets(name: &str) -> Vec<usize> {
    let mut offsets = suspicious_offsets(name);
    offsets.extend(unnormalized_offsets(name));
    offsets.extend(foreign_offsets(name));
    offsets.sort_unstable();
    offsets
}

/// Finds the [`SUSPICIOUS`] characters that their neighbors do not need.
fn suspicious_offsets(name: &str) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut before = None;
    let mut letters = name.char_indices().peekable();
    while let Some((offset, letter)) = letters.next() {
        let after = letters.peek().map(|&(_, next)| next);
        if contains(SUSPICIOUS, letter) && !EXCEPTIONS.iter().any(|rule| rule.allows(before, letter, after)) {
            offsets.push(offset);
        }
        before = Some(letter);
    }
    offsets
}

/// Finds the characters that NFC would replace, move, or combine with an earlier one.
fn unnormalized_offsets(name: &str) -> Vec<usize> {
    if is_nfc(name) {
        return Vec::new();
    }

    let mut offsets = Vec::new();
    let mut normalized = String::new();
    for (offset, letter) in name.char_indices() {
        normalized.push(letter);
        if !is_nfc(&normalized) {
            offsets.push(offset);
            normalized = normalized.nfc().collect();
        }
    }
    offsets
}

/// In each word that mixes ASCII letters with [`LATIN_LOOKALIKES`], finds the letters of the rarer kind.
fn foreign_offsets(name: &str) -> Vec<usize> {
    let letters = Vec::from_iter(name.char_indices());
    let mut offsets = Vec::new();
    for word in letters.split(|(_, letter)| !letter.is_alphabetic()) {
        let ascii = Vec::from_iter(word.iter().filter(|(_, letter)| letter.is_ascii()));
        let lookalikes = Vec::from_iter(word.iter().filter(|(_, letter)| contains(LATIN_LOOKALIKES, *letter)));
        let rarer = if ascii.len() < lookalikes.len() {
            ascii
        } else {
            lookalikes
        };
        offsets.extend(rarer.iter().map(|(offset, _)| offset));
    }
    offsets
}

impl Exception {
    fn allows(&self, before: Option<char>, letter: char, after: Option<char>) -> bool {
        let accepts = |class: Class, neighbor: Option<char>| {
            class.is_empty() || neighbor.is_some_and(|neighbor| contains(class, neighbor))
        };
        contains(self.letters, letter) && accepts(self.before, before) && accepts(self.after, after)
    }
}

fn contains(class: Class, letter: char) -> bool {
    class.iter().any(|range| range.contains(&letter))
}

/// Returns the JavaScript regular expression for a [`SUSPICIOUS`] character that its neighbors do not need.
pub(crate) fn suspicious_pattern() -> String {
    let look = |direction: &str, class: Class| match class {
        [] => String::new(),
        _ => format!("(?{direction}{})", class_pattern(class)),
    };
    let allowed = EXCEPTIONS
        .iter()
        .map(|rule| look("<=", rule.before) + &class_pattern(rule.letters) + &look("=", rule.after));
    format!("(?!{}){}", Vec::from_iter(allowed).join("|"), class_pattern(SUSPICIOUS))
}

/// Returns the JavaScript regular expression for one of the [`LATIN_LOOKALIKES`].
pub(crate) fn lookalike_pattern() -> String {
    class_pattern(LATIN_LOOKALIKES)
}

fn class_pattern(class: Class) -> String {
    let ranges = class
        .iter()
        .map(|range| format!("{}-{}", range.start().escape_unicode(), range.end().escape_unicode()));
    format!("[{}]", String::from_iter(ranges))
}
