//! The unix socket for operators. Only the user of the server and the root user can open it.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tokio::net::{UnixListener, UnixSocket};

use super::connection::{Accepted, Listen, Peer};
use crate::store::BoxFuture;

/// Bound: connections that are not accepted yet.
const BACKLOG: u32 = 1024;

/// Accepts connections of operators. Removes the socket when it is dropped.
pub struct AdminSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl AdminSocket {
    /// Creates the socket. A socket of an earlier server at this path is replaced.
    pub fn bind(path: &Path) -> io::Result<Self> {
        if let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        // Order: nobody can connect before `listen`. A umask would also apply to the files that other threads create.
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(Self {
            listener: socket.listen(BACKLOG)?,
            path: fs::canonicalize(path)?,
        })
    }

    /// Returns the path for a server with this port, in a directory that only its user can open.
    pub fn default_path(port: u16) -> io::Result<PathBuf> {
        let user = geteuid().as_raw();
        let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(|it| PathBuf::from(it).join("ticketlock"));
        let dir = runtime.unwrap_or_else(|| std::env::temp_dir().join(format!("ticketlock-{user}")));
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let found = fs::symlink_metadata(&dir)?;
        if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
            let problem = format!("{} must be a directory that only user {user} can open", dir.display());
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
        }
        Ok(dir.join(format!("{port}.sock")))
    }

    /// Returns the absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        // After an error, the next server replaces the file.
        let _ = fs::remove_file(&self.path);
    }
}

impl Listen for AdminSocket {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let (stream, _) = self.listener.accept().await?;
            let peer = stream.peer_cred().map_or(Peer::Unknown, |user| Peer::User(user.uid()));
            Ok((Box::new(stream) as _, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
