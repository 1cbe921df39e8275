//! The resource kind, which prefixes each lock key. All nodes that share a directory must agree on it.

use std::path::Path;
use std::{fs, io};

use crate::{Digest, Error, lock_key, random_id};

/// The name of the symlink whose target is the directory's random ID. Unlike a file, a symlink is created atomically
/// with its content.
const ID: &str = "id";

/// The prefix of a node's lock keys. Nodes coordinate with each other only if they have the same kind.
pub(crate) enum Kind {
    /// The application has chosen the kind, or it is derived from the id of the directory.
    Fixed(String),
    /// The directory has content but no ID, as in the 0.1 layout. Its nodes use `layer` unless an ID appears. This
    /// crate never adds an ID to an existing directory.
    WithoutId(Box<Path>),
}

impl Kind {
    /// Gives a new directory a random ID. Errors are ignored: either another node created the ID first, or all nodes
    /// will use the directory without one.
    pub(crate) fn create_id(root: &Path) {
        let id: String = Digest::of(&random_id()).hex().chars().take(16).collect();
        let _ = std::os::unix::fs::symlink(id, root.join(ID));
    }

    pub(crate) fn of_directory(root: &Path) -> Result<Self, Error> {
        let path = root.join(ID);
        match fs::read_link(&path) {
            Ok(id) => Ok(Self::Fixed(format!("layer.{}", id.display()))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::WithoutId(root.into())),
            Err(error) => Err(Error::io("reading", &path)(error)),
        }
    }

    /// Returns the key of a resource's lock. A directory without an id is checked each time, because another node may have added one.
    pub(crate) fn lock_key(&self, resource_id: &str) -> Result<String, Error> {
        match self {
            Self::Fixed(kind) => lock_key(kind, resource_id),
            Self::WithoutId(root) => match Self::of_directory(root)? {
                Self::Fixed(kind) => lock_key(&kind, resource_id),
                Self::WithoutId(_) => lock_key("layer", resource_id),
            },
        }
    }
}
