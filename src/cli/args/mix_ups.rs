//! Suggests the right subcommand to users who picked a similar one or guessed a name.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Names that people guess, and the subcommands that they mean. clap would suggest a similarly spelled name, which can
/// be the opposite (`freeze` for `unfreeze`).
const GUESSED_NAMES: [(&str, &[&str]); 5] = [
    ("run", &["lock"]),
    ("exec", &["lock"]),
    ("unfreeze", &["thaw"]),
    ("get", &["show"]),
    ("status", &["show", "ls", "health"]),
];

/// Returns a sentence about the subcommand with which this one is easily confused.
pub fn counterpart(subcommand: &str) -> Option<&'static str> {
    match subcommand {
        "unlock" => Some("To release a manual hold, use `ticketlock release`."),
        "release" => Some("To release a lock acquired with `ticketlock lock --detach`, use `ticketlock unlock`."),
        "renew" => Some("To extend a manual hold, use `ticketlock extend`."),
        "extend" => Some("To renew a lock acquired with `ticketlock lock --detach`, use `ticketlock renew`."),
        "hold" => Some("To block new grants for all keys with a prefix, use `ticketlock freeze`."),
        "freeze" => Some("To hold a single lock yourself, use `ticketlock hold`."),
        _ => None,
    }
}

/// Adds a tip to an error of the parser. `subcommand` is `None` if the parser has not recognised one.
pub fn with_tip(mut error: clap::Error, subcommand: Option<&str>) -> clap::Error {
    match subcommand {
        Some("freeze") if context_text(&error, ContextKind::InvalidArg) == Some("--no-replace") => {
            let tip = "A freeze never replaces another operator's, so remove this option. To check for other freezes, \
                       use `ticketlock freezes`.";
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        Some(name) => name_counterpart(&mut error, name),
        None => name_intended(&mut error),
    }
    error
}

/// Suggests the easily confused subcommand after an unknown or missing option, which is how such a mix-up shows.
fn name_counterpart(error: &mut clap::Error, subcommand: &str) {
    let has_other_options = matches!(
        error.kind(),
        ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument
    );
    let Some(advice) = counterpart(subcommand).filter(|_| has_other_options) else {
        return;
    };

    if context_text(error, ContextKind::InvalidArg) == Some("--token") {
        // clap would suggest `--token-file`, which is for the access token rather than a fencing token.
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::Usage);
    }

    let mut tips = vec![advice.into()];
    if let Some(ContextValue::StyledStrs(others)) = error.get(ContextKind::Suggested) {
        tips.extend_from_slice(others);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
}

fn name_intended(error: &mut clap::Error) {
    let given = context_text(error, ContextKind::InvalidSubcommand);
    if let Some((_, intended)) = GUESSED_NAMES.iter().find(|(guess, _)| Some(*guess) == given) {
        let intended = ContextValue::Strings(intended.iter().map(ToString::to_string).collect());
        error.insert(ContextKind::SuggestedSubcommand, intended);
    }
}

fn context_text(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text),
        _ => None,
    }
}
