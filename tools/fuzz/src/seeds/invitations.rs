//! An invitation as its content, as a line, and as a part of a mail.

use ticketlock_input::invitation::line_of;

use crate::Seed;

const CONTENT: &[u8] = br#"{"endpoints":["https://[::1]:8476"],"authorities":["MAA="],"token":"t",
    "identity":"jobs","rights":["all keys: acquire"],"expires":1}"#;

pub(super) fn seeds() -> Vec<Seed> {
    let line = line_of(CONTENT);
    let (start, end) = line.split_at(72);
    let mail = format!("Hello,\r\n> {start}\r\n> {end}\r\nAnn");
    vec![
        ("content", CONTENT.to_vec()),
        ("line", line.into_bytes()),
        ("mail", mail.into_bytes()),
    ]
}
