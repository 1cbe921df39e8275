//! The fuzz target for workload identities. It is here because mutated claims would never pass the signature check.

use std::sync::{Arc, LazyLock};

use serde_json::Value as Json;

use super::file;
use super::jwt::issuers::Issuer;
use super::jwt::keys::{KeySet, KeySets};
use super::jwt::verifier::{Verifier, check_claims, describe};

const FILE: &str = r#"
[[issuer]]
url = "https://i"
audience = "a"
workload = [{ identity = "web", claims = { repository_id = "7", ref = ["main", "fix"] } }]
"#;
/// Nobody has the private keys.
const KEYS: &[u8] = br#"{"keys": [
    {"kid": "r", "kty": "RSA", "n": "AQAB", "e": "AQAB"},
    {"kid": "e", "kty": "EC", "crv": "P-256", "x": "AQAB", "y": "AQAB"}
]}"#;

static ISSUERS: LazyLock<Vec<Arc<Issuer>>> = LazyLock::new(|| file::parse(FILE, drop).expect("a valid file").issuers);

/// Reads `bytes` as a token, as its claims, as a JWK set and as an access file.
///
/// # Panics
/// Panics if that admits a forged token or claims that differ from the entry, or accepts an entry without claims.
pub fn fuzz_jwt(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let issuer = ISSUERS.first().expect("one issuer");

    let set = KeySet::parse(bytes, 0).or_else(|_| KeySet::parse(KEYS, 0));
    let keys = KeySets::from([(issuer.url.clone(), set.expect("valid keys"))]);
    let verifier = Verifier::new(0, ISSUERS.clone(), keys);
    // The second token names the key "r" of the issuer, in case `bytes` has supplied it.
    for token in [
        &text,
        "eyJhbGciOiJSUzI1NiIsImtpZCI6InIifQ.eyJpc3MiOiJodHRwczovL2kifQ.AQAB",
    ] {
        assert!(verifier.admit(token).is_err());
    }

    if let Ok(claims) = serde_json::from_slice::<Json>(bytes) {
        assert!(!describe(&claims).contains('\n'));
        if check_claims(&claims, &issuer.audience).is_ok() && issuer.identify(&claims).is_ok() {
            let claim = |name: &str| claims.get(name).and_then(Json::as_str);
            assert_eq!(claim("repository_id"), Some("7"));
            assert!(matches!(claim("ref"), Some("main" | "fix")));
            assert_ne!(claim("event_name"), Some("pull_request_target"));
        }
    }

    if let Ok(parsed) = file::parse(&text, drop) {
        let stranger = serde_json::json!({});
        assert!(parsed.issuers.iter().all(|issuer| issuer.identify(&stranger).is_err()));
    }
}
