//! Resolves the relative paths in a configuration file against that file's directory, so that they mean the same files
//! from every working directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Arg;
use ticketlock::internals::config::values::{StoreUrl, parse_store};
use ticketlock_input::{shown_path, without_secrets};

use super::value::has_type;

/// The parameters of a database URL that name a file.
const FILE_PARAMETERS: [&str; 7] = [
    "password_file",
    "ca_file",
    "cert_file",
    "key_file",
    "sslrootcert",
    "sslcert",
    "sslkey",
];

/// Resolves the paths in one setting.
pub struct PathResolver {
    /// The file's absolute directory. `None` for a pipe or standard input, whose paths stay as they are.
    directory: Option<PathBuf>,
    /// The directory of the file's target, which differs if the file is a symbolic link.
    target_directory: Option<PathBuf>,
    /// Set if a path also exists under the working directory or `target_directory`, as a different file.
    /// Either could be the intended one, and the wrong store would grant locks that are held.
    pub ambiguity: Option<String>,
}

impl PathResolver {
    /// Symbolic links are not followed, because the target of a Kubernetes ConfigMap's link changes with each update.
    pub fn for_file(file: &Path) -> Self {
        let file = std::path::absolute(file).ok().filter(|file| file.is_file());
        let is_descriptor = |directory: &Path| {
            directory == Path::new("/dev")
                || directory == Path::new("/dev/fd")
                || directory.starts_with("/proc/self/fd")
        };
        let directory = file
            .as_deref()
            .and_then(Path::parent)
            .filter(|directory| !is_descriptor(directory));
        let target = file.as_deref().and_then(|file| file.canonicalize().ok());
        Self {
            directory: directory.map(Path::to_owned),
            target_directory: target.as_deref().and_then(Path::parent).map(Path::to_owned),
            ambiguity: None,
        }
    }

    /// Returns a valid value of `option` with its paths resolved.
    pub fn resolve_setting(&mut self, option: &Arg, value: &str) -> String {
        if has_type(option, "FILE") {
            return self.resolve_file(value);
        }
        if option.get_long() != Some("store") {
            return value.to_owned();
        }

        // Spaces around a directory's name only count if the store exists, which `parse_store` checks for the working
        // directory alone.
        match parse_store(value) {
            Ok(StoreUrl::File(dir)) if dir.is_relative() => {
                let exact = Path::new(value.trim_start_matches("file:"));
                let dir = if self.exists(exact) { exact } else { dir.as_path() };
                format!("file:{}", self.resolve(dir).display())
            }
            Ok(StoreUrl::Postgres(url) | StoreUrl::Etcd(url)) => {
                let parts = url.split_inclusive(['?', '&']);
                parts.map(|part| self.resolve_parameter(part)).collect()
            }
            _ => value.to_owned(),
        }
    }

    /// Resolves a setting that names a file.
    pub fn resolve_file(&mut self, value: &str) -> String {
        let exists = self.exists(Path::new(value));
        let name = if exists { value } else { value.trim() };
        // Error messages would no longer recognize a pasted secret after a directory.
        if name.is_empty() || (!exists && without_secrets(name) != name) {
            return value.to_owned();
        }
        self.resolve(Path::new(name)).display().to_string()
    }

    /// Resolves a `NAME=VALUE` in a URL, which may end with its separator.
    fn resolve_parameter(&mut self, part: &str) -> String {
        let pair = part.trim_end_matches('&');
        let separator = if part.ends_with('&') { "&" } else { "" };
        let (name, value) = pair.split_once('=').unwrap_or_default();
        let path = Path::new(value);
        // Leave a missing file alone, because its name may be a password, which errors only hide in a relative path.
        let is_file = FILE_PARAMETERS.contains(&name) && pair != "sslrootcert=system" && !value.is_empty();
        if !is_file || path.is_absolute() || !self.exists(path) {
            return part.to_owned();
        }

        let mut resolved = self.resolve(path).display().to_string();
        // Only psql's parameters are percent-encoded.
        if name.starts_with("ssl") {
            resolved = resolved.replace('%', "%25").replace('&', "%26");
        }
        format!("{name}={resolved}{separator}")
    }

    /// Returns true if the path exists under the file's directory or the working directory.
    fn exists(&self, path: &Path) -> bool {
        path.exists()
            || self
                .directory
                .as_ref()
                .is_some_and(|directory| directory.join(path).exists())
    }

    fn resolve(&mut self, path: &Path) -> PathBuf {
        let Some(directory) = &self.directory else {
            return path.to_owned();
        };
        let resolved = directory.join(path);

        let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
        let beside_target = self.target_directory.as_ref().map(|directory| directory.join(path));
        let others = [
            (std::path::absolute(path).ok(), "under the working directory"),
            (beside_target, "next to the file that it links to"),
        ];
        for (other, place) in others {
            if let Some(other) = other
                && identity(&other).is_some_and(|found| Some(found) != identity(&resolved))
            {
                self.ambiguity = Some(format!(
                    "this relative path is resolved against the configuration file, to {}, but it also exists {place}. \
                     To keep using that one, replace it with the absolute path {}",
                    shown_path(&resolved),
                    shown_path(&other)
                ));
                break;
            }
        }
        resolved
    }
}
