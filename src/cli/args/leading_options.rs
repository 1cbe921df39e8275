//! Accepts client options before the subcommand, as in `ticketlock --endpoint URL ls`.
//!
//! They are not global options in clap's sense, because only some subcommands have them.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Args as _, Command, value_parser};

use super::connection::ConnectionArgs;

/// Moves the client options that precede the subcommand to just after it. Leaves any other arguments unchanged, so that
/// the real parser reports their errors.
pub fn move_after_subcommand(mut arguments: Vec<OsString>) -> Result<Vec<OsString>, clap::Error> {
    let Ok(leading) = leading_parser().try_get_matches_from(&arguments) else {
        return Ok(arguments);
    };
    let is_given = |id: &str| leading.value_source(id) == Some(ValueSource::CommandLine);
    let has_client_option = leading.ids().any(|id| id != "config" && is_given(id.as_str()));
    let (true, Some((_, rest))) = (has_client_option, leading.subcommand()) else {
        return Ok(arguments);
    };

    // clap would join the two into one failover list, although a user with a shell alias means to override the first.
    let rest: Vec<_> = rest.get_raw("").unwrap_or_default().collect();
    let mut own_words = rest
        .iter()
        .filter_map(|word| word.to_str())
        .take_while(|word| *word != "--");
    if is_given("endpoint") && own_words.any(|word| word.split('=').next() == Some("--endpoint")) {
        let problem = "--endpoint: given both before and after the subcommand; remove one of them\n";
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, problem));
    }

    let end = arguments.len() - rest.len();
    if let Some(options_and_subcommand) = arguments.get_mut(1..end) {
        options_and_subcommand.rotate_right(1);
    }
    Ok(arguments)
}

/// Returns a parser that finds the subcommand behind the client options, without checking their values.
fn leading_parser() -> Command {
    let connection = ConnectionArgs::augment_args(Command::new("connection"));
    let names = connection.get_arguments().filter_map(Arg::get_long);
    let options = names.chain(["config", "output"]).map(|name| {
        Arg::new(name.to_owned())
            .long(name.to_owned())
            .action(ArgAction::Append)
            .value_parser(value_parser!(OsString))
    });
    Command::new("ticketlock")
        .args(options)
        .mut_arg("output", |output| output.short('o'))
        .disable_help_flag(true)
        .allow_external_subcommands(true)
}
