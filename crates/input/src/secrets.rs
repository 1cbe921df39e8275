//! Removes what may be a key, token or password from texts for messages. In doubt, it hides too much.

use std::path::Path;

const HIDDEN: &str = "***";

/// Returns the value of a setting without a token, a key, or the password of a URL, even if that URL is malformed.
#[must_use]
pub fn without_secrets(value: &str) -> String {
    let lower = value.to_ascii_lowercase();
    let parameter = lower.match_indices('=').map(|(at, _)| at).find(|at| {
        let name = lower.get(..*at).unwrap_or_default().trim_end();
        ["password", "passwd", "pass", "pwd", "secret", "token"]
            .iter()
            .any(|it| name.ends_with(it))
    });
    let (start, end) = value.split_at(parameter.unwrap_or(value.len()));
    if end.contains('@') {
        // The supposed parameter can be a part of the password before the host.
        return format!(
            "{}{HIDDEN}",
            start
                .split_inclusive(':')
                .take(1 + usize::from(start.contains("://")))
                .collect::<String>()
        );
    }
    let start = without_login(start);
    let rest = if end.is_empty() { "" } else { "=***" };
    if is_key_or_token(&start) {
        HIDDEN.to_owned()
    } else {
        start + rest
    }
}

fn without_login(url: &str) -> String {
    let scheme = url.split_once("://").filter(|(scheme, _)| !scheme.contains(':'));
    let (scheme, rest) = url.split_at(scheme.map_or(0, |(scheme, _)| scheme.len() + 3));
    if let Some((_, address)) = url
        .rsplit_once('@')
        .filter(|(start, address)| !start.contains([':', '/']) && address.contains(['/', ':']))
    {
        // The second half of a URL whose password has a space.
        return format!("{HIDDEN}@{address}");
    }
    let Some((user, after)) = rest.split_once(':').filter(|_| !url.starts_with("file:")) else {
        return url.to_owned();
    };
    if let Some((_, address)) = after.rsplit_once('@') {
        return format!("{scheme}{user}:{HIDDEN}@{address}");
    }
    // If the `@` is missing, the password stands in the place of the port.
    let port = after.split(['/', ',', '?']).next().unwrap_or_default();
    if scheme.is_empty() || user.contains('[') || port.trim().trim_end_matches(['"', '\'']).parse::<u16>().is_ok() {
        return url.to_owned();
    }
    format!("{scheme}{user}:{HIDDEN}")
}

/// Recognises PEM, our tokens, and long random texts such as Base64, unless they are a part of a URL or of a path that can exist.
fn is_key_or_token(value: &str) -> bool {
    let is_random = |word: &str| word.len() >= 20 && word.contains(|it: char| it.is_ascii_digit());
    let path = Path::new(value);
    let is_place = || value.contains(':') || path.parent().is_some_and(|it| it.parent().is_some() && it.exists());
    let has_random_word = value.split(|it: char| !it.is_ascii_alphanumeric()).any(is_random);
    (value.contains("-----")
        || value
            .split(|it: char| !it.is_alphanumeric() && it != '_')
            .any(|word| word.starts_with("tl1_"))
        || (has_random_word && !is_place()))
        && !path.exists()
}

/// Returns the name of a file for a message. People often give a secret itself instead of the name of its file.
#[must_use]
pub fn shown_path(path: &Path) -> String {
    match without_secrets(&path.to_string_lossy()) {
        name if name == HIDDEN => format!("{HIDDEN} (this looks like a secret, but must be the name of a file)"),
        name if name.trim() != name => format!("{name:?}"),
        name => name,
    }
}

/// True if a word looks like the name of a setting, so that a message can repeat it.
#[must_use]
pub fn is_name(word: &str) -> bool {
    let letters = word.strip_suffix("256").unwrap_or(word);
    word.len() <= 32 && letters.chars().all(|it| it.is_ascii_alphabetic() || "_-".contains(it))
}

/// Removes the values that an error of serde quotes. The names of fields stay. An error about nesting gets its limit.
#[must_use]
pub fn without_values(message: &str) -> String {
    if message.starts_with("recursion limit") || message.starts_with("cannot recurse") {
        return "nested too deeply: the limit is 128 levels for JSON, and 80 for TOML".to_owned();
    }
    let quoting = ["invalid type", "invalid value", "unknown ", "duplicate "];
    let start = message
        .find(['"', '`'])
        .filter(|_| quoting.iter().any(|it| message.contains(it)));
    let Some((start, rest)) = start.map(|at| message.split_at(at)) else {
        return message.to_owned();
    };
    // The value can contain quotes itself.
    let end = rest
        .rfind(", expected")
        .or_else(|| rest.rfind(['"', '`']).map(|at| at + 1));
    let (value, end) = rest.split_at(end.unwrap_or(rest.len()));
    format!(
        "{start}{}{end}",
        if is_name(value.trim_matches('`')) {
            value
        } else {
            HIDDEN
        }
    )
}
