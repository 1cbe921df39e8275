//! The unix socket for operators. Only the user of the server and the root user can open it.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt as _;
use rustix::process::geteuid;
use tokio::net::{UnixListener, UnixSocket, UnixStream};

use super::listen::{Accepted, Listen, Peer};
use crate::store::BoxFuture;

/// Bound: the listen backlog.
const BACKLOG: u32 = 1024;
/// How often to check whether the socket file was deleted, for example by a cleanup of `/tmp`, and recreate it.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);
/// Bound: paths that `bind_unused` tries when other servers on this host use the same one.
const SERVERS_MAX: u32 = 100;

/// Accepts connections of operators. Removes its socket when it is dropped.
pub struct AdminSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Distinguishes the socket from one that another server has created at the same path.
    file: FileId,
    /// The owner of the directory of the socket.
    directory_owner: u32,
}

impl AdminSocket {
    /// Creates the socket. One that an earlier server has left at this path is replaced. If it is still in use, the
    /// error is [`io::ErrorKind::AddrInUse`].
    pub fn bind(path: &Path) -> io::Result<Self> {
        let (listener, file) = listen(path)?;
        let path = fs::canonicalize(path)?;
        let directory_owner = fs::metadata(path.with_file_name(""))?.uid();
        Ok(Self {
            listener,
            path,
            file,
            directory_owner,
        })
    }

    /// As [`bind`](Self::bind), but while the path is in use, it continues with `PATH.2`, `PATH.3` and so on.
    pub(in crate::grpc) fn bind_unused(wanted: &Path) -> io::Result<Self> {
        let mut path = wanted.to_owned();
        for number in 2..=SERVERS_MAX {
            match Self::bind(&path) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                bound => return bound,
            }
            let mut next = wanted.as_os_str().to_owned();
            next.push(format!(".{number}"));
            tracing::warn!(
                ?path,
                ?next,
                "admin socket is in use by another server; trying the next path"
            );
            path = next.into();
        }
        Self::bind(&path)
    }

    /// Returns the path for a server with this port, in a directory that only its user can open. The temporary
    /// directory is the last choice, because a service can have a private one.
    pub fn default_path(port: u16) -> io::Result<PathBuf> {
        let mut dirs = Self::default_dirs(geteuid().as_raw());
        let temporary = dirs.pop().unwrap_or_default();
        let dir = dirs.into_iter().find(|dir| create_private(dir).is_ok());
        let dir = dir.unwrap_or(temporary);
        create_private(&dir)?;
        Ok(dir.join(format!("{port}.sock")))
    }

    /// Returns the directories that a server of this OS user tries, in order, if it has the environment of this process.
    #[must_use]
    pub fn default_dirs(user: u32) -> Vec<PathBuf> {
        let name = format!("ticketlock-{user}");
        // systemd separates several directories with colons.
        let within = |variable, name| {
            let directories = std::env::var_os(variable)?;
            let first = std::env::split_paths(&directories).find(|path| path.is_absolute())?;
            Some(first.join(name))
        };
        let dirs = [
            within("RUNTIME_DIRECTORY", "admin"),
            within("XDG_RUNTIME_DIR", "ticketlock"),
            Some(Path::new("/run").join(&name)),
            Some(std::env::temp_dir().join(&name)),
        ];
        dirs.into_iter().flatten().collect()
    }

    /// Recreates the socket if its file was deleted. Fails if another user has recreated the directory in the meantime.
    fn restore(&mut self) -> io::Result<()> {
        if self.is_at_path() {
            return Ok(());
        }
        let Some(dir) = self.path.parent() else {
            return Ok(());
        };
        if !fs::symlink_metadata(dir).is_ok_and(|found| found.uid() == self.directory_owner) {
            create_private(dir)?;
        }
        (self.listener, self.file) = listen(&self.path)?;
        Ok(())
    }

    /// Returns true if the file at the path is still this socket.
    fn is_at_path(&self) -> bool {
        file_id(&self.path).is_ok_and(|found| found == self.file)
    }

    /// Returns the absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        if self.is_at_path() {
            // Ignore errors: the next server replaces a stale socket file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Listen for AdminSocket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let mut has_warned = false;
            let (stream, _) = loop {
                if let Ok(accepted) = tokio::time::timeout(RESTORE_INTERVAL, self.listener.accept()).await {
                    break accepted?;
                }
                let restored = self.restore();
                if let Err(error) = &restored
                    && !has_warned
                {
                    tracing::warn!(%error, path = ?self.path, "failed to recreate the deleted admin socket; retrying");
                }
                has_warned = restored.is_err();
            };
            let peer = stream.peer_cred().map_or(Peer::Unknown, |user| Peer::User(user.uid()));
            Ok((Box::new(stream) as _, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Identifies a file, whatever its path is.
#[derive(PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

fn file_id(path: &Path) -> io::Result<FileId> {
    let found = fs::symlink_metadata(path)?;
    Ok(FileId {
        device: found.dev(),
        inode: found.ino(),
    })
}

/// Creates a socket. A file at this path is only replaced if no process listens there.
fn listen(path: &Path) -> io::Result<(UnixListener, FileId)> {
    // Connecting to a Unix socket completes or fails immediately. A stalled or overloaded server still counts as
    // listening.
    match UnixStream::connect(path).now_or_never() {
        Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
        Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path)?,
        Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
        _ => return Err(io::ErrorKind::AddrInUse.into()),
    }
    // Order: set the permissions before `listen`, since nobody can connect until then. Changing the umask instead would
    // also affect files that other threads create.
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok((socket.listen(BACKLOG)?, file_id(path)?))
}

/// Creates a directory if it is missing, and checks that this user, and no other, can create files in it.
fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let found = fs::symlink_metadata(dir)?;
    let user = geteuid().as_raw();
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        let problem = format!("{} must be a directory that only user {user} can access", dir.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
    }
    Ok(rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?)
}
