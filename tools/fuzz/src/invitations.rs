//! Parses any input as an invitation, and as the content of one, because mutations rarely pass the checksum.

use ticketlock_input::invitation::{BYTES_MAX, Invitation, line_of};

pub fn run(bytes: &[u8]) {
    check(&String::from_utf8_lossy(bytes));
    check(&line_of(bytes));
}

fn check(text: &str) {
    let Ok(invitation) = Invitation::parse(text) else {
        return;
    };
    assert!(text.len() <= BYTES_MAX);
    for url in &invitation.endpoints {
        assert!(url.starts_with("https://") && !url.contains([',', '\n', '$', '@']));
    }

    let line = invitation.to_line();
    assert!(line.len() > BYTES_MAX || Invitation::parse(&line) == Ok(invitation));
}
