//! Tests of workload identities. Those that need an issuer and a server are in tests/python/identities.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::edit::AccessText;
use super::stored::StoredEntries;
use super::{Access, Caller, file, hash};
use crate::store::IssuerKeys as _;

const ISSUER: &str = "[[issuer]]\nurl = \"https://i\"\naudience = \"a\"\n";

fn with_claims(claims: &str) -> String {
    format!("{ISSUER}[[issuer.workload]]\nidentity = \"web\"\nclaims = {claims}\n")
}

struct Signer(EcdsaKeyPair);

impl Signer {
    fn new() -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a key");
        Self(EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).expect("a valid key"))
    }

    /// Returns the store's content for this key, with further JWK parameters.
    fn stored(&self, fetched: u64, mut key: Value) -> String {
        let (_, point) = self.0.public_key().as_ref().split_at(1);
        let (x, y) = point.split_at(32);
        let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
        let parameters = [("kid", "k"), ("kty", "EC"), ("crv", "P-256"), ("x", &x), ("y", &y)];
        let fields = key.as_object_mut().expect("an object");
        fields.extend(parameters.map(|(name, value)| (name.to_owned(), value.into())));
        json!({ "https://i": { "fetched": fetched, "keys": [key] } }).to_string()
    }

    fn token_with(&self, header: &Value) -> String {
        let claims = json!({ "iss": "https://i", "aud": "a", "sub": "s", "exp": 4e9 });
        let [header, claims] = [header, &claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = format!("{header}.{claims}");
        let signature = self.0.sign(&SystemRandom::new(), signed.as_bytes());
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.expect("a signature")))
    }

    fn token(&self) -> String {
        self.token_with(&json!({ "alg": "ES256", "kid": "k" }))
    }
}

fn load(text: &str) -> Arc<Access> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("a writable file");
    Arc::new(Access::load(file.path()).expect("a valid file"))
}

fn trusting(keys: &str) -> Arc<Access> {
    let access = load(&with_claims("{ sub = 's' }"));
    access.merge_stored(keys);
    access
}

fn admit(access: &Arc<Access>, token: &str) -> Option<Caller> {
    access.authenticate(Some(&format!("Bearer {token}"))).ok()
}

/// Goal: an entry that is open to strangers, or that cannot mean what it says, makes the file invalid.
#[test]
fn unsafe_entries_are_rejected() {
    let issuer = |from: &str, to: &str| ISSUER.replace(from, to);
    for (text, problem) in [
        (with_claims("{}"), "line 6: this workload would admit strangers"),
        (with_claims("{ ref = 'main', repository = 'shop/web' }"), "strangers"),
        (with_claims("{ kubernetes.io.namespace = 'n' }"), "with the quotes"),
        (with_claims("{ 'kubernetes.io' = {} }"), "non-empty string"),
        (with_claims("{ sub = [] }"), "non-empty string"),
        (with_claims("{ sub = ['s', ''] }"), "non-empty string"),
        (with_claims("{ project_id = 7 }"), "quote numbers"),
        (with_claims("{ sub = 'repo:shop/*' }"), "not a wildcard"),
        (with_claims("{ sub = 's' }").replace("web", "*"), "identity must not"),
        (
            with_claims("{ sub = 's' }").replace("web", "anonymous"),
            "identity must not",
        ),
        (issuer("audience = \"a\"", ""), "missing field `audience`"),
        (issuer("\"a\"", "' '"), "audience must name"),
        (issuer("\"a\"", "'https://i/'"), "audience must name"),
        (issuer("\"a\"", "'https://kubernetes.default.svc'"), "Kubernetes API"),
        (issuer("https://i", "http://i"), "line 2: url must be"),
        (issuer("https://i", "https://ann:secret@i"), "without a user"),
        (format!("{ISSUER}keys_url = 'http://i'"), "keys_url must be"),
        (format!("{ISSUER}token_file = '/t'"), "requires keys_url"),
        (ISSUER.repeat(2), "line 5: an earlier [[issuer]]"),
    ] {
        let error = file::parse(&text, drop).err().unwrap_or_default();
        assert!(error.contains(problem) && !error.contains("secret"), "{text}: {error}");
    }
}

