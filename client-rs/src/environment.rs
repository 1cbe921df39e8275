//! Reads environment variables. A client only does that on request.

/// Returns the value of a variable without surrounding spaces. An empty variable counts as missing.
pub(crate) fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?;
    let value = value.to_string_lossy().trim().to_owned();
    if value.is_empty() { None } else { Some(value) }
}
