//! Tells the operator what a new freeze has done, and warns if that is probably not what was meant.

use serde_json::{Value, json};
use ticketlock_client::{Freeze, Frozen, FrozenKeys, NestedWait};

use crate::cli::args::local_time::local_text;
use crate::cli::output::jobs::StalledJob;
use crate::cli::output::json::freeze_json;
use crate::cli::output::{counted, describe_freeze, scope_text, shown_key, time_text, with_field};

/// Adds the result from another partition.
pub fn merge(mut all: Frozen, other: Frozen) -> Frozen {
    all.is_kept &= other.is_kept;
    add_distinct(&mut all.others, other.others);
    all.covered = all.covered.zip(other.covered).map(|(mut all, other)| {
        all.keys_total += other.keys_total;
        all.is_total_exact &= other.is_total_exact;
        all.longer_keys.extend(other.longer_keys);
        all.held_keys.extend(other.held_keys);
        all.promoted_keys.extend(other.promoted_keys);
        all.nested_waits.extend(other.nested_waits);
        all.permanent_prefixes.extend(other.permanent_prefixes);
        all.permanent_prefixes.sort_unstable();
        all.permanent_prefixes.dedup();
        all
    });
    all
}

/// Adds the freezes of another partition, except those that it has in common with an earlier one.
pub fn add_distinct(all: &mut Vec<Freeze>, others: Vec<Freeze>) {
    for other in others {
        if !all
            .iter()
            .any(|known| known.id == other.id && known.scope == other.scope)
        {
            all.push(other);
        }
    }
}

/// Describes a freeze that a command has left unchanged. `adverb` is a word such as "still".
pub fn describe_other(freeze: &Freeze, adverb: &str) -> String {
    let mut text = format!("{}: {adverb} {}", scope_text(&freeze.scope), describe_freeze(freeze));
    if !freeze.id.is_empty() {
        text += &format!(" (ID {})", freeze.id);
    }
    text
}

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
        let kept = describe_freeze(&frozen.freeze);
        notes.push(format!("kept the existing freeze because it expires later: {kept}"));
    }
    if let Some(replaced) = &frozen.replaced {
        notes.push(format!(
            "updated the existing freeze, which was: {}",
            describe_freeze(replaced)
        ));
    }
    notes.extend(frozen.others.iter().map(|other| describe_other(other, "also")));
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
    if !covered.promoted_keys.is_empty() {
        notes.push(format!(
            "warning: promoted requests bypass the freeze, and will still get the lock for {}; to stop one, use \
             `ticketlock cancel`",
            listed(&covered.promoted_keys)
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
    let object = with_field(
        object,
        "others",
        Some(Vec::from_iter(frozen.others.iter().map(freeze_json))),
    );
    with_field(object, "covered", frozen.covered.as_ref().map(covered_json))
}

fn covered_json(covered: &FrozenKeys) -> Value {
    json!({
        "keys_total": covered.keys_total,
        "is_total_exact": covered.is_total_exact,
        "longer_keys": covered.longer_keys,
        "permanent_prefixes": covered.permanent_prefixes,
        "held_keys": covered.held_keys,
        "promoted_keys": covered.promoted_keys,
        "nested_waits": Vec::from_iter(covered.nested_waits.iter().map(nested_wait_json)),
    })
}

fn nested_wait_json(wait: &NestedWait) -> Value {
    json!({ "key": wait.key, "ticket": wait.ticket, "owner": wait.owner, "held_key": wait.held_key })
}
