//! Adds and removes entries in the text of an access file. The server's own parser checks each change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::expiry::Token;
use super::file;
use super::rules::{AccessRules, Action, Allowed, EVERYBODY, Rule, hash};
use super::stored::StoredEntries;
use crate::config::toml_text::{with_lines, without_spans};
use crate::system::clock::{rfc3339, unix_seconds};
use crate::text::quoted_name;

/// The marker that follows the header of each rule that `invite` writes. It is a TOML comment, because servers reject
/// unknown fields. Existing access files contain this text, so do not reword it.
const INVITE_MARK: &str = " # written by `ticketlock invite`";

/// An invitation's ID is this many leading hex digits of its token's hash.
pub const ID_DIGITS: usize = 8;

/// The valid text of an access file.
#[derive(Clone)]
pub struct AccessText {
    pub(super) text: String,
    pub(super) parsed: AccessRules,
}

/// What the file says about an access token.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedToken {
    pub identity: String,
    /// In seconds since 1970.
    pub expires: Option<u64>,
    pub sha256: String,
}

impl ListedToken {
    /// Returns true if the server refuses this access token by now.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expires.is_some_and(|end| end <= unix_seconds())
    }
}

/// The descriptions of rights that an invitation has not asked for.
pub struct SurplusRights {
    /// From the rules of its identity.
    pub own: Vec<String>,
    /// From the rules for all identities.
    pub of_everybody: Vec<String>,
}

/// The place of a `[[token]]` or a `[[rule]]` in the text.
struct EntrySpans {
    /// From the start of the header to the end of the last value.
    whole: Range<usize>,
    /// The header and each key/value pair, excluding the user's comments.
    parts: Vec<Range<usize>>,
    has_invite_mark: bool,
}

impl AccessText {
    /// Checks a text. An error names the line.
    pub fn parse(text: String) -> Result<Self, String> {
        let parsed = file::parse(&text, drop)?;
        Ok(Self { text, parsed })
    }

    /// Writes entries in the form that `invite` uses.
    pub(super) fn of(entries: &AccessRules) -> Result<Self, String> {
        let mut text = Self::parse(String::new())?;
        text.add_missing(&entries.tokens, &entries.rules)?;
        Ok(text)
    }

    /// Returns the tokens and rules that a server with this file enforces, as a text that can be edited even if the
    /// file cannot.
    pub fn combined_with(&self, stored: &StoredEntries) -> Result<Self, String> {
        // An array in inline syntax cannot be extended.
        let is_editable = DeTable::parse(&with_lines(&self.text, "[[token]]\n[[rule]]\n")).is_ok();
        let mut combined = if is_editable {
            self.clone()
        } else {
            let mut rewritten = Self::of(&self.parsed)?;
            rewritten.replace(with_lines(&rewritten.text, &self.issuer_entries()))?;
            rewritten
        };
        combined.include(stored)?;
        Ok(combined)
    }

    fn issuer_entries(&self) -> String {
        let mut entries: Table = self.text.parse().unwrap_or_default();
        entries.retain(|kind, _| kind == "issuer");
        entries.to_string()
    }

    /// Deletes the entries that the store has removed, and adds its invitations.
    pub fn include(&mut self, stored: &StoredEntries) -> Result<(), String> {
        self.remove_all(&stored.removed_from(&self.parsed))?;
        self.add_missing(&stored.tokens, &stored.rules)
    }

    /// Deletes the entries that `removed` has.
    pub fn remove(&mut self, removed: &Self) -> Result<(), String> {
        self.remove_all(&removed.parsed)
    }

    fn remove_all(&mut self, removed: &AccessRules) -> Result<(), String> {
        self.remove_entries("token", "sha256", |digits| {
            removed.tokens.contains_key(&digits.trim().to_ascii_lowercase())
        })?;

        let mut spans = Vec::new();
        for (rule, entry) in self
            .parsed
            .rules
            .iter()
            .zip(self.find_entries("rule", "identity", |_| true))
        {
            if removed.rules.contains(rule) {
                spans.extend(entry.parts);
            }
        }
        self.replace(without_spans(&self.text, spans))
    }

