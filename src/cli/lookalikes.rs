//! Recognizes keys, prefixes and job IDs that are legal, but were probably meant as something else. Ticketlock takes
//! them literally, so the command would succeed without the intended effect. `--literal` skips these checks.

use ticketlock::internals::config::values::Schedule;

/// The `strftime` conversions that people use in job IDs.
const DATE_CONVERSIONS: &str = "FYyGmdjVUWHMSTDs";

/// Returns the fix for a prefix with a wildcard. This is the only check for listings, which must be able to show any
/// key that can be locked.
pub fn wildcard_mistake(prefix: &str) -> Option<&'static str> {
    prefix
        .contains('*')
        .then_some("wildcards are not supported; a prefix such as deploy/ matches all keys that start with it")
}

/// Returns what is probably wrong with a key prefix, and the fix.
pub fn prefix_mistake(prefix: &str) -> Option<&'static str> {
    if let Some(mistake) = wildcard_mistake(prefix) {
        return Some(mistake);
    }

    // A comma is normal in a key such as `cn=ann,dc=example`.
    let has_commas = prefix.contains(',') && !prefix.contains('=');
    if has_commas || ["/,", "/ ", "/;", "/|"].iter().any(|end| prefix.contains(end)) {
        return Some("lists are not supported; run the command once for each entry");
    }
    if prefix.trim() != prefix {
        return Some("surrounding whitespace would be part of the key; remove it");
    }
    has_shell_syntax(prefix).then_some("it looks like an unexpanded variable or template; check the quoting")
}

/// Returns what is probably wrong with an argument that has to be exactly one key, and the fix.
pub fn key_mistake(key: &str) -> Option<&'static str> {
    if key.ends_with('/') || key.contains('*') {
        return Some("this would apply only to the key with exactly this name, not to the keys under it");
    }
    prefix_mistake(key)
}

/// Returns what is probably wrong with the ID of `lock --once`, and the fix.
pub fn job_id_mistake(id: &str) -> Option<String> {
    let period = match id.to_ascii_lowercase().as_str() {
        "hourly" => Some("hour"),
        "daily" => Some("day"),
        "weekly" => Some("week"),
        "monthly" => Some("month"),
        _ => id.parse::<Schedule>().is_ok().then_some(id),
    };
    if let Some(period) = period {
        return Some(format!(
            "this ID never changes, so the job would be skipped forever after its first success; to run it once per \
             period, use --every {period} instead"
        ));
    }

    (has_shell_syntax(id) || has_date_format(id) || is_placeholder(id)).then(|| {
        "this ID looks like an unexpanded template, so the job would be skipped forever after its first success; \
         check the quoting, or use --every day to run it once a day"
            .to_owned()
    })
}

/// Returns true for `{today}`, but not for a GUID in braces.
fn is_placeholder(text: &str) -> bool {
    let name = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    name.is_some_and(|name| {
        name.starts_with(|letter: char| !letter.is_ascii_digit())
            && name
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    })
}

/// Returns true for text that a shell or a template engine should have replaced.
fn has_shell_syntax(text: &str) -> bool {
    let encloses = |(open, close): (&str, &str)| text.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    let has_brackets = [("${", "}"), ("{{", "}}"), ("`", "`")].into_iter().any(encloses);
    // An unquoted `$(date +%F)` is split into two words, so the closing parenthesis can be missing.
    has_brackets || text.contains("$(") || has_variable(text)
}

/// Returns true for `$today` and `report-$DATE`, but not for `$100-invoice.pdf`, `~$draft.docx` or `Outer$Inner.class`.
fn has_variable(text: &str) -> bool {
    text.match_indices('$').any(|(position, _)| {
        let (before, rest) = text.split_at(position);
        let rest = rest.trim_start_matches('$');
        let after = rest.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
        let name = rest.strip_suffix(after).unwrap_or_default();

        let starts_word = before.is_empty() || before.ends_with(['-', '_', '/', ':', '.', '=', '@', ' ']);
        let is_name = name.starts_with(|letter: char| letter.is_ascii_alphabetic());
        let is_uppercase = !name.contains(|letter: char| letter.is_ascii_lowercase());
        starts_word && is_name && (is_uppercase || after.is_empty())
    })
}

/// Returns true for `report-%F` and `%Y%m%d`, but not for `photo-%F0%9F.jpg` or `100%done`.
fn has_date_format(text: &str) -> bool {
    text.split('%').skip(1).any(|part| {
        let rest = part.strip_prefix(|letter| DATE_CONVERSIONS.contains(letter));
        rest.is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    })
}
