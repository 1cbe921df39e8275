//! Connects to a server using only its admin socket. In a container, the names in the server's certificate usually do
//! not resolve to the container itself.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ticketlock_client::platform::{Dial, Io};
use ticketlock_client::{Client, Error};
use tokio::net::UnixStream;

use crate::cli::client::default_owner;

/// How many directory levels to search. The deepest usual location is `setup/store/admin.sock`.
const DEPTH_MAX: u32 = 3;

pub struct SocketServer {
    pub path: PathBuf,
    pub client: Client,
}

impl SocketServer {
    /// Returns the first server that responds on an admin socket in or below `folder`. Each socket is tried, because a
    /// crash can leave a stale one behind.
    pub async fn find(folder: Option<&Path>) -> Option<Self> {
        for path in list_sockets(folder?, DEPTH_MAX) {
            if let Ok(server) = Self::connect(path).await {
                return Some(server);
            }
        }
        None
    }

    pub async fn connect(path: PathBuf) -> Result<Self, Error> {
        let builder = Client::builder()
            .endpoint("http://localhost:80")
            .dial(dial(path.clone()));
        let client = builder.owner(default_owner()).accept_standby(true).connect().await?;
        Ok(Self { path, client })
    }
}

pub fn list_sockets(folder: &Path, depth: u32) -> Vec<PathBuf> {
    let Ok(entries) = folder.read_dir() else {
        return Vec::new();
    };
    let mut sockets = Vec::new();
    for entry in entries.flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_socket() && has_default_name(&entry.path()) => sockets.push(entry.path()),
            Ok(kind) if kind.is_dir() && depth > 1 => sockets.extend(list_sockets(&entry.path(), depth - 1)),
            _ => {}
        }
    }
    sockets.sort();
    sockets
}

/// Returns true for `admin.sock` and `NUMBER.sock`, so that the search does not connect to other programs' sockets.
fn has_default_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.strip_suffix(".sock")
        .is_some_and(|stem| stem == "admin" || stem.parse::<u16>().is_ok())
}

fn dial(path: PathBuf) -> Dial {
    Arc::new(move |_, _| {
        let connecting = UnixStream::connect(path.clone());
        Box::pin(async { Ok(Box::new(connecting.await?) as Box<dyn Io>) })
    })
}
