//! The places of a server's files.

use std::path::{Path, PathBuf};

use anyhow::ensure;

pub const AUTHORITY: &str = "ca.pem";
pub const AUTHORITY_KEY: &str = "ca.key";
pub const CERTIFICATE: &str = "server.pem";
pub const KEY: &str = "server.key";
pub const ACCESS: &str = "access.toml";
pub const CLIENT_SETTINGS: &str = "client.toml";
pub const DEFAULT_PORT: u16 = 8476;

pub struct Layout {
    pub folder: PathBuf,
    /// The file for `serve --config`.
    pub settings: PathBuf,
}

impl Layout {
    /// Returns the places for `--dir`, or else those of the packaged service.
    pub fn new(dir: Option<&Path>) -> anyhow::Result<Self> {
        let Some(dir) = dir else {
            return Ok(Self {
                folder: "/etc/ticketlock".into(),
                settings: "/etc/ticketlock.toml".into(),
            });
        };
        let folder = std::path::absolute(dir)?;
        ensure!(folder.to_str().is_some(), "--dir: the path must be valid UTF-8");
        let settings = folder.join("ticketlock.toml");
        Ok(Self { folder, settings })
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }
}
