//! Chooses the store of a server that has none configured. It must not depend on the working directory, because a
//! server that is restarted elsewhere would start empty and grant locks that are held.

use std::path::{Path, PathBuf};

use ticketlock::internals::config::values::{StoreUrl, parse_store};

use super::image_store::is_used_folder;
use crate::cli::output::shell_word;

/// The default store up to version 0.12, relative to the working directory.
const FORMER_DIRECTORY: &str = "ticketlock-data";

/// Returns the default of `--store`. If there is none, [`find_problem`] stops the server, and the returned value only
/// lets the other settings be checked.
pub fn url() -> String {
    url_in_state_directory().unwrap_or_else(|| format!("file:{FORMER_DIRECTORY}"))
}

/// Returns why a server must not start on the default store.
pub fn find_problem() -> Option<String> {
    let former = Path::new(FORMER_DIRECTORY);
    if is_used_folder(&StoreUrl::File(former.to_owned())) {
        let former = std::path::absolute(former).unwrap_or_else(|_| former.to_owned());
        return Some(format!(
            "no store is configured, and the working directory contains one. Starting on the default store \
             instead could grant its locks twice. To keep using it, pass --store {}",
            shell_word(&format!("file:{}", former.display()))
        ));
    }
    url_in_state_directory().is_none().then(|| {
        "no store is configured, and there is no usable home directory for the default store; pass --store file:DIR, \
         or set XDG_STATE_HOME to an absolute path"
            .to_owned()
    })
}

fn url_in_state_directory() -> Option<String> {
    let url = format!("file:{}", state_directory()?.join("ticketlock").to_str()?);
    parse_store(&url).is_ok().then_some(url)
}

/// Follows the XDG Base Directory Specification, which ignores a relative path.
fn state_directory() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    if let Some(directory) = configured.filter(|directory| directory.is_absolute()) {
        return Some(directory);
    }
    // Service accounts often have a home such as /nonexistent.
    let home = std::env::home_dir().filter(|home| home.is_absolute() && home.is_dir())?;
    Some(home.join(".local/state"))
}
