//! Finds the running server that a configuration belongs to, through its admin socket.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use ticketlock::internals::config::values::StoreUrl;
use ticketlock::internals::grpc::admin_socket::AdminSocket;
use ticketlock_client::Client;

use crate::cli::args::ServeArgs;
use crate::cli::server::socket::{SocketServer, list_sockets};

/// The `RuntimeDirectory` of the packaged service, which `sudo` does not pass on.
const SERVICE_DIR: &str = "/run/ticketlock/admin";

/// Returns a client of the server that uses `access_file`, preferably an active one, or `None` if none responds. A
/// version that cannot store invitations does not count.
pub async fn find(settings: &ServeArgs, access_file: &Path) -> Option<Client> {
    let access_file = access_file.canonicalize().ok()?;
    let mut standby = None;
    for path in socket_paths(settings, &access_file).into_iter().flat_map(with_numbered) {
        let Ok(SocketServer { client, .. }) = SocketServer::connect(path).await else {
            continue;
        };
        let Ok(access) = client.get_access().await else {
            continue;
        };
        // Another installation on this host can use the same port, on a different address or at a different time.
        if Path::new(&access.path)
            .canonicalize()
            .is_ok_and(|path| path == access_file)
        {
            if access.active_server.is_none() {
                return Some(client);
            }
            standby = Some(client);
        }
    }
    standby
}

fn socket_paths(settings: &ServeArgs, access_file: &Path) -> Vec<PathBuf> {
    if let Some(path) = &settings.admin_socket {
        return vec![path.clone()];
    }
    let mut paths = Vec::new();
    if let StoreUrl::File(dir) = &settings.store {
        paths.push(dir.join("admin.sock"));
    }

    // The server's command line may name a database although its configuration file does not.
    let mut dirs = vec![PathBuf::from(SERVICE_DIR)];
    let file_owner = access_file.metadata().map(|file| file.uid());
    for user in [geteuid().as_raw()].into_iter().chain(file_owner) {
        let mut of_user = AdminSocket::default_dirs(user);
        of_user.push(format!("/run/user/{user}/ticketlock").into());
        // Anybody can create a directory with the expected name in /tmp.
        let is_trusted = |dir: &PathBuf| {
            let is_temporary = dir.parent() == Some(&std::env::temp_dir());
            !is_temporary || dir.symlink_metadata().is_ok_and(|found| found.uid() == user)
        };
        dirs.extend(of_user.into_iter().filter(is_trusted));
    }
    dirs.sort();
    dirs.dedup();

    for dir in dirs {
        if dir.ends_with("admin") {
            // A runtime directory belongs to one service, whose command line may override the configured port.
            paths.extend(list_sockets(&dir, 1));
        } else if let Some(address) = settings.listen.first() {
            paths.push(dir.join(format!("{}.sock", address.port)));
        }
    }
    paths
}

/// Returns the existing sockets among `path` and the numbered ones that a server uses if `path` is taken.
fn with_numbered(path: PathBuf) -> Vec<PathBuf> {
    let numbered = (2..).map(|number: u32| path.with_added_extension(number.to_string()));
    let mut paths = Vec::from_iter(numbered.take_while(|path| path.exists()));
    if path.exists() {
        paths.insert(0, path);
    }
    paths
}