    fn add_missing<'a>(
        &mut self,
        tokens: impl IntoIterator<Item = (&'a String, &'a Token)>,
        rules: &[Rule],
    ) -> Result<(), String> {
        let mut entries = Vec::new();
        for (sha256, token) in tokens {
            if !self.parsed.tokens.contains_key(sha256) {
                let expires = token.expires.map(rfc3339);
                entries.push(token_entry(&token.identity, sha256, token.issued, expires.as_deref()));
            }
        }
        for rule in rules.iter().filter(|rule| !self.parsed.rules.contains(rule)) {
            entries.push(rule_entry(&rule.identity, &rule.prefix, &rule.allow));
        }

        if entries.is_empty() {
            return Ok(());
        }
        self.replace(with_lines(&self.text, &entries.join("\n")))
    }

    /// Returns the text with all changes.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the access tokens, ordered by their identities.
    #[must_use]
    pub fn tokens(&self) -> Vec<ListedToken> {
        let mut tokens = Vec::new();
        for (sha256, token) in &self.parsed.tokens {
            tokens.push(ListedToken {
                identity: token.identity.to_string(),
                expires: token.expires,
                sha256: sha256.clone(),
            });
        }
        tokens.sort();
        tokens
    }

    /// Returns true if an `[[issuer.workload]]` admits the identity, which then needs no access token.
    #[must_use]
    pub fn has_workload(&self, identity: &str) -> bool {
        self.parsed.has_workload(identity)
    }

    /// Describes what an identity may do, with one text for each prefix.
    #[must_use]
    pub fn rights(&self, identity: &str) -> Vec<String> {
        describe_rules(self.rules_for(identity), |_, _| true)
    }

    /// Describes what an identity may do beyond what [`allow`](Self::allow) gives for these prefixes.
    #[must_use]
    pub fn rights_beyond(&self, identity: &str, prefixes: &[String], is_operator: bool) -> SurplusRights {
        let wanted = invited_permissions(is_operator);
        let is_surplus = |prefix: &str, allowed: Allowed| {
            !wanted.contains(&allowed) || !prefixes.iter().any(|stated| prefix.starts_with(stated))
        };
        SurplusRights {
            own: describe_rules(self.rules_naming(identity), is_surplus),
            of_everybody: describe_rules(self.rules_naming(EVERYBODY), is_surplus),
        }
    }

    /// Returns each other identity that has a rule for some of the keys with `prefix`, with that rule's prefix. Ignores
    /// the empty prefix on both sides, which is meant to cover everybody's keys.
    #[must_use]
    pub fn overlaps(&self, identity: &str, prefix: &str) -> BTreeSet<(&str, &str)> {
        let mut found = BTreeSet::new();
        for rule in &self.parsed.rules {
            let is_other = rule.identity != identity && rule.identity != EVERYBODY;
            let covers_all = prefix.is_empty() || rule.prefix.is_empty();
            if is_other && !covers_all && (prefix.starts_with(&rule.prefix) || rule.prefix.starts_with(prefix)) {
                found.insert((rule.identity.as_str(), rule.prefix.as_str()));
            }
        }
        found
    }

    /// Adds the hash of an access token. Returns its end, in seconds since 1970.
    pub fn add_token(&mut self, identity: &str, token: &str, expires: Option<&str>) -> Result<Option<u64>, String> {
        file::check_identity(identity)?;

        let mut end = None;
        if let Some(date) = expires.map(Value::from) {
            let seconds = file::parse_time(&date).ok_or_else(|| format!("--{}", file::INVALID_EXPIRY))?;
            if seconds <= unix_seconds() {
                return Err("--expires: this date has already passed".to_owned());
            }
            end = Some(seconds);
        }

        let entry = token_entry(identity, &hash(token), Some(unix_seconds()), expires);
        self.replace(with_lines(&self.text, &entry))?;
        Ok(end)
    }

    /// Lets an identity use the keys with a prefix. Describes the rights that it gains, if there are any.
    pub fn allow(&mut self, identity: &str, prefix: &str, is_operator: bool) -> Result<Option<String>, String> {
        let mut missing = invited_permissions(is_operator);
        for rule in self.rules_for(identity).filter(|rule| prefix.starts_with(&rule.prefix)) {
            missing.retain(|allowed| !rule.allow.contains(allowed));
        }
        if missing.is_empty() {
            return Ok(None);
        }
        if self.parsed.has_workload(identity) {
            return Err(format!(
                "identity {identity:?} belongs to an [[issuer.workload]], which would also gain permissions for {}. \
                 Nothing was changed. Invite a new identity, or add a [[rule]] to the access file. If the server \
                 ignores that rule because of an earlier `invite --remove`, rename the identity in the file",
                describe(prefix, &missing)
            ));
        }

        let entry = rule_entry(identity, prefix, &invited_permissions(is_operator));
        self.replace(with_lines(&self.text, &entry))?;
        Ok(Some(describe(prefix, &missing)))
    }

    /// Removes an access token. The rules of its identity go with the last one, so that nobody inherits them,
    /// unless a workload still uses them.
    pub fn remove_token(&mut self, token: &ListedToken) -> Result<(), String> {
        self.remove_entries("token", "sha256", |digits| {
            digits.trim().eq_ignore_ascii_case(&token.sha256)
        })?;
        let has_token = self.tokens().iter().any(|other| other.identity == token.identity);
        if !has_token && !self.parsed.has_workload(&token.identity) {
            self.remove_entries("rule", "identity", |identity| identity == token.identity)?;
        }
        Ok(())
    }

    /// Removes the rules that `invite` wrote for an identity, unless someone has changed their permissions or a
    /// workload uses them.
    ///
    /// An access file may have such rules without a marker. They are recognized by their exact text, and by directly
    /// following their access token or each other.
    pub fn remove_invited_rules(&mut self, identity: &str) -> Result<(), String> {
        if self.parsed.has_workload(identity) {
            return Ok(());
        }
        let tokens = self.find_entries("token", "identity", |name| name == identity);
        let mut ends = Vec::from_iter(tokens.iter().map(|token| token.whole.end));
        let entries = self.find_entries("rule", "identity", |name| name == identity);

        let mut spans = Vec::new();
        for (rule, entry) in self.rules_naming(identity).zip(entries) {
            if rule.allow != invited_permissions(false) && rule.allow != invited_permissions(true) {
                continue;
            }
            if entry.has_invite_mark {
                spans.extend(entry.parts);
            } else if ends
                .iter()
                .any(|end| self.is_unmarked_rule(*end..entry.whole.end, rule))
            {
                ends.push(entry.whole.end);
                spans.extend(entry.parts);
            }
        }
        self.replace(without_spans(&self.text, spans))
    }

    /// Returns true if this part of the text is exactly the rule as `invite` writes it, without a marker.
    fn is_unmarked_rule(&self, span: Range<usize>, rule: &Rule) -> bool {
        let appended = format!(
            "\n\n[[rule]]\n{}",
            rule_pairs(&rule.identity, &rule.prefix, &rule.allow)
        );
        self.text
            .get(span)
            .is_some_and(|text| text.lines().eq(appended.lines()))
    }

    fn remove_entries(&mut self, kind: &str, field: &str, matches: impl Fn(&str) -> bool) -> Result<(), String> {
        let entries = self.find_entries(kind, field, matches);
        let spans = entries.into_iter().flat_map(|entry| entry.parts).collect();
        self.replace(without_spans(&self.text, spans))
    }

    /// Returns the entries of a kind whose field matches, in the order of the text.
    fn find_entries(&self, kind: &str, field: &str, matches: impl Fn(&str) -> bool) -> Vec<EntrySpans> {
        let (document, _) = DeTable::parse_recoverable(&self.text);
        let document = DeValue::Table(document.into_inner());
        let Some(entries) = document.get(kind).and_then(|entries| entries.get_ref().as_array()) else {
            return Vec::new();
        };

        let mut found = Vec::new();
        for entry in entries.iter() {
            let value = entry.get_ref().get(field).and_then(|value| value.get_ref().as_str());
            if let Some(pairs) = entry.get_ref().as_table()
                && value.is_some_and(&matches)
            {
                // The span of a table is its header.
                found.push(self.spans_of(entry.span(), pairs));
            }
        }
        found
    }

    fn spans_of(&self, mut header: Range<usize>, pairs: &DeTable<'_>) -> EntrySpans {
        let rest = self.text.get(header.end..).unwrap_or_default();
        let has_invite_mark = rest.lines().next() == Some(INVITE_MARK);
        if has_invite_mark {
            header.end += INVITE_MARK.len();
        } else if let Some((length, _)) = file::find_issue_mark(&self.text, header.end) {
            header.end += length;
        }

        let mut whole = header.clone();
        let mut parts = vec![header];
        for (key, value) in pairs {
            whole.end = whole.end.max(value.span().end);
            parts.push(key.span().start..value.span().end);
        }
        EntrySpans {
            whole,
            parts,
            has_invite_mark,
        }
    }

    fn replace(&mut self, text: String) -> Result<(), String> {
        let problem = "cannot edit the access file unless its entries use [[token]] and [[rule]] headers";
        *self = Self::parse(text).map_err(|_| problem)?;
        Ok(())
    }

    fn rules_naming(&self, identity: &str) -> impl Iterator<Item = &Rule> {
        self.parsed.rules.iter().filter(move |rule| rule.identity == identity)
    }

    fn rules_for(&self, identity: &str) -> impl Iterator<Item = &Rule> {
        self.parsed
            .rules
            .iter()
            .filter(move |rule| rule.identity == identity || rule.identity == EVERYBODY)
    }
}

