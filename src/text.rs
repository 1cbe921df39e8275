//! Makes text from other users safe to print and to log.

mod names;

pub(crate) use names::{lookalike_pattern, suspicious_pattern};
pub use names::{quoted_name, shown_key};

/// Replaces characters that could control the reader's terminal, or change how the text around them looks.
#[must_use]
pub fn printable(text: &str) -> String {
    replace_unless(text, is_printable)
}

/// Escapes the characters that [`printable`] replaces in a line of JSON. Its strings keep their content.
#[must_use]
pub fn printable_json(json: &str) -> String {
    if json.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return json.to_owned();
    }

    let mut text = String::with_capacity(json.len());
    for letter in json.chars() {
        if is_printable(letter) {
            text.push(letter);
        } else {
            for unit in letter.encode_utf16(&mut [0; 2]) {
                text.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }
    text
}

/// Like [`printable`], for a log line. Keeps newlines, and the escape character for the logger's own ANSI colors.
#[cfg(any(feature = "cli", test))]
pub(crate) fn printable_line(line: &str) -> String {
    replace_unless(line, |letter| is_printable(letter) || matches!(letter, '\n' | '\u{1b}'))
}

fn replace_unless(text: &str, is_allowed: impl Fn(char) -> bool) -> String {
    text.chars()
        .map(|letter| if is_allowed(letter) { letter } else { '\u{fffd}' })
        .collect()
}

/// False for control characters, line separators, and invisible characters such as those that reverse the direction of
/// the text.
fn is_printable(letter: char) -> bool {
    let is_invisible = matches!(
        letter,
        '\u{ad}'
            | '\u{61c}'
            | '\u{200b}'
            | '\u{200e}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}'
            | '\u{e0000}'..='\u{e0fff}'
    );
    !letter.is_control() && !is_invisible
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: control characters and those that change the direction of the text are replaced. Visible characters stay
    /// as they are.
    #[test]
    fn only_visible_characters_are_printed() {
        for letter in '\0'..=char::MAX {
            let text = printable(&letter.to_string());
            let is_escaped = letter.escape_debug().to_string().starts_with("\\u");
            if !is_escaped {
                let is_line_break = letter.is_control();
                assert_eq!(text == letter.to_string(), !is_line_break, "{letter:?}");
            }
            if letter.is_control() || ('\u{202a}'..='\u{202e}').contains(&letter) {
                assert_eq!(text, "\u{fffd}", "{letter:?}");
            }
        }
        let json = serde_json::json!({ "k\u{9b}": "a\n\u{202e}\u{7f}ключ👩\u{e0041}" });
        let text = printable_json(&json.to_string());
        assert_eq!(text, r#"{"k\u009b":"a\n\u202e\u007fключ👩\udb40\udc41"}"#);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).ok(), Some(json));
        assert_eq!(printable("a\u{202e}b\u{9b}c\u{2028}d"), "a\u{fffd}b\u{fffd}c\u{fffd}d");
        assert_eq!(printable("e\u{301} 👩\u{200d}🚀 ключ"), "e\u{301} 👩\u{200d}🚀 ключ");
        assert_eq!(
            printable_line("\u{1b}[32mINFO\u{1b}[0m \u{9b}x\n"),
            "\u{1b}[32mINFO\u{1b}[0m \u{fffd}x\n"
        );
    }
}
