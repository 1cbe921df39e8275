//! Suggests a fix when a subcommand fails in the container image because another user owns the data volume.
//!
//! Docker creates a missing bind-mount directory as root. The image has no shell, and cannot change the owner itself.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};
use ticketlock::internals::config::values::StoreUrl;

use super::args::Command;
use super::settings::has_image_store;

const VOLUME: &str = "/data";

/// Returns advice if the subcommand writes to the volume but lacks permission.
pub fn find_remedy(command: &Command) -> Option<String> {
    match command {
        Command::Serve(serve) => find_store_remedy(&serve.store),
        Command::Restore(restore) => find_store_remedy(&restore.store),
        Command::CreateStore(create) => find_store_remedy(create.store.as_ref()?),
        Command::Init(init) => find_folder_remedy(init.dir.as_deref()?),
        _ => None,
    }
}

/// As [`find_remedy`], for a command that writes to this store.
pub fn find_store_remedy(store: &StoreUrl) -> Option<String> {
    match store {
        StoreUrl::File(dir) => find_folder_remedy(dir),
        _ => None,
    }
}

fn find_folder_remedy(folder: &Path) -> Option<String> {
    let volume = Path::new(VOLUME);
    if !has_image_store() || !folder.starts_with(volume) {
        return None;
    }

    let owner = volume.metadata().ok()?.uid();
    let user = geteuid().as_raw();
    let is_denied = access(volume, Access::WRITE_OK) == Err(Errno::ACCESS);
    // The file store rejects a directory that belongs to another non-root user, even if it is writable.
    let is_refused = folder == volume && owner != 0;
    if owner == user || !(is_denied || is_refused) {
        return None;
    }

    let group = getegid().as_raw();
    Some(format!(
        "the volume {VOLUME} is owned by UID {owner} but must be owned by UID {user}. If the volume is a bind mount, \
         as with `-v ./data:{VOLUME}`, run this on the host: sudo chown -R {user}:{group} ./data"
    ))
}
