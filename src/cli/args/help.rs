//! Arranges the help texts, so that they begin with what most people need.
//!
//! `ticketlock --help` has an example, and the subcommands in groups. `COMMAND -h` leaves out rare options, and
//! `COMMAND --help` has all.

use clap::{Arg, Command};

use super::mix_ups::counterpart;
use crate::cli::output::{COLUMNS_DEFAULT, terminal_width, wrapped};

const EXAMPLE: &str = "\
Example:
  $ ticketlock serve &                     # start a server
  $ ticketlock lock deploy -- ./deploy.sh  # wait for the lock, run the script, release the lock";

/// The title of each group, and its subcommands. Subcommands that are in none of these groups come last.
const GROUPS: [(&str, &str); 6] = [
    ("Common commands", "lock ls show why history serve"),
    ("Setup", "init invite join create-store"),
    ("Scripting", "renew unlock wait watch"),
    (
        "Lock administration",
        "freeze thaw freezes promote cancel revoke force-unlock forget pool hold extend release",
    ),
    (
        "Server administration",
        "health drain forget-server end-pause new-token backup restore inspect",
    ),
    ("Scaling and testing", "partitions move bench verify"),
];

/// The subcommands with many options, each with the options that its `-h` shows, in display order.
const MAIN_OPTIONS: [(&str, &str); 2] = [
    (
        "lock",
        "wait no-wait shared permits capacity once newest sequence ttl max-hold detach quiet endpoint",
    ),
    (
        "serve",
        "store listen http tls-cert tls-key access insecure check-config",
    ),
];
/// The options that `-h` leaves out in all other subcommands.
const RARE_OPTIONS: [&str; 4] = ["token-file", "ca", "cert", "cert-key"];
/// The position of the first option that is not among the [`MAIN_OPTIONS`].
const OTHER_OPTIONS_POSITION: usize = 100;

/// The column in which the descriptions start.
const INDENT: usize = 16;

/// Arranges the help of the program and of its subcommands.
pub fn arrange(command: Command) -> Command {
    let command = command.mut_subcommands(arrange_options);
    with_groups(command.mut_subcommands(with_counterpart))
}

fn arrange_options(subcommand: Command) -> Command {
    match MAIN_OPTIONS.iter().find(|(name, _)| *name == subcommand.get_name()) {
        Some((_, main_options)) => subcommand.mut_args(|option| place(option, main_options)),
        None => subcommand.mut_args(hide_if_rare),
    }
}

/// Places a main option at its position in `main_options`. Any other option goes after them, and is hidden from `-h`.
fn place(option: Arg, main_options: &str) -> Arg {
    let Some(name) = option.get_long() else {
        return option;
    };
    match main_options.split(' ').position(|main| main == name) {
        Some(position) => option.display_order(position),
        None => {
            let position = OTHER_OPTIONS_POSITION + option.get_display_order();
            option.display_order(position).hide_short_help(true)
        }
    }
}

fn hide_if_rare(option: Arg) -> Arg {
    if option.get_long().is_some_and(|name| RARE_OPTIONS.contains(&name)) {
        return option.hide_short_help(true);
    }
    option
}

/// Adds a pointer to an easily confused subcommand, if there is one, to a subcommand's help.
fn with_counterpart(subcommand: Command) -> Command {
    let Some(advice) = counterpart(subcommand.get_name()) else {
        return subcommand;
    };
    let rest = subcommand.get_after_help().map(ToString::to_string).unwrap_or_default();
    subcommand.after_help(format!("{advice}\n\n{rest}"))
}

/// Replaces the help text of the program by one that lists the subcommands in groups. clap itself can only list them
/// under one heading.
fn with_groups(command: Command) -> Command {
    let grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    let all = command.get_subcommands().map(Command::get_name);
    let others: Vec<&str> = all.filter(|name| !grouped.contains(name)).collect();
    let others = others.join(" ");

    let style = *command.get_styles().get_header();
    let width = terminal_width().unwrap_or(COLUMNS_DEFAULT).min(COLUMNS_DEFAULT);
    let mut list = String::new();
    for (title, names) in GROUPS.into_iter().chain([("Other commands", others.as_str())]) {
        list += &format!("{style}{title}:{style:#}\n");
        for found in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = found.get_about().map(ToString::to_string).unwrap_or_default();
            let name = format!("  {:<1$}", found.get_name(), INDENT - 3);
            let words: Vec<&str> = about.split(' ').collect();
            list += &wrapped(name, &words, INDENT, width);
            list.push('\n');
        }
        list.push('\n');
    }

    let further_help = "Run `ticketlock COMMAND -h` for a command's main options, or `--help` for all of them.\n\
        Client options such as --endpoint and --output can also come before the command.";
    let options = format!("{style}Options:{style:#}\n{{options}}\n\n{further_help}");
    command.help_template(format!(
        "{{about}}\n\n{EXAMPLE}\n\n{{usage-heading}} {{usage}}\n\n{list}{options}"
    ))
}
