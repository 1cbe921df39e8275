//! Explains the errors in a TOML file that come from pasting: Markdown fences, invisible characters and typographic
//! quotes. The parser reports them as missing values or invalid keys, on a line that looks correct.

use std::ops::Range;

use crate::line_at;

/// A likely cause of a parser's error.
#[derive(Debug)]
pub struct PasteMistake {
    /// Counted from 1.
    pub line: usize,
    /// The problem and its fix. It quotes nothing from the file.
    pub problem: String,
}

/// Looks for a paste mistake in a text that the TOML parser has rejected with an error at `span`.
#[must_use]
pub fn find_paste_mistake(text: &str, span: Range<usize>) -> Option<PasteMistake> {
    let (offset, problem) = find_outside_strings(text).or_else(|| find_in_rejected_string(text, span))?;
    Some(PasteMistake {
        line: line_at(text, offset),
        problem,
    })
}

/// Describes the first character that looks like an ordinary space or like nothing, such as "a no-break space (U+00A0)".
#[must_use]
pub fn find_invisible(text: &str) -> Option<String> {
    text.chars().find_map(describe_invisible)
}

/// Returns the offset and description of the first mistake outside strings and comments, where it is never valid.
fn find_outside_strings(text: &str) -> Option<(usize, String)> {
    // The parser accepts a byte order mark at the start.
    let mut rest = text.strip_prefix('\u{feff}').unwrap_or(text);
    while let Some(character) = rest.chars().next() {
        let offset = text.len() - rest.len();
        if (rest.starts_with("```") || rest.starts_with("~~~")) && line_before(text, offset).trim().is_empty() {
            let problem = "this line is a Markdown code fence, not TOML; delete the opening and closing fences";
            return Some((offset, problem.to_owned()));
        }
        if let Some(name) = describe_invisible(character) {
            let fix = if character.is_whitespace() {
                "replace it with an ordinary space"
            } else {
                "delete it"
            };
            return Some((offset, format!("column {} has {name}; {fix}", column_at(text, offset))));
        }
        if matches!(character, '\u{2018}'..='\u{201f}') {
            let column = column_at(text, offset);
            let problem = format!("column {column} has a typographic quote; use straight quotes (\")");
            return Some((offset, problem));
        }

        let length = match character {
            '#' => rest.find('\n').unwrap_or(rest.len()),
            '"' | '\'' => string_length(rest),
            _ => character.len_utf8(),
        };
        rest = rest.get(length..)?;
    }
    None
}

/// Finds an invisible character in a string that is valid TOML, but not one of the expected values.
fn find_in_rejected_string(text: &str, span: Range<usize>) -> Option<(usize, String)> {
    let string = text.get(span.clone()).filter(|part| part.starts_with(['"', '\'']))?;
    let name = find_invisible(string)?;
    Some((span.start, format!("the quoted text has {name}; retype it")))
}

/// Returns the length in bytes of the string at the start of `text`, including its quotes. A single-line string without
/// a closing quote ends with its line.
fn string_length(text: &str) -> usize {
    let quotes = ["\"\"\"", "'''", "\"", "'"];
    let quote = quotes.into_iter().find(|quote| text.starts_with(quote)).unwrap_or("'");
    let is_multiline = quote.len() > 1;

    let mut characters = text.char_indices().skip(quote.len());
    while let Some((offset, character)) = characters.next() {
        let rest = text.get(offset..).unwrap_or_default();
        if rest.starts_with(quote) && is_multiline {
            // Consume the whole run of quotes, because a multiline string's content can itself end with quotes.
            return text.len() - rest.trim_start_matches(character).len();
        }
        if rest.starts_with(quote) || (character == '\n' && !is_multiline) {
            return offset + 1;
        }
        if character == '\\' && quote.starts_with('"') {
            characters.next();
        }
    }
    text.len()
}

fn describe_invisible(character: char) -> Option<String> {
    let name = match character {
        ' ' | '\t' | '\n' | '\r' => return None,
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
        '\u{200b}' => "a zero-width space",
        '\u{feff}' => "a byte order mark",
        // The soft hyphen, joiners, direction marks and variation selectors.
        '\u{ad}' | '\u{61c}' | '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' => {
            "an invisible character"
        }
        '\u{fe00}'..='\u{fe0f}' => "an invisible character",
        _ if character.is_control() => "a control character",
        _ if character.is_whitespace() => "a Unicode space",
        _ => return None,
    };
    Some(format!("{name} (U+{:04X})", u32::from(character)))
}

/// Returns the part of a line that precedes the byte at `offset`.
fn line_before(text: &str, offset: usize) -> &str {
    let before = text.get(..offset).unwrap_or_default();
    let before = before.strip_prefix('\u{feff}').unwrap_or(before);
    before.rsplit('\n').next().unwrap_or_default()
}

/// Counts characters from 1.
fn column_at(text: &str, offset: usize) -> usize {
    line_before(text, offset).chars().count() + 1
}

#[cfg(test)]
mod tests {
    use super::find_paste_mistake;

    fn check(text: &str) -> Option<String> {
        find_paste_mistake(text, 0..0).map(|mistake| format!("{}: {}", mistake.line, mistake.problem))
    }

    /// Goal: the message names the place and the character, whatever precedes it.
    #[test]
    fn mistakes_are_located() {
        for (text, expected) in [
            ("\u{feff}```toml\na = 1\n```", "1: this line is a Markdown code fence"),
            ("a = 1\r\n  ~~~\r\n", "2: this line is a Markdown code fence"),
            ("# it's\na = 'ä'\u{a0}", "2: column 8 has a no-break space (U+00A0)"),
            (
                "a = \"open\n\u{200b}b = 1",
                "2: column 1 has a zero-width space (U+200B)",
            ),
            (
                "a = 'c:\\'\n\u{feff}b = 1",
                "2: column 1 has a byte order mark (U+FEFF)",
            ),
            ("a = \"\"\u{3000}", "1: column 7 has a Unicode space (U+3000)"),
            ("a = '''b''''\u{1a}", "1: column 13 has a control character (U+001A)"),
            ("a = \u{201c}b\u{201d}", "1: column 5 has a typographic quote"),
        ] {
            let found = check(text).unwrap_or_default();
            assert!(found.starts_with(expected), "{text:?}: {found}");
        }
    }

    /// Goal: characters that are valid where they stand do not hide the parser's own error.
    #[test]
    fn strings_and_comments_are_not_blamed() {
        for text in [
            "\u{feff}a = 1 # \u{a0}\u{201c}",
            "a = \"\\\"\u{a0}\"\nb = '\u{200b}'",
            "a = \"\"\"\n```\n\"\u{a0}\"\"\"\"\nb = '\u{a0}'",
            "a = '''\n```\n'''",
            "a = ```",
        ] {
            assert_eq!(check(text), None, "{text:?}");
        }
    }
}
