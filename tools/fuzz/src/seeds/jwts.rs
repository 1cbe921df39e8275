//! Tokens, claims, a JWK set and an access file for workload identities.

use crate::Seed;

/// `{"alg":"RS256","kid":"r"}`, `{"alg":"ES256","kid":"e"}` and `{"iss":"https://i"}` in Base64.
const RSA_HEADER: &str = "eyJhbGciOiJSUzI1NiIsImtpZCI6InIifQ";
const EC_HEADER: &str = "eyJhbGciOiJFUzI1NiIsImtpZCI6ImUifQ";
const PAYLOAD: &str = "eyJpc3MiOiJodHRwczovL2kifQ";

const CLAIMS: &str = r#"{"iss":"https://i","sub":"s","aud":["a"],"exp":4e9,"nbf":1,
    "repository_id":"7","ref":"main","event_name":"push"}"#;
const KEYS: &str = r#"{"keys":[{"kid":"r","kty":"RSA","use":"sig","alg":"RS256","n":"AQAB","e":"AQAB"},
    {"kid":"e","kty":"EC","key_ops":["verify"],"crv":"P-256","x":"AQAB","y":"AQAB"}]}"#;
const FILE: &str = r#"[[issuer]]
url = "https://i"
audience = "a"
keys_url = "https://[::1]:1/keys"
token_file = "t"
[[issuer.workload]]
identity = "web"
claims = { "kubernetes.io".namespace = "n", sub = ["a", "b"] }
"#;

pub(super) fn seeds() -> Vec<Seed> {
    vec![
        ("rsa-token", format!("{RSA_HEADER}.{PAYLOAD}.AQAB").into()),
        ("ec-token", format!("{EC_HEADER}.{PAYLOAD}.AQAB").into()),
        ("claims", CLAIMS.into()),
        ("keys", KEYS.into()),
        ("file", FILE.into()),
    ]
}
