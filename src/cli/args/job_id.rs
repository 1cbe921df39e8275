//! Reads the id of a job, so that `lock --once` and `forget --once` agree on it.

/// Removes the white space around an id, and refuses an empty one.
pub fn parse_once(text: &str) -> Result<String, String> {
    // A variable from a file with CRLF must give the same id on all hosts.
    match text.trim() {
        "" => Err(
            "the id is empty; if it comes from a variable or a command, check that. In a crontab, write % as \\%"
                .to_owned(),
        ),
        id => Ok(id.to_owned()),
    }
}
