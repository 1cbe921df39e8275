//! Verifies JWTs against one version of the issuers and their keys, and caches the tokens that it has admitted.

use std::collections::HashMap;
use std::sync::Arc;

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use ring::digest::{SHA256, digest};
use serde_json::Value as Json;

use super::crypto;
use super::issuers::Issuer;
use super::keys::{KeySets, signature_algorithm};
use crate::status::{ApiError, ErrorReason};
use crate::sync::{AtomicU64, Mutex, Ordering};
use crate::system::clock::unix_seconds;

const TOKEN_BYTES_MAX: usize = 8 * 1024;
/// The cache starts over when it has this many tokens. Strangers cannot fill it, because it has no rejected ones.
const CACHED_TOKENS_MAX: usize = 16 * 1024;
/// How far the issuer's clock may be ahead. `exp` has no such leeway, because tokens are replaced minutes before it.
const NOT_BEFORE_LEEWAY_SECONDS: u64 = 60;
/// The longest claim in an error, which is sent in a header.
const SHOWN_CHARACTERS_MAX: usize = 200;

pub(in crate::access) struct Verifier {
    /// Increases with each change of the access rules or keys.
    pub version: u64,
    issuers: Vec<Arc<Issuer>>,
    keys: KeySets,
    /// By the hash of the token, so that the duration of a lookup reveals nothing about it.
    admitted: Mutex<HashMap<TokenHash, Arc<Jwt>, foldhash::fast::RandomState>>,
}

type TokenHash = [u8; 32];

/// A token that was admitted. It may have expired since.
pub(crate) struct Jwt {
    pub identity: Arc<str>,
    pub issuer: String,
    pub subject: Option<String>,
    /// Unix time in seconds.
    expires: u64,
    /// For errors.
    description: String,
    /// Kept so that an open stream can be checked against later keys and entries.
    token: Box<str>,
    /// The latest [`Verifier::version`] that is known to admit the token with this identity.
    admitted_by: AtomicU64,
}

pub(in crate::access) enum Rejection {
    Invalid(String),
    /// The issuer may have published this key since the latest fetch.
    UnknownKey {
        issuer: String,
        key_id: String,
    },
}

/// Returns true if the token starts like a JSON object in Base64.
pub(in crate::access) fn is_jwt(token: &str) -> bool {
    token.starts_with("eyJ")
}

impl Verifier {
    pub(in crate::access) fn new(version: u64, issuers: Vec<Arc<Issuer>>, keys: KeySets) -> Self {
        Self {
            version,
            issuers,
            keys,
            admitted: Mutex::default(),
        }
    }

    pub(in crate::access) fn cached(&self, token: &str) -> Option<Arc<Jwt>> {
        let hash = token_hash(token);
        self.admitted.lock().get(&hash).cloned()
    }

    /// Checks everything except the token's expiry, and adds it to the cache.
    pub(in crate::access) fn admit(&self, token: &str) -> Result<Arc<Jwt>, Rejection> {
        let (issuer, claims) = self.verify_signature(token)?;
        let description = describe(&claims);
        let invalid = |problem: &str| Rejection::Invalid(format!("{problem} ({description})"));
        let expires = check_claims(&claims, &issuer.audience).map_err(invalid)?;
        let identity = issuer.identify(&claims).map_err(|problem| invalid(&problem))?;

        let jwt = Arc::new(Jwt {
            identity: Arc::clone(identity),
            issuer: issuer.url.clone(),
            subject: claims.get("sub").and_then(Json::as_str).map(str::to_owned),
            expires,
            description,
            token: token.into(),
            admitted_by: AtomicU64::new(self.version),
        });
        let hash = token_hash(token);
        let mut admitted = self.admitted.lock();
        if admitted.len() >= CACHED_TOKENS_MAX {
            admitted.clear();
        }
        admitted.insert(hash, Arc::clone(&jwt));
        Ok(jwt)
    }