/// Goal: later calls reuse the result of the first verification, also after a fetch that brings the same keys.
#[test]
fn a_token_is_verified_once() {
    let signer = Signer::new();
    let access = trusting(&signer.stored(1, json!({})));
    let token = signer.token();
    let first = admit(&access, &token).expect("a valid token");
    access.merge_stored(&signer.stored(2, json!({})));
    let second = admit(&access, &token).expect("a valid token");
    assert!(std::ptr::eq(first.jwt().expect("a JWT"), second.jwt().expect("a JWT")));
}

/// Goal: only newer stored keys replace a server's own, and then even an admitted token needs one of them.
#[test]
fn the_newest_keys_apply() {
    let (own, other) = (Signer::new(), Signer::new());
    let access = trusting(&own.stored(5, json!({})));
    let token = own.token();
    let caller = admit(&access, &token).expect("a valid token").as_holder();

    access.merge_stored(&other.stored(4, json!({})));
    assert!(caller.current_rules().is_ok());
    access.merge_stored(&other.stored(6, json!({})));
    assert!(caller.current_rules().is_err());
    assert!(admit(&access, &token).is_none());
    assert!(admit(&access, &other.token()).is_some());

    access.replace(AccessText::parse(String::new()).expect("a valid file"));
    assert_eq!(access.to_store(), "");
}

#[test]
fn stored_keys_of_a_removed_issuer_do_not_return_with_it() {
    let signer = Signer::new();
    let access = load("");
    access.merge_stored(&signer.stored(1, json!({})));
    access.replace(AccessText::parse(with_claims("{ sub = 's' }")).expect("a valid file"));
    assert!(admit(&access, &signer.token()).is_none());
}

/// Goal: a key is only used for the purpose that it states, and an unknown critical header is rejected.
#[test]
fn restrictions_of_keys_and_headers_apply() {
    let signer = Signer::new();
    for key in [
        json!({ "use": "enc" }),
        json!({ "alg": "ES384" }),
        json!({ "key_ops": ["encrypt"] }),
    ] {
        assert!(admit(&trusting(&signer.stored(1, key)), &signer.token()).is_none());
    }

    let access = trusting(&signer.stored(1, json!({ "use": "sig", "alg": "ES256", "key_ops": ["verify"] })));
    assert!(admit(&access, &signer.token()).is_some());
    let critical = json!({ "alg": "ES256", "kid": "k", "crit": ["x"], "x": 1 });
    assert!(admit(&access, &signer.token_with(&critical)).is_none());
}

/// Goal: a JWT whose hash is in the access file works like any stored token.
#[test]
fn a_stored_token_can_have_the_form_of_a_jwt() {
    let token = Signer::new().token();
    let access = load(&format!("[[token]]\nidentity = 'old'\nsha256 = '{}'", hash(&token)));
    assert_eq!(admit(&access, &token).expect("a known token").identity(), Some("old"));
}

#[test]
fn a_github_subject_must_name_a_repository() {
    let parse = |claims| {
        let text = with_claims(claims).replace("//i", "//token.actions.githubusercontent.com");
        file::parse(&text, drop).map(drop)
    };
    for shared in [
        "{ sub = 'environment:prod' }",
        "{ sub = ['repo:shop/web:environment:prod', 'job_workflow_ref:shop/ci/a.yml@main'] }",
    ] {
        assert!(
            parse(shared)
                .expect_err("it admits strangers")
                .contains("customize its sub")
        );
    }
    assert_eq!(parse("{ sub = 'repo:shop/web:environment:prod' }"), Ok(()));
    assert_eq!(parse("{ sub = 'environment:prod', repository_id = '7' }"), Ok(()));
}

/// Goal: servers with different entries have different digests, and stored invitations keep a file's entries.
#[test]
fn entries_are_part_of_the_rules() {
    let text = with_claims("{ sub = 's' }");
    let digest = |text: &str| load(text).digest();
    assert_eq!(
        digest(&text),
        digest(&text.replace("audience", "ca_file = '/c'\naudience"))
    );
    for (from, to) in [("'s'", "'t'"), ("web", "db"), ("\"a\"", "\"b\""), ("//i", "//j")] {
        assert_ne!(digest(&text), digest(&text.replace(from, to)));
    }

    let inline = AccessText::parse(format!("rule = []\n{text}")).expect("a valid file");
    let combined = inline.combined_with(&StoredEntries::default()).expect("a valid text");
    assert_eq!(combined.parsed.digest, digest(&text));
}
