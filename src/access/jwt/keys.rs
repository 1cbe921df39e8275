//! The public keys with which an issuer signs its tokens.

use std::collections::BTreeMap;

use jsonwebtoken::Algorithm;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet, KeyOperations, PublicKeyUse};
use serde::{Deserialize, Serialize};

/// By the issuer's URL.
pub(in crate::access) type KeySets = BTreeMap<String, KeySet>;

/// The result of a successful fetch. Stored as JSON, so do not rename its fields.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::access) struct KeySet {
    /// Unix time in seconds.
    pub fetched: u64,
    pub keys: Vec<Jwk>,
}

impl KeySet {
    /// Parses a JWKS document, and skips the keys that cannot verify a token. Fails if none is left.
    pub(in crate::access) fn parse(document: &[u8], fetched: u64) -> Result<Self, &'static str> {
        let JwkSet { mut keys } = serde_json::from_slice(document).map_err(|_| "the response is not a JWK set")?;
        keys.retain(|key| key.common.key_id.is_some() && signature_algorithm(key).is_some());
        if keys.is_empty() {
            return Err("the response has no RS256 or ES256 signing key with a key ID");
        }
        Ok(Self { fetched, keys })
    }
}

/// Returns the only algorithm that this key may be used with.
pub(super) fn signature_algorithm(key: &Jwk) -> Option<Algorithm> {
    let algorithm = match &key.algorithm {
        AlgorithmParameters::RSA(_) => Algorithm::RS256,
        AlgorithmParameters::EllipticCurve(point) if point.curve == EllipticCurve::P256 => Algorithm::ES256,
        _ => return None,
    };

    let stated = &key.common;
    let has_algorithm = stated.key_algorithm.is_none_or(|it| it == algorithm.into());
    let is_for_signatures = matches!(stated.public_key_use, None | Some(PublicKeyUse::Signature));
    let operations = stated.key_operations.as_ref();
    let may_verify = operations.is_none_or(|it| it.contains(&KeyOperations::Verify));
    (has_algorithm && is_for_signatures && may_verify).then_some(algorithm)
}
