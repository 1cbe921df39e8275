//! Parses the access file, and warns about entries that probably do not mean what their author wants.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use serde::Deserialize;
use ticketlock_input::{find_invisible, find_paste_mistake, line_at, without_values};
use toml::{Spanned, Value};

use super::expiry::Token;
use super::jwt::issuers::{self, IssuerEntry};
use super::rules::{ANONYMOUS, AccessRules, Allowed, EVERYBODY, Rule};

pub(super) const INVALID_EXPIRY: &str =
    "expires must be a date such as 2027-01-31, or a time in UTC such as 2027-01-31T12:00:00Z";

/// Follows the header of a token that `invite` or `new-token` writes, and precedes the time of issue. It is a
/// comment, because servers reject unknown fields.
pub(super) const ISSUE_MARK: &str = " # issued at ";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessFile {
    #[serde(default)]
    token: Vec<Spanned<TokenEntry>>,
    #[serde(default)]
    rule: Vec<Spanned<Rule>>,
    #[serde(default)]
    issuer: Vec<IssuerEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenEntry {
    /// The hash of the token, in hexadecimal digits.
    sha256: Spanned<String>,
    identity: Spanned<String>,
    /// A date, or a date with a time, in UTC.
    expires: Option<Spanned<Value>>,
}

/// Parses the file, and passes doubtful entries to `warn`. Messages name lines and never quote them,
/// because people paste tokens into this file.
pub(super) fn parse(text: &str, warn: impl Fn(String)) -> Result<AccessRules, String> {
    let at = |span: Range<usize>, problem: &str| format!("line {}: {problem}", line_at(text, span.start));
    let rejected = |span: Range<usize>, problem: &str| match find_paste_mistake(text, span.clone()) {
        Some(mistake) => format!("line {}: {}", mistake.line, mistake.problem),
        None => at(span, problem),
    };
    let file: AccessFile = toml::from_str(text)
        .map_err(|error| rejected(error.span().unwrap_or_default(), &without_values(error.message())))?;

    let mut tokens = HashMap::new();
    for entry in file.token {
        // The span of a table is its header.
        let issued = find_issue_mark(text, entry.span().end).map(|(_, time)| time);
        let TokenEntry {
            sha256,
            identity,
            expires,
        } = entry.into_inner();
        let name = identity.get_ref().as_str();
        let digits = sha256.get_ref().trim().to_ascii_lowercase();
        check_identity(name).map_err(|problem| at(identity.span(), problem))?;
        if digits.len() != 64 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let problem =
                "sha256 must be 64 hexadecimal digits: the hash that `ticketlock invite` adds, not the token itself";
            return Err(rejected(sha256.span(), problem));
        }
        let expires = match expires {
            Some(stated) => Some(parse_time(stated.get_ref()).ok_or_else(|| rejected(stated.span(), INVALID_EXPIRY))?),
            None => None,
        };

        let token = Token {
            identity: name.into(),
            issued,
            expires,
        };
        if tokens.insert(digits, token).is_some() {
            warn(at(
                sha256.span(),
                "ignoring an earlier [[token]] with the same hash as this one; give each identity its own access token",
            ));
        }
    }

    for identity in file.issuer.iter().flat_map(IssuerEntry::identities) {
        check_identity(identity.get_ref()).map_err(|problem| at(identity.span(), problem))?;
    }
    let issuers = issuers::parse(file.issuer).map_err(|(span, problem)| rejected(span, problem))?;

    let mut identities = HashSet::from([ANONYMOUS, EVERYBODY]);
    identities.extend(tokens.values().map(|token| &*token.identity));
    let workloads = issuers.iter().flat_map(|issuer| &issuer.workloads);
    identities.extend(workloads.map(|workload| &*workload.identity));
    check_rules(&file.rule, &identities, |rule, problem| warn(at(rule.span(), problem)));
    if file.rule.is_empty() {
        warn(
            "no [[rule]] is defined, so all lock requests will be rejected unless a shared store has invitations"
                .to_owned(),
        );
    }

    let rules: Vec<_> = file.rule.into_iter().map(Spanned::into_inner).collect();
    Ok(AccessRules::with_issuers(tokens, rules, issuers))
}

/// Returns the length and the Unix time of the [`ISSUE_MARK`] comment, if it is the rest of the line at `offset`.
pub(super) fn find_issue_mark(text: &str, offset: usize) -> Option<(usize, u64)> {
    let comment = text.get(offset..)?.lines().next()?;
    let time = parse_time(&Value::from(comment.strip_prefix(ISSUE_MARK)?))?;
    Some((comment.len(), time))
}

pub(super) fn check_identity(name: &str) -> Result<(), &'static str> {
    if name.is_empty() || name.contains(['/', '*']) || name.contains(char::is_control) || name == ANONYMOUS {
        return Err("identity must not be empty or `anonymous`, and must not contain /, * or control characters");
    }
    Ok(())
}

/// Warns about rules that are valid, but probably allow less than their author expects.
fn check_rules(rules: &[Spanned<Rule>], identities: &HashSet<&str>, warn: impl Fn(&Spanned<Rule>, &str)) {
    for rule in rules {
        let Rule {
            identity,
            prefix,
            allow,
        } = rule.get_ref();
        let needs_token = |allowed: &Allowed| !matches!(allowed, Allowed::Acquire | Allowed::Inspect | Allowed::Check);
        if identity == ANONYMOUS && allow.iter().any(needs_token) {
            warn(
                rule,
                "anonymous clients cannot use the `revoke`, `cancel`, `hold`, `freeze`, `pool`, `promote` or `forget` \
                permissions, which require an access token",
            );
        }
        if prefix.contains('*') {
            warn(
                rule,
                "the * in this rule's prefix is not a wildcard; to match all keys under deploy/, write \"deploy/\"",
            );
        }
        if !identities.contains(identity.as_str()) {
            warn(
                rule,
                "this rule has no effect because no access token belongs to its identity, unless a shared store has \
                 one; identities must match exactly",
            );
        }
        if let Some(name) = find_invisible(identity).or_else(|| find_invisible(prefix)) {
            let problem = format!(
                "this rule's identity or prefix contains {name}; retype the value unless you intended that character"
            );
            warn(rule, &problem);
        } else if identity.trim() != identity || prefix.trim() != prefix {
            warn(
                rule,
                "this rule's identity or prefix has leading or trailing whitespace, which is matched literally",
            );
        }
    }
}

/// Returns seconds since 1970.
pub(super) fn parse_time(value: &Value) -> Option<u64> {
    let mut text = match value {
        Value::Datetime(time) => time.to_string(),
        other => other.as_str()?.trim().to_owned(),
    };
    // A date without a time means the start of this day.
    if text.len() == "2027-01-31".len() {
        text += "T00:00:00Z";
    }
    let time = humantime::parse_rfc3339_weak(&text).ok()?;
    Some(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
}
