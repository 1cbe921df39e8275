//! Opens the samples of shared content with its reference counts, and of fenced files.

use std::fs;
use std::path::Path;

use ticketlock_content::{ClientConfig, Digest, Error, Node};
use ticketlock_fencing::Fence;
use ticketlock_fencing::file::FencedFile;
use ticketlock_fencing::sql::{Dialect, SqlFence};

use crate::setup::{Result, check};

const CONTENT: &[u8] = b"layer one";
const TAG: &str = "images/App:1.2 \u{e4}";

fn layer() -> String {
    Digest::of(CONTENT).to_string()
}

fn node(endpoint: &str, name: &str, folder: &Path) -> std::result::Result<Node, Error> {
    Node::builder(ClientConfig::new(endpoint, name), folder.join("content")).open()
}

async fn pull(node: &Node, resource: &str) -> Result<bool> {
    let mut writer = node.pull(resource).open().await?;
    let is_written = writer.is_locked();
    if is_written {
        writer.write(CONTENT)?;
        writer.commit().await?;
    }
    writer.close().await?;
    Ok(is_written)
}

fn tables() -> Result<String> {
    let mut text = String::new();
    for dialect in [Dialect::Sqlite, Dialect::MySql, Dialect::Postgres] {
        text += &format!(
            "{}\n",
            SqlFence::new(dialect, "fences", "name", "fence")?.create_table()
        );
    }
    Ok(text)
}

pub async fn read(endpoint: &str, folder: &Path) -> Result {
    let third = node(endpoint, "node-3", folder)?;
    check(
        "the key of the lock",
        third.lock_key(TAG)? == fs::read_to_string(folder.join("key"))?,
    );
    let counts = third.resources().await?;
    let nodes = |resource: &str| {
        counts
            .get(resource)
            .map(|count| count.nodes().map(str::to_owned).collect::<Vec<_>>().join(","))
    };
    check("references", nodes(&layer()).as_deref() == Some("node-1,node-2"));
    check("references of an image", nodes(TAG).as_deref() == Some("node-1#app"));
    check(
        "content",
        fs::read(third.path(&layer()))? == CONTENT && third.verify(TAG).await? == Digest::of(CONTENT),
    );
    check("used, not written again", !pull(&third, &layer()).await?);
    check(
        "still referenced",
        matches!(third.delete(&layer()).await, Err(Error::Refused(_))),
    );
    for other in ["node-1", "node-2"] {
        node(endpoint, other, folder)?.release(&layer()).await?;
    }
    third.delete(&layer()).await?;
    check("deleted", !third.path(&layer()).exists());

    let file = FencedFile::open(folder.join("fenced"))?;
    check(
        "an old token",
        file.write(Fence::exclusive(43)?, b"late")
            .is_err_and(|error| error.is_stale()),
    );
    check("the current token", file.read(Fence::exclusive(44)?)? == b"second");
    check("tables", fs::read_to_string(folder.join("tables.sql"))? == tables()?);
    Ok(())
}