fn invited_permissions(is_operator: bool) -> Vec<Allowed> {
    let mut permissions = vec![Allowed::Acquire, Allowed::Inspect];
    if is_operator {
        permissions.extend(Action::ALL.map(Allowed::from));
    }
    permissions
}

fn token_entry(identity: &str, sha256: &str, issued: Option<u64>, expires: Option<&str>) -> String {
    let mark = issued.map(|time| format!("{}{}", file::ISSUE_MARK, rfc3339(time)));
    let mut entry = format!(
        "[[token]]{}\nidentity = {}\nsha256 = \"{sha256}\"\n",
        mark.unwrap_or_default(),
        Value::from(identity)
    );
    if let Some(date) = expires {
        entry += &format!("expires = {}\n", Value::from(date));
    }
    entry
}

fn rule_entry(identity: &str, prefix: &str, permissions: &[Allowed]) -> String {
    format!("[[rule]]{INVITE_MARK}\n{}\n", rule_pairs(identity, prefix, permissions))
}

fn rule_pairs(identity: &str, prefix: &str, permissions: &[Allowed]) -> String {
    format!(
        "identity = {}\nprefix = {}\nallow = {}",
        Value::from(identity),
        Value::from(prefix),
        Value::from(names(permissions))
    )
}

/// Describes the selected permissions of some rules, with one text for each prefix.
fn describe_rules<'a>(
    rules: impl Iterator<Item = &'a Rule>,
    is_selected: impl Fn(&str, Allowed) -> bool,
) -> Vec<String> {
    let mut by_prefix: BTreeMap<&str, Vec<Allowed>> = BTreeMap::new();
    for rule in rules {
        for allowed in rule.allow.iter().filter(|allowed| is_selected(&rule.prefix, **allowed)) {
            let known = by_prefix.entry(&rule.prefix).or_default();
            if !known.contains(allowed) {
                known.push(*allowed);
            }
        }
    }
    by_prefix
        .iter()
        .map(|(prefix, allowed)| describe(prefix, allowed))
        .collect()
}

fn names(permissions: &[Allowed]) -> Vec<String> {
    permissions
        .iter()
        .map(|allowed| format!("{allowed:?}").to_lowercase())
        .collect()
}

fn describe(prefix: &str, permissions: &[Allowed]) -> String {
    let names = names(permissions).join(", ");
    match prefix {
        "" => format!("all keys: {names}"),
        _ => format!("keys that start with {}: {names}", quoted_name(prefix)),
    }
}
