//! Digests in resource ids, and pulls that expect a certain digest.

use ticketlock_content::{Digest, Error};

use crate::environment::{TestEnvironment, content, nodes, pull, write};

/// The SHA-512 digest of `abc`, from FIPS 180.
const SHA512: &str = "sha512:ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a\
                      2192992a274fc1a836ba3c23a3feebbd454d4423643ce80e2a9ac94fa54ca49f";

/// Goal: if a resource id contains a digest, only content with this digest is accepted.
#[tokio::test(flavor = "multi_thread")]
async fn digests_in_resource_ids_are_verified() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let sha256 = Digest::of(b"abc");
    for id in [
        SHA512.to_owned(),
        format!("library/app@{sha256}"),
        format!("registry:5000/app:1.2@{SHA512}"),
    ] {
        let mut writer = node.pull(&id).open().await.expect("opened");
        writer.write(b"other").expect("written");
        let error = writer.commit().await.expect_err("other content");
        assert!(matches!(error, Error::Digest { .. }), "{id}: {error}");
        writer.close().await.expect("closed");
        pull(&node, &id, b"abc").await;
        assert!(env.node("node-b").pull(&id).open().await.expect("opened").is_skipped());
    }
}

/// Goal: a resource id with a digest that cannot be verified is rejected. Names with a tag or a port are accepted.
#[tokio::test(flavor = "multi_thread")]
async fn unverifiable_digests_are_rejected() {
    let env = TestEnvironment::new().await;
    let node = env.node("node-a");
    let digest = Digest::of(b"abc");
    for id in [
        digest.to_string().to_uppercase(),
        format!("sha256:{}", digest.hex().to_uppercase()),
        digest.to_string().chars().take(70).collect(),
        format!("app@{digest}0"),
        format!("app@unknown:{}", digest.hex()),
        format!("sha384:{}", "0".repeat(96)),
        format!("blake3:{}", digest.hex()),
        "md5:900150983cd24fb0d6963f7d28e17f72".to_owned(),
        "sha512:".to_owned(),
    ] {
        let error = node.pull(&id).open().await.expect_err(&id).to_string();
        assert!(
            error.starts_with("resource_id: ") && error.contains("sha512"),
            "{error}"
        );
    }
    let commit = "ghcr.io/org/app:da39a3ee5e6b4b0d3255bfef95601890afd80709";
    for id in [
        "redis:7",
        "app:cafe",
        "localhost:5000/app",
        "user@host:22",
        "md5deep:1.0",
        commit,
    ] {
        pull(&node, id, b"abc").await;
    }
    node.delete("sha512:").await.expect("a delete does not verify content");
}

/// Goal: a pull that expects a certain digest or size never uses other content, but replaces it if that is allowed.
#[tokio::test(flavor = "multi_thread")]
async fn pull_never_uses_content_with_another_digest() {
    let env = TestEnvironment::new().await;
    let (a, b) = (env.node("node-a"), env.node("node-b"));
    pull(&a, "latest", b"old").await;
    let strict = env.builder("node-c").update_requires_no_ref(true).open();
    let strict = strict.expect("opened");
    let new = Digest::of(b"new");
    let error = strict.pull("latest").digest(new).open().await.expect_err("in use");
    assert!(matches!(error, Error::Refused(_)), "{error}");
    assert!(
        error.to_string().starts_with("the existing content has a different"),
        "{error}"
    );
    let error = strict.pull("latest").size(4).open().await.expect_err("in use");
    assert!(matches!(error, Error::Refused(_)), "{error}");
    let mut writer = b.pull("latest").digest(new).open().await.expect("opened");
    write(&mut writer, b"new").await;
    assert!(
        strict
            .pull("latest")
            .digest(new)
            .open()
            .await
            .expect("opened")
            .is_skipped()
    );
    assert_eq!(content(&a, "latest").as_deref(), Some(b"new".as_slice()));
    assert_eq!(nodes(&a, "latest").await, ["node-a", "node-b", "node-c"]);
}