    /// Fails if an earlier version has admitted the token, but its key or entry is gone.
    pub(in crate::access) fn confirm(&self, jwt: &Jwt) -> Result<(), ApiError> {
        if jwt.admitted_by.load(Ordering::Relaxed) == self.version {
            return Ok(());
        }
        let current = self.cached(&jwt.token).or_else(|| self.admit(&jwt.token).ok());
        if current.is_none_or(|current| current.identity != jwt.identity) {
            return Err(jwt.rejection("the JWT's signing key or its [[issuer.workload]] entry was removed"));
        }
        jwt.admitted_by.store(self.version, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the claims if the issuer that they name has signed them.
    fn verify_signature(&self, token: &str) -> Result<(&Issuer, Json), Rejection> {
        let invalid = |problem: &str| Err(Rejection::Invalid(problem.to_owned()));
        if token.len() > TOKEN_BYTES_MAX {
            return invalid("the JWT is larger than 8 KiB");
        }
        // The library's errors can quote the token.
        let Ok(unverified) = jsonwebtoken::dangerous::insecure_decode::<Json>(token) else {
            return invalid("the JWT is malformed or unsigned; check that the whole token is sent");
        };

        let header = unverified.header;
        if ![Algorithm::RS256, Algorithm::ES256].contains(&header.alg) {
            return invalid("the JWT's algorithm (alg) must be RS256 or ES256");
        }
        if header.jwk.is_some() || header.jku.is_some() || header.x5c.is_some() || header.x5u.is_some() {
            return invalid("the JWT's header must not contain a key or a key URL (jwk, jku, x5c, x5u)");
        }
        let Some(key_id) = header.kid else {
            return invalid("the JWT's header has no key ID (kid)");
        };
        let stated = unverified.claims.get("iss").and_then(Json::as_str);
        let Some(issuer) = self.issuers.iter().find(|issuer| Some(&*issuer.url) == stated) else {
            return invalid("the JWT's issuer (iss) is not the url of an [[issuer]] in the server's access file");
        };

        let known = self.keys.get(&issuer.url).into_iter().flat_map(|set| &set.keys);
        let candidates = Vec::from_iter(known.filter(|key| key.common.key_id.as_ref() == Some(&key_id)));
        if candidates.is_empty() {
            let issuer = issuer.url.clone();
            return Err(Rejection::UnknownKey { issuer, key_id });
        }
        match candidates.into_iter().find_map(|key| decode(token, key)) {
            Some(claims) => Ok((issuer, claims)),
            None => invalid("the JWT's signature is invalid, or it has an unsupported critical header (crit)"),
        }
    }
}

impl Jwt {
    pub(in crate::access) fn check_expiry(&self) -> Result<(), ApiError> {
        if unix_seconds() < self.expires {
            return Ok(());
        }
        Err(self.rejection("the JWT has expired (exp); check that it is refreshed, and check the server's clock"))
    }

    fn rejection(&self, problem: &str) -> ApiError {
        let text = format!("{problem} ({})", self.description);
        ApiError::new(ErrorReason::Unauthenticated, text)
    }
}

fn token_hash(token: &str) -> TokenHash {
    let hash = digest(&SHA256, token.as_bytes());
    hash.as_ref().try_into().expect("internal error: wrong hash length")
}

/// Returns the claims if `key` has signed the token. The library does not validate them, because it would not return
/// the claims of a token that it rejects.
fn decode(token: &str, key: &Jwk) -> Option<Json> {
    let mut validation = Validation::new(signature_algorithm(key)?);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;

    crypto::install();
    let decoded = jsonwebtoken::decode(token, &DecodingKey::from_jwk(key).ok()?, &validation);
    decoded.ok().map(|token| token.claims)
}

/// Checks `aud` and `nbf`, and returns `exp`.
pub(in crate::access) fn check_claims(claims: &Json, audience: &str) -> Result<u64, &'static str> {
    let has_audience = match claims.get("aud") {
        Some(Json::Array(listed)) => listed.iter().any(|stated| stated == audience),
        stated => stated.is_some_and(|stated| stated == audience),
    };
    if !has_audience {
        return Err("the JWT's audience (aud) is not the audience of its [[issuer]] in the server's access file");
    }

    // A time may have a fraction. The cast rounds down, and saturates.
    let seconds = |time: &Json| time.as_f64().map(|seconds| seconds as u64);
    let latest_start = unix_seconds() + NOT_BEFORE_LEEWAY_SECONDS;
    let start = claims.get("nbf").map_or(Some(0), seconds);
    if start.is_none_or(|start| start > latest_start) {
        return Err("the JWT is not valid yet (nbf); check the server's clock");
    }
    claims
        .get("exp")
        .and_then(seconds)
        .ok_or("the JWT has no expiry time (exp)")
}

/// Shows the issuer, subject and audience as JSON, which escapes control characters.
pub(in crate::access) fn describe(claims: &Json) -> String {
    let shown = ["iss", "sub", "aud"].map(|name| {
        let value = claims.get(name).unwrap_or(&Json::Null).to_string();
        format!("{name} {}", String::from_iter(value.chars().take(SHOWN_CHARACTERS_MAX)))
    });
    shown.join(", ")
}
