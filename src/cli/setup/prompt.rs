//! Reads an invitation from stdin. On a terminal, the input is not echoed, and none of it is left over for the shell.

use std::io::{self, BufRead, IsTerminal as _, Read as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use ticketlock_input::invitation::{BYTES_MAX, InvitationError};

const CONTROL_C: u8 = 3;
const CONTROL_D: u8 = 4;
/// A paste is considered complete after this many tenths of a second without input.
const PASTE_PAUSE_TENTHS: u8 = 10;

pub fn read_invitation() -> io::Result<String> {
    let mut input = io::stdin().lock().take(BYTES_MAX as u64 + 1);
    let mut bytes = Vec::new();
    if io::stdin().is_terminal() {
        let original = tcgetattr(io::stdin())?;
        let pasted = read_hidden(&mut input, original.clone());
        tcsetattr(io::stdin(), OptionalActions::Flush, &original)?;
        writeln!(io::stderr())?;
        bytes = pasted?;
    } else {
        input.read_to_end(&mut bytes)?;
    }

    if bytes.len() > BYTES_MAX {
        return Err(io::Error::other(InvitationError::TooLarge));
    }
    ticketlock_input::decode(&bytes)
}

fn read_hidden(input: &mut impl BufRead, mut modes: Termios) -> io::Result<Vec<u8>> {
    // Disable canonical mode, which limits the line length, and signal keys, because a signal would leave echo turned
    // off.
    modes
        .local_modes
        .remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
    modes.special_codes[SpecialCodeIndex::VMIN] = 1;
    modes.special_codes[SpecialCodeIndex::VTIME] = 0;
    tcsetattr(io::stdin(), OptionalActions::Now, &modes)?;
    write!(io::stderr(), "Paste the invitation and press Enter (input is hidden): ")?;

    let mut bytes = Vec::new();
    for byte in input.by_ref().bytes() {
        match byte? {
            CONTROL_C => return Err(io::Error::other("interrupted; nothing was changed")),
            b'\n' | b'\r' | CONTROL_D => break,
            other => bytes.push(other),
        }
    }

    // A line-wrapped invitation has more lines, so keep reading until the paste pauses.
    modes.special_codes[SpecialCodeIndex::VMIN] = 0;
    modes.special_codes[SpecialCodeIndex::VTIME] = PASTE_PAUSE_TENTHS;
    tcsetattr(io::stdin(), OptionalActions::Now, &modes)?;
    input.read_to_end(&mut bytes)?;
    Ok(bytes)
}
