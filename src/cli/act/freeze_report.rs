//! Tells the operator what a new freeze has done, and warns if that is probably not what was meant.

use std::time::Duration;

use serde_json::{Value, json};
use ticketlock_client::{Frozen, FrozenKeys, NestedWait};

use crate::cli::args::local_time::local_text;
use crate::cli::output::jobs::StalledJob;
use crate::cli::output::json::freeze_json;
use crate::cli::output::{counted, describe_freeze, shown_key, time_text, with_field};

/// Returns a summary with the freeze's expiry and the number of keys that it covers.
pub fn summary(frozen: &Frozen) -> String {
    let until = frozen.freeze.until;
    let mut text = format!("frozen until {} ({})", time_text(until), local_text(until));
    if let Some(covered) = &frozen.covered {
        let at_least = if covered.is_total_exact { "" } else { "at least " };
        text += &format!("; covers {at_least}{}", counted(covered.keys_total, "known key"));
    }
    text
}

/// Returns the warnings and other messages for standard error.
pub fn notes(frozen: &Frozen) -> Vec<String> {
    let scope = &frozen.freeze.scope;
    let mut notes = Vec::new();
    if frozen.is_kept {
        notes.push(format!(
            "kept the existing freeze of the same keys because it expires later: {}",
            describe_freeze(&frozen.freeze)
        ));
    }
    if let Some(replaced) = &frozen.replaced {
        let earlier = describe_freeze(replaced);
        // The expiry times are truncated wall-clock times, so the same expiry can differ by a second.
        notes.push(if replaced.until > frozen.freeze.until + Duration::from_secs(1) {
            format!("warning: replaced an existing freeze of the same keys that would have expired later: {earlier}")
        } else {
            format!("replaced an existing freeze of the same keys without shortening it: {earlier}")
        });
    }
    if let Some(covered) = &frozen.covered {
        notes.extend(notes_about_keys(scope.text(), covered));
    }
    notes
}

fn notes_about_keys(prefix: &str, covered: &FrozenKeys) -> Vec<String> {
    let mut notes = Vec::new();
    if covered.keys_total == 0 && covered.is_total_exact && !prefix.is_empty() {
        notes.push(note_without_known_keys(prefix));
    }
    if !covered.longer_keys.is_empty() {
        notes.push(format!(
            "the freeze also covers {} because it applies to every key with this prefix; to freeze a single key, use \
             --key",
            listed(&covered.longer_keys)
        ));
    }
    if !covered.permanent_prefixes.is_empty() {
        notes.push(format!(
            "warning: the freeze also covers leader elections under {}; if a leader stops, no other client can take \
             over during the freeze",
            listed(&covered.permanent_prefixes)
        ));
    }
    if !covered.held_keys.is_empty() {
        notes.push(format!(
            "still held: {}. If a holder requests another frozen key, it keeps its lock while it waits; `ticketlock \
             why KEY` then prints the command to unblock that holder",
            listed(&covered.held_keys)
        ));
    }

    for wait in &covered.nested_waits {
        let job = StalledJob {
            owner: &wait.owner,
            held_key: &wait.held_key,
            frozen_key: &wait.key,
            ticket: wait.ticket,
            is_guessed: false,
        };
        notes.push(job.describe());
    }
    notes
}

/// Returns the note for a freeze that matches no known key. That is normal, because the server forgets an idle key
/// unless it has recorded runs or a pool, so only a suspicious prefix gets a warning.
fn note_without_known_keys(prefix: &str) -> String {
    let mistake = if prefix.contains('?') {
        "Wildcards are not supported; specify a key prefix, such as deploy/"
    } else if prefix.contains(char::is_whitespace) {
        "Spaces are part of the prefix; remove them, or run the command once per prefix"
    } else if prefix.contains(char::is_uppercase) {
        "Keys are case-sensitive; check the spelling"
    } else {
        return "no matching key is currently in use; the freeze also applies to idle and new keys that match"
            .to_owned();
    };
    format!(
        "warning: the freeze does not match any known key (one with holders, waiters, recorded runs or a pool). {mistake}"
    )
}

fn listed(keys: &[String]) -> String {
    let names: Vec<String> = keys.iter().map(|key| shown_key(key)).collect();
    names.join(", ")
}

pub fn json(frozen: &Frozen) -> Value {
    let object = with_field(
        freeze_json(&frozen.freeze),
        "replaced",
        frozen.replaced.as_ref().map(freeze_json),
    );
    let object = with_field(object, "kept", frozen.is_kept.then_some(true));
    with_field(object, "covered", frozen.covered.as_ref().map(covered_json))
}

fn covered_json(covered: &FrozenKeys) -> Value {
    json!({
        "keys_total": covered.keys_total,
        "is_total_exact": covered.is_total_exact,
        "longer_keys": covered.longer_keys,
        "permanent_prefixes": covered.permanent_prefixes,
        "held_keys": covered.held_keys,
        "nested_waits": Vec::from_iter(covered.nested_waits.iter().map(nested_wait_json)),
    })
}

fn nested_wait_json(wait: &NestedWait) -> Value {
    json!({ "key": wait.key, "ticket": wait.ticket, "owner": wait.owner, "held_key": wait.held_key })
}
