//! Reads the client's configuration from environment variables, if the application opts in.

use ticketlock_input::invitation::{INVITATION_VARIABLE, Invitation};

use crate::Error;
use crate::net::tls::ClientTls;
use crate::net::token::{ClientToken, TokenSource};

pub(crate) fn endpoints() -> Vec<String> {
    let Some(list) = variable("TICKETLOCK_ENDPOINT") else {
        return Vec::new();
    };
    list.split(',').map(|url| url.trim().to_owned()).collect()
}

/// Returns the invitation in the environment if it lists all of the application's own `endpoints`, so that no other
/// server receives its token. A malformed invitation lists none, and is an error only if it has to supply them.
pub(crate) fn invitation(endpoints: &[String]) -> Result<Option<Invitation>, Error> {
    let Some(text) = invitation_text() else {
        return Ok(None);
    };
    let invitation = match Invitation::parse(&text) {
        Ok(invitation) => invitation,
        Err(error) if endpoints.is_empty() => return Err(Error::Argument(format!("{INVITATION_VARIABLE}: {error}"))),
        Err(_) => return Ok(None),
    };

    let mut urls = endpoints.iter().filter(|url| !url.trim().is_empty());
    let is_listed = urls.all(|url| invitation.lists(url));
    Ok(is_listed.then_some(invitation))
}

/// Returns `None` if the variable is empty, even if it was read from a file with a byte order mark.
pub(crate) fn invitation_text() -> Option<String> {
    variable(INVITATION_VARIABLE).filter(|text| text != "\u{feff}")
}

pub(crate) fn token() -> Result<Option<TokenSource>, Error> {
    if let Some(token) = variable("TICKETLOCK_TOKEN") {
        let token = ClientToken::new(&token).map_err(|error| Error::Argument(format!("TICKETLOCK_TOKEN: {error}")))?;
        return Ok(Some(TokenSource::Stored(token)));
    }
    let Some(path) = variable("TICKETLOCK_TOKEN_FILE") else {
        return Ok(None);
    };
    let token = ClientToken::from_file(path.into());
    let token = token.map_err(|error| Error::Argument(format!("TICKETLOCK_TOKEN_FILE: {error}")))?;
    if token.is_empty() {
        return Err(Error::Argument(
            "TICKETLOCK_TOKEN_FILE: the file is empty; use the client.token file that `ticketlock join` writes"
                .to_owned(),
        ));
    }
    Ok(Some(TokenSource::Stored(token)))
}

pub(crate) fn tls_files() -> Result<ClientTls, Error> {
    let mut files = ClientTls::new();
    if let Some(path) = variable("TICKETLOCK_CA") {
        files = files.ca_file(path);
    }
    match (variable("TICKETLOCK_CERT"), variable("TICKETLOCK_CERT_KEY")) {
        (Some(certificate), Some(key)) => Ok(files.certificate(certificate, key)),
        (None, None) => Ok(files),
        _ => Err(Error::Argument(
            "TICKETLOCK_CERT and TICKETLOCK_CERT_KEY must be set together".to_owned(),
        )),
    }
}

/// Returns the trimmed value of an environment variable, or `None` if it is unset or empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?;
    let value = value.to_string_lossy().trim().to_owned();
    if value.is_empty() { None } else { Some(value) }
}
