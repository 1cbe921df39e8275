//! Loads the password and the TLS files that the settings name.

use std::path::Path;

use ticketlock_input::credentials::{Credentials, Password, PasswordBytes};
use ticketlock_input::read_password;

use crate::error::{InvalidSetting, invalid};
use crate::settings::Settings;

/// Loads the credentials that the connectors of one database share. `password` replaces the parameter of that name.
///
/// # Errors
/// If a file cannot be used.
pub fn load_credentials(settings: &Settings, password: Option<Password>) -> Result<Credentials, InvalidSetting> {
    let password = if let Some(path) = settings.get("password_file") {
        let password = Password::load("password_file", path.as_ref(), read_password_file);
        password.map_err(|error| invalid(format!("password_file={error}")))?
    } else {
        let parameter = settings.get("password").map(|text| text.as_encoded_bytes().to_vec());
        password.unwrap_or_else(|| Password::fixed(parameter))
    };
    crate::tls::load_files(settings, password)
}

fn read_password_file(path: &Path) -> Result<PasswordBytes, String> {
    let bytes = read_password(path).map_err(|error| error.to_string())?;
    Ok(Some(bytes.trim_ascii_end().to_vec()))
}
