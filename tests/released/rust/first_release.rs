//! Goal: names, configurations and content directories of version 0.1 work.

#![expect(deprecated, reason = "these names are the subject")]

use std::sync::Arc;

use ticketlock::store::MemoryStore;
use ticketlock::{Embedded, ServerConfig};
use ticketlock_client::{Locking, LostReason, State, blocking};
use ticketlock_content::refcount::{Ended, OperationResult};
use ticketlock_content::{ClientConfig, Node, Opening};
use ticketlock_fencing::sql::{Dialect, SqlFence};
use ticketlock_recipes::provider::LockConfig;
use ticketlock_recipes::{BackendType, format};

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[tokio::test(flavor = "multi_thread")]
async fn old_names_work() -> Outcome {
    let shards = ServerConfig::default().shards;
    let server = Embedded::on_store(Arc::new(MemoryStore::new([1; 16], shards, 1)), shards).await?;
    let client = server.client().connect().await?;
    let locking: Locking = client.lock("a").tell_contention().into_future();
    assert!(matches!(locking.await?.state(), State::Locked) && !server.is_over());

    let builder = server.client();
    let guard = tokio::task::spawn_blocking(|| blocking::Client::build(builder)?.lock("b", |lock| lock)).await??;
    client.force_unlock("b", guard.fencing_token(), "test", "me").await?;
    let reason = tokio::task::spawn_blocking(move || guard.wait_lost()).await?;
    assert!(matches!(reason, LostReason::Revoked { .. }));

    let fence = SqlFence::new(Dialect::Sqlite, "fences", "name", "fence")?;
    assert_eq!((fence.enter(), fence.seen()), (fence.insert_row(), fence.select_seen()));
    assert_eq!(Ended::Success, OperationResult::Success);
    Ok(())
}

#[test]
fn a_configuration_that_only_names_servers_uses_them() -> Outcome {
    for (text, expected) in [
        (
            r#"{"endpoints": ["http://a:1"], "table_name": "locks"}"#,
            BackendType::Remote,
        ),
        (r#"{"endpoints": ["http://a:1"], "mysql": {}}"#, BackendType::MySql),
        (
            r#"{"endpoints": ["http://a:1"], "provider": "mysql"}"#,
            BackendType::MySql,
        ),
        ("{}", BackendType::MySql),
    ] {
        assert_eq!(format::from_json::<LockConfig>(text)?.provider, expected, "{text}");
    }
    Ok(())
}

#[test]
fn nodes_use_the_keys_of_the_other_nodes_of_their_directory() -> Outcome {
    let folder = tempfile::tempdir()?;
    let open = |name| Node::builder(ClientConfig::new("http://127.0.0.1:1", "n"), folder.path().join(name)).open();
    assert!(open("new")?.lock_key("x")?.starts_with("layer."));
    std::fs::create_dir_all(folder.path().join("old/blobs"))?;
    let node = open("old")?;
    let _: Opening = node.pull("x");
    assert_eq!([node.lock_key("x")?, open("old")?.lock_key("x")?], ["layer/x"; 2]);
    // A node of version 0.2 does this when it opens the directory.
    std::os::unix::fs::symlink("1234", folder.path().join("old/id"))?;
    assert_eq!(node.lock_key("x")?, "layer.1234/x");
    Ok(())
}
