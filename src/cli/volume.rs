//! Names the remedy if a command in the container image fails, and its volume belongs to another user.
//!
//! Docker creates a missing folder of the host for root. The image has no shell, and cannot change that itself.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};
use ticketlock::config::values::StoreUrl;

use super::args::Command;
use super::settings::has_image_store;

const VOLUME: &str = "/data";

/// Returns the advice for a command that writes into the volume, but is not allowed to.
pub fn find_remedy(command: &Command) -> Option<String> {
    let folder = written_folder(command)?;
    let volume = Path::new(VOLUME);
    if !has_image_store() || !folder.starts_with(volume) {
        return None;
    }

    let owner = volume.metadata().ok()?.uid();
    let user = geteuid().as_raw();
    let is_denied = access(volume, Access::WRITE_OK) == Err(Errno::ACCESS);
    // A store refuses the directory of another user than root, even if it may write there.
    let is_refused = folder == volume && owner != 0;
    if owner == user || !(is_denied || is_refused) {
        return None;
    }

    let group = getegid().as_raw();
    Some(format!(
        "the volume {VOLUME} belongs to user {owner}, but has to belong to user {user}. If it is a folder of the host, \
         as with `-v ./data:{VOLUME}`, run this on the host: sudo chown -R {user}:{group} ./data"
    ))
}

fn written_folder(command: &Command) -> Option<&Path> {
    let store = match command {
        Command::Serve(serve) => &serve.store,
        Command::Restore(restore) => &restore.store,
        Command::Init(init) => return init.dir.as_deref(),
        _ => return None,
    };
    match store {
        StoreUrl::File(dir) => Some(dir),
        _ => None,
    }
}
