//! Adds and removes entries in the text of an access file. The server's own parser checks each change.

use std::collections::BTreeMap;

use toml::Value;
use toml::de::{DeTable, DeValue};

use super::{AccessRules, Action, Allowed, EVERYBODY, Rule, file, hash};
use crate::config::toml_text::{with_lines, without_spans};
use crate::system::clock::unix_seconds;

/// The valid text of an access file.
pub struct AccessText {
    text: String,
    parsed: AccessRules,
}

/// What the file says about an access token.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ListedToken {
    pub identity: String,
    /// In seconds since 1970.
    pub expires: Option<u64>,
    pub sha256: String,
}

impl AccessText {
    /// Checks a text. An error names the line.
    pub fn parse(text: String) -> Result<Self, String> {
        let parsed = file::parse(&text, drop)?;
        Ok(Self { text, parsed })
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

    /// Describes what an identity may do, with one text for each prefix.
    #[must_use]
    pub fn rights(&self, identity: &str) -> Vec<String> {
        let mut by_prefix: BTreeMap<&str, Vec<Allowed>> = BTreeMap::new();
        for rule in self.rules_for(identity) {
            for allowed in &rule.allow {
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

    /// Adds the hash of an access token. Returns its end, in seconds since 1970.
    pub fn add_token(&mut self, identity: &str, token: &str, expires: Option<&str>) -> Result<Option<u64>, String> {
        file::check_identity(identity)?;
        let mut entry = format!(
            "[[token]]\nidentity = {}\nsha256 = \"{}\"\n",
            Value::from(identity),
            hash(token)
        );

        let mut end = None;
        if let Some(date) = expires.map(Value::from) {
            let seconds = file::parse_time(&date).ok_or_else(|| format!("--{}", file::INVALID_EXPIRY))?;
            if seconds <= unix_seconds() {
                return Err("--expires: this date has already passed".to_owned());
            }
            entry += &format!("expires = {date}\n");
            end = Some(seconds);
        }

        self.replace(with_lines(&self.text, &entry))?;
        Ok(end)
    }

    /// Lets an identity use the keys with a prefix. Describes the rights that it gains, if there are any.
    pub fn allow(&mut self, identity: &str, prefix: &str, is_operator: bool) -> Result<Option<String>, String> {
        let mut missing = vec![Allowed::Acquire, Allowed::Inspect];
        if is_operator {
            missing.extend(Action::ALL.map(Allowed::from));
        }
        let wanted = Value::from(names(&missing));

        for rule in self.rules_for(identity).filter(|rule| prefix.starts_with(&rule.prefix)) {
            missing.retain(|allowed| !rule.allow.contains(allowed));
        }
        if missing.is_empty() {
            return Ok(None);
        }

        let entry = format!(
            "[[rule]]\nidentity = {}\nprefix = {}\nallow = {wanted}\n",
            Value::from(identity),
            Value::from(prefix)
        );
        self.replace(with_lines(&self.text, &entry))?;
        Ok(Some(describe(prefix, &missing)))
    }

    /// Removes an access token. The rules of its identity go with the last one, so that nobody inherits them.
    pub fn remove_token(&mut self, token: &ListedToken) -> Result<(), String> {
        self.remove_entries("token", "sha256", |digits| {
            digits.trim().eq_ignore_ascii_case(&token.sha256)
        })?;
        if self.tokens().iter().all(|other| other.identity != token.identity) {
            self.remove_entries("rule", "identity", |identity| identity == token.identity)?;
        }
        Ok(())
    }

    fn remove_entries(&mut self, kind: &str, field: &str, matches: impl Fn(&str) -> bool) -> Result<(), String> {
        let (document, _) = DeTable::parse_recoverable(&self.text);
        let document = DeValue::Table(document.into_inner());
        let Some(entries) = document.get(kind).and_then(|entries| entries.get_ref().as_array()) else {
            return Ok(());
        };

        let mut spans = Vec::new();
        for entry in entries.iter() {
            let value = entry.get_ref().get(field).and_then(|value| value.get_ref().as_str());
            if let Some(pairs) = entry.get_ref().as_table()
                && value.is_some_and(&matches)
            {
                // The span of a table is its header.
                spans.push(entry.span());
                spans.extend(pairs.iter().map(|(key, value)| key.span().start..value.span().end));
            }
        }
        drop(document);
        self.replace(without_spans(&self.text, spans))
    }

    fn replace(&mut self, text: String) -> Result<(), String> {
        let problem = "the access file can only be changed if its entries have the headers [[token]] and [[rule]]";
        *self = Self::parse(text).map_err(|_| problem)?;
        Ok(())
    }

    fn rules_for(&self, identity: &str) -> impl Iterator<Item = &Rule> {
        self.parsed
            .rules
            .iter()
            .filter(move |rule| rule.identity == identity || rule.identity == EVERYBODY)
    }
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
        _ => format!("keys that start with {prefix:?}: {names}"),
    }
}
