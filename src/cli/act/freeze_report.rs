//! Tells the operator what a new freeze has done, and warns if that is probably not what was meant.

use serde_json::{Value, json};
use ticketlock_client::{FreezeScope, Frozen, FrozenKeys, NestedWait};

use crate::cli::args::local_time::local_text;
use crate::cli::output::jobs::StalledJob;
use crate::cli::output::json::freeze_json;
use crate::cli::output::{counted, describe_freeze, shown_key, time_text, with_field};

/// Returns the end of the freeze, and the number of its keys.
pub fn summary(frozen: &Frozen) -> String {
    let until = frozen.freeze.until;
    let mut text = format!("frozen until {} ({})", time_text(until), local_text(until));
    if let Some(covered) = &frozen.covered {
        let at_least = if covered.is_total_exact { "" } else { "at least " };
        text += &format!("; it covers {at_least}{}", counted(covered.keys_total, "known key"));
    }
    text
}

/// Returns the warnings and other messages for standard error.
pub fn notes(frozen: &Frozen) -> Vec<String> {
    let scope = &frozen.freeze.scope;
    let mut notes = Vec::new();
    if frozen.is_kept {
        notes.push(format!(
            "an earlier freeze of the same keys lasts longer, and stays as it is: {}",
            describe_freeze(&frozen.freeze)
        ));
    }
    if let Some(replaced) = &frozen.replaced {
        let earlier = describe_freeze(replaced);
        notes.push(if replaced.until > frozen.freeze.until {
            format!(
                "warning: this replaces an earlier freeze of the same keys, which would have lasted longer: \
                 {earlier}. With --at-least, the later end wins"
            )
        } else {
            format!("this replaces an earlier freeze of the same keys, and lasts at least as long: {earlier}")
        });
    }
    if matches!(scope, FreezeScope::Key(key) if key.ends_with(['/', '*'])) {
        let warning = "warning: this only freezes the key with exactly this name. For the keys below it, leave out --key and any *";
        notes.push(warning.to_owned());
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
            "this also covers {}, because a freeze applies to all keys that start with its text. For a single key, use --key",
            listed(&covered.longer_keys)
        ));
    }
    if !covered.permanent_prefixes.is_empty() {
        notes.push(format!(
            "warning: this also covers the leaders in {}. If one of them ends, no other can take over during the freeze",
            listed(&covered.permanent_prefixes)
        ));
    }
    if !covered.held_keys.is_empty() {
        notes.push(format!(
            "still held: {}. A holder that requests another frozen key waits, and keeps its lock; `ticketlock why KEY` then prints the \
             command that lets it through",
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

/// The server forgets an idle key unless it has recorded runs or a pool, so only a suspicious prefix gets a warning.
fn note_without_known_keys(prefix: &str) -> String {
    let mistake = if prefix.contains(['*', '?']) {
        "There are no wildcards: name the start of the keys, such as deploy/"
    } else if prefix.contains(',') {
        "A comma does not separate prefixes: use one command for each"
    } else if prefix.contains(char::is_whitespace) {
        "A space is part of the prefix: remove it, or use one command for each prefix"
    } else if prefix.contains(char::is_uppercase) {
        "Upper and lower case differ in keys: check the spelling"
    } else {
        return "no such key is in use at the moment. The freeze also applies to idle and new keys with this spelling"
            .to_owned();
    };
    format!("warning: this freeze covers no key that is in use, or has recorded runs or a pool. {mistake}")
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
