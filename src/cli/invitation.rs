//! Reads the invitation in `TICKETLOCK_INVITATION`, an alternative to the files that `ticketlock join` writes.

use ticketlock::internals::system::clock::unix_seconds;
pub use ticketlock_input::invitation::{INVITATION_VARIABLE, Invitation, InvitationError, is_endpoint};

/// Returns the invitation in the variable, or why it cannot be used. Returns `None` if the variable is not set.
pub fn check_variable() -> Result<Option<Invitation>, InvitationError> {
    let text = std::env::var_os(INVITATION_VARIABLE);
    text.map(|text| parse_unexpired(&text.to_string_lossy())).transpose()
}

/// Returns the invitation that [`check_variable`] has accepted at the start, even if it has expired since.
pub fn from_variable() -> Option<Invitation> {
    let text = std::env::var_os(INVITATION_VARIABLE)?;
    Invitation::parse(&text.to_string_lossy()).ok()
}

pub fn parse_unexpired(text: &str) -> Result<Invitation, InvitationError> {
    let invitation = Invitation::parse(text)?;
    invitation.check_expiry(unix_seconds())?;
    Ok(invitation)
}
