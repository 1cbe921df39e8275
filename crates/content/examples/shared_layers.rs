//! Three nodes download the same image layers once, and delete a layer after its last reference:
//! `cargo run --example shared_layers`. `pull_layers` is such a node as a program of its own, for a real image.

#![expect(clippy::print_stdout, reason = "an example")]

use ticketlock::Embedded;
use ticketlock_content::{ClientConfig, Digest, Error, Node};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// These bytes take the place of an image registry.
const BASE_LAYER: &[u8] = b"the files of the operating system";
const APP_LAYER: &[u8] = b"the files of the application";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The lock server runs in this process, on a free port, until it is dropped.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let server_url = format!("http://{}", listener.local_addr()?);
    let _server = Embedded::listen(listener).await?;

    let directory = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for id in ["node-1", "node-2", "node-3"] {
        nodes.push(Node::builder(ClientConfig::new(&server_url, id), directory.path()).open()?);
    }

    for (name, content) in [("base", BASE_LAYER), ("app", APP_LAYER)] {
        let pulls: JoinSet<_> = nodes.iter().map(|node| pull(node.clone(), content)).collect();
        let mut downloads = 0;
        for has_downloaded in pulls.join_all().await {
            downloads += usize::from(has_downloaded?);
        }
        println!(
            "{} nodes pull the {name} layer concurrently; downloads: {downloads}",
            nodes.len()
        );
    }

    let layer = Digest::of(APP_LAYER).to_string();
    for node in &nodes {
        let references = node.release(&layer).await?.count();
        let result = match node.delete(&layer).await {
            Ok(()) => "deleted",
            Err(Error::Refused(_)) => "kept",
            Err(error) => return Err(error.into()),
        };
        println!(
            "{} releases the app layer; references: {references}, so it is {result}",
            node.node_id()
        );
    }
    Ok(())
}

/// Gives the node a reference to a layer. Returns true if this node had to download it.
async fn pull(node: Node, content: &[u8]) -> Result<bool, Error> {
    let mut writer = node.pull(Digest::of(content).to_string()).open().await?;
    let has_to_download = writer.is_locked();
    if has_to_download {
        writer.write(content)?;
        writer.commit().await?;
    }
    writer.close().await?;
    Ok(has_to_download)
}
