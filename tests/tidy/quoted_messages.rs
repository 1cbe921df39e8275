//! Checks that the messages quoted in the troubleshooting guide still occur in the source.

use super::source_files::{SourceFile, read, source_files};
use super::{check, source_file};

const PAGE: &str = "docs/operate/troubleshooting.md";

/// Messages of the operating system and rustls.
const OTHER_SOFTWARE: &[&str] = &[
    "Address already in use",
    "Connection refused",
    "certificate not valid for name",
];

/// Code spans that start like this are commands or options, not messages.
const COMMANDS: &[&str] = &["ticketlock ", "journalctl ", "--"];

/// Returns the page's inline code spans that have multiple words and are not commands.
fn quoted_messages(page: &str) -> Vec<String> {
    let prose = page.split("```").step_by(2);
    prose
        .flat_map(|part| part.split('`').skip(1).step_by(2))
        .map(|span| span.replace('\n', " "))
        .filter(|span| span.contains(' ') && !COMMANDS.iter().any(|command| span.starts_with(command)))
        .collect()
}

/// Returns a file's code without comments and its inline test module, and with `\` continuations joined.
fn product_code(source: &SourceFile) -> String {
    let lines: Vec<&str> = source
        .code_lines()
        .map(|(_, line)| line.trim_start())
        .take_while(|line| *line != "mod tests {")
        .collect();
    lines.join("\n").replace("\\\n", "")
}

/// Goal: an operator who searches the troubleshooting guide for a current message finds it.
#[test]
fn quoted_messages_occur_in_the_source() {
    let code: Vec<String> = source_files(".rs")
        .iter()
        .filter(|source| source.path.starts_with("src/") || source.path.starts_with("client-rs/src/"))
        .filter(|source| !source.path.contains("tests"))
        .map(product_code)
        .collect();
    let messages = quoted_messages(&read(PAGE));
    assert!(!messages.is_empty(), "{PAGE} quotes no messages");

    let missing = messages
        .iter()
        .filter(|message| !OTHER_SOFTWARE.contains(&message.as_str()))
        // The server inserts the name of the permission.
        .map(|message| message.replace("may not acquire", "may not {name}"))
        .filter(|message| !code.iter().any(|text| text.contains(message.as_str())));
    check(
        missing
            .map(|message| format!("{PAGE}: `{message}` does not occur in the source"))
            .collect(),
    );
}

/// Goal: the check handles wrapped quotes and literals, and ignores commands, code blocks, comments and tests.
#[test]
fn messages_are_extracted() {
    let page = "`a b`, `field`, `ticketlock ls`\n```\n`c d`\n```\n`e\nf`";
    assert_eq!(quoted_messages(page), ["a b", "e f"]);

    let source = source_file("src/a.rs", "// comment\n\"a \\\n    b\"\nmod tests {\n\"c d\"");
    assert_eq!(product_code(&source), "\"a b\"");
}
