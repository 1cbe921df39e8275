//! Goal: the content directories of version 0.1 keep their lock keys.

use ticketlock_content::{ClientConfig, Node};

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[test]
fn nodes_use_the_keys_of_the_other_nodes_of_their_directory() -> Outcome {
    let folder = tempfile::tempdir()?;
    let open = |name| Node::builder(ClientConfig::new("http://127.0.0.1:1", "n"), folder.path().join(name)).open();
    assert!(open("new")?.lock_key("x")?.starts_with("layer."));
    std::fs::create_dir_all(folder.path().join("old/blobs"))?;
    let node = open("old")?;
    assert_eq!([node.lock_key("x")?, open("old")?.lock_key("x")?], ["layer/x"; 2]);
    // A node of version 0.2 does this when it opens the directory.
    std::os::unix::fs::symlink("1234", folder.path().join("old/id"))?;
    assert_eq!(node.lock_key("x")?, "layer.1234/x");
    Ok(())
}
