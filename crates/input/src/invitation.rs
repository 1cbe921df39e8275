//! The line that `ticketlock invite` prints: `tli1_`, a JSON object in Base64 for URLs, a dot, and a checksum.
//!
//! The line uses only characters that GitLab can mask in CI variables. The libraries in `clients/` and the web UI read
//! the same format.
//!
//! Invariant: no error contains a part of the line.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The environment variable from which the CLI and the libraries read an invitation.
pub const INVITATION_VARIABLE: &str = "TICKETLOCK_INVITATION";
/// Bound: the size of the input, including any wrapping and quoting that an email client has added.
pub const BYTES_MAX: usize = 64 << 10;
/// The digit is the version. Readers ignore unknown fields, so only an incompatible change needs a new one.
const START: &str = "tli1_";
const CHECKSUM_DIGITS: usize = 8;

/// All that a client needs to use a server. It has no `Debug`, because it contains a secret.
#[derive(Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Invitation {
    pub endpoints: Vec<String>,
    /// The CA certificates, as Base64-encoded DER. If there are none, the client uses the system trust store.
    authorities: Vec<String>,
    pub token: String,
    pub identity: String,
    /// What the identity was allowed when it was invited, as texts for people.
    pub rights: Vec<String>,
    /// The end of the access token, in seconds since 1970.
    pub expires: Option<u64>,
}

/// The reason why a text cannot be used as an invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    #[error("the invitation is empty; run `ticketlock invite` on the server and use the line that it prints")]
    Empty,
    #[error("the invitation is larger than the limit of {} KiB", BYTES_MAX >> 10)]
    TooLarge,
    #[error(
        "the input is not an invitation, or its start is missing; `ticketlock invite` prints a line that starts with \
         tli1_"
    )]
    NoStart,
    #[error("the invitation uses a newer format; upgrade the Ticketlock CLI or library that reads it")]
    NewerVersion,
    #[error("the invitation is truncated; copy the whole line again")]
    CutOff,
    #[error("the invitation is corrupt: part of it is missing or was modified; copy the whole line again")]
    Damaged,
    #[error("the input contains multiple invitations; use only one")]
    Several,
    #[error("the invitation has expired; create a new one with `ticketlock invite` on the server")]
    Expired,
}

impl Invitation {
    /// Finds the invitation in a text, which may be wrapped or quoted.
    pub fn parse(text: &str) -> Result<Self, InvitationError> {
        if text.len() > BYTES_MAX {
            return Err(InvitationError::TooLarge);
        }
        let mut line = text.to_owned();
        line.retain(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));

        let (_, rest) = line.split_once(START).ok_or_else(|| explain_missing_start(&line))?;
        let (content, rest) = rest.split_once('.').ok_or(InvitationError::CutOff)?;
        let (stated, rest) = rest.split_at_checked(CHECKSUM_DIGITS).ok_or(InvitationError::CutOff)?;
        if stated != checksum(content) {
            return Err(InvitationError::Damaged);
        }
        if rest.contains(START) {
            return Err(InvitationError::Several);
        }

        let json = BASE64_URL_SAFE_NO_PAD
            .decode(content)
            .map_err(|_| InvitationError::Damaged)?;
        match serde_json::from_slice::<Self>(&json) {
            Ok(invitation) if invitation.is_well_formed() => Ok(invitation),
            _ => Err(InvitationError::Damaged),
        }
    }

    /// Validates the fields. The checksum is no protection, since anyone can compute it, and these values end up in
    /// files that a shell reads.
    fn is_well_formed(&self) -> bool {
        !self.endpoints.is_empty()
            && self.endpoints.iter().all(|url| is_endpoint(url))
            && self.authorities().len() == self.authorities.len()
            && !self.token.is_empty()
            && self.token.bytes().all(|byte| byte.is_ascii_graphic())
    }

    /// True if the URL is one of the invitation's endpoints. No other server may receive the token.
    #[must_use]
    pub fn lists(&self, url: &str) -> bool {
        let url = comparable_url(url);
        self.endpoints.iter().any(|listed| comparable_url(listed) == url)
    }

    /// Fails if the access token has ended at this time, in seconds since 1970.
    pub fn check_expiry(&self, now_seconds: u64) -> Result<(), InvitationError> {
        match self.expires {
            Some(end) if end <= now_seconds => Err(InvitationError::Expired),
            _ => Ok(()),
        }
    }

    /// Returns the text that [`parse`](Self::parse) reads.
    #[must_use]
    pub fn to_line(&self) -> String {
        line_of(serde_json::json!(self).to_string().as_bytes())
    }

    /// Returns the certificates to trust, as DER.
    #[must_use]
    pub fn authorities(&self) -> Vec<Vec<u8>> {
        self.authorities
            .iter()
            .filter_map(|text| BASE64_STANDARD.decode(text).ok())
            .collect()
    }

    /// Adds a certificate to trust.
    pub fn add_authority(&mut self, der: &[u8]) {
        self.authorities.push(BASE64_STANDARD.encode(der));
    }
}

/// Encodes the content of an invitation, and adds the version and the checksum.
#[must_use]
pub fn line_of(json: &[u8]) -> String {
    let content = BASE64_URL_SAFE_NO_PAD.encode(json);
    format!("{START}{content}.{}", checksum(&content))
}

/// True for `https://HOST` with an optional port.
#[must_use]
pub fn is_endpoint(url: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:[]".contains(letter);
    let address = url.strip_prefix("https://").unwrap_or_default();
    !address.is_empty() && address.chars().all(is_allowed)
}

/// Removes the parts of a URL that do not change its server: a final slash, and the default port of https.
#[must_use]
pub fn comparable_url(url: &str) -> &str {
    let url = url.trim().trim_end_matches('/');
    match url.strip_suffix(":443") {
        Some(without_port) if url.starts_with("https://") => without_port,
        _ => url,
    }
}

fn checksum(content: &str) -> String {
    let hash = digest(&SHA256, content.as_bytes());
    let bytes = hash.as_ref().iter().take(CHECKSUM_DIGITS / 2);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

fn explain_missing_start(line: &str) -> InvitationError {
    match line.strip_prefix("tli").and_then(|rest| rest.split_once('_')) {
        Some((version, _)) if version.parse::<u32>().is_ok() => InvitationError::NewerVersion,
        _ if line.is_empty() => InvitationError::Empty,
        _ => InvitationError::NoStart,
    }
}
