//! The implementation of the example: reads an OCI image layout and pulls its layers one after the other.
//!
//! It prints one line for each layer: `pulled DIGEST`, or `skipped DIGEST` with the reason. With the option `--step`,
//! it also stops at the start (`ready`) and in the middle of each download (`half DIGEST`) until it reads a line from
//! standard input.

use std::error::Error;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use ticketlock_content::{ClientConfig, Digest, Node};

/// The error that ends the program.
pub type PullError = Box<dyn Error + Send + Sync>;

/// The size of the chunks in which a layer is downloaded, in bytes.
const CHUNK_BYTES: usize = 16 * 1024;

/// The file `index.json` of an image layout.
#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

/// The manifest of an image.
#[derive(Deserialize)]
struct Manifest {
    layers: Vec<Descriptor>,
}

/// The digest and the size of a blob.
#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
}

/// Runs the example with the arguments of the program.
///
/// # Errors
/// Any error that ends the program, with a message for the user.
pub async fn run(arguments: &[String]) -> Result<(), PullError> {
    let (server_url, node_id, directory, layout, is_stepwise) = match arguments {
        [server_url, node_id, directory, layout] => (server_url, node_id, directory, layout, false),
        [server_url, node_id, directory, layout, step] if step == "--step" => {
            (server_url, node_id, directory, layout, true)
        }
        _ => return Err("usage: pull_layers SERVER_URL NODE_ID DIRECTORY LAYOUT [--step]".into()),
    };
    let layout = Path::new(layout);
    let node = Node::builder(ClientConfig::new(server_url, node_id), directory).open()?;
    if node.is_id_shared() {
        writeln!(
            std::io::stderr(),
            "warning: another process is using the node ID {node_id}"
        )?;
    }
    if is_stepwise {
        wait_for_line("ready").await?;
    }
    let index: Index = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
    for image in index.manifests {
        let manifest: Manifest = serde_json::from_slice(&fs::read(blob_path(layout, &image.digest)?)?)?;
        for layer in manifest.layers {
            pull(&node, layout, &layer, is_stepwise).await?;
        }
    }
    Ok(())
}

/// Pulls one layer, unless another node has already pulled it.
async fn pull(node: &Node, layout: &Path, layer: &Descriptor, is_stepwise: bool) -> Result<(), PullError> {
    let mut writer = node.pull(&layer.digest).size(layer.size).open().await?;
    if let Some(why) = writer.why_skipped() {
        return print_line(&format!("skipped {} {why:?}: {why}", layer.digest));
    }
    // A local file takes the place of an image registry.
    let mut source = File::open(blob_path(layout, &layer.digest)?)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut has_stopped = !is_stepwise;
    loop {
        let read = source.read(&mut chunk)?;
        let Some(bytes) = chunk.get(..read).filter(|it| !it.is_empty()) else {
            break;
        };
        writer.write(bytes)?;
        if !has_stopped && writer.progress().written * 2 >= layer.size {
            has_stopped = true;
            wait_for_line(&format!("half {}", layer.digest)).await?;
        }
    }
    writer.commit().await?;
    print_line(&format!("pulled {}", layer.digest))?;
    writer.close().await?;
    Ok(())
}

/// Returns the path of a blob. An invalid digest is an error, so that it cannot refer to another file.
fn blob_path(layout: &Path, digest: &str) -> Result<PathBuf, PullError> {
    let digest: Digest = digest.parse()?;
    Ok(layout.join("blobs").join("sha256").join(digest.hex()))
}

/// Prints a line, and waits for a line on standard input.
async fn wait_for_line(state: &str) -> Result<(), PullError> {
    print_line(state)?;
    let read = || std::io::stdin().read_line(&mut String::new());
    match tokio::task::spawn_blocking(read).await?? {
        0 => Err("stdin was closed".into()),
        _ => Ok(()),
    }
}

fn print_line(line: &str) -> Result<(), PullError> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}")?;
    out.flush()?;
    Ok(())
}
