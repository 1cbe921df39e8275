//! The text of `ticketlock --help`: an example, and the subcommands in groups. clap itself can only list them all under one heading.

use clap::Command;

use crate::cli::output::wrapped;

const EXAMPLE: &str = "\
Example:
  $ ticketlock serve &                     # start a server
  $ ticketlock lock deploy -- ./deploy.sh  # wait for the lock, run the script, release the lock";

/// The title of each group, and its subcommands. Subcommands that are in none of these groups come last.
const GROUPS: [(&str, &str); 4] = [
    ("For jobs and scripts", "lock renew unlock wait"),
    ("For finding out what happens", "ls show why history watch freezes"),
    (
        "For operators",
        "freeze thaw promote pool hold extend release revoke force-unlock cancel",
    ),
    (
        "For running a server",
        "serve health drain new-token backup restore inspect partitions move bench verify",
    ),
];

/// The column in which the descriptions start.
const INDENT: usize = 16;

/// Replaces the help text of the program by one that lists the subcommands in groups.
pub fn with_groups(command: Command) -> Command {
    let grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    let all = command.get_subcommands().map(Command::get_name);
    let others: Vec<&str> = all.filter(|name| !grouped.contains(name)).collect();
    let others = others.join(" ");
    let style = *command.get_styles().get_header();
    let mut list = String::new();
    for (title, names) in GROUPS.into_iter().chain([("Others", others.as_str())]) {
        list += &format!("{style}{title}:{style:#}\n");
        for found in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = found.get_about().map(ToString::to_string).unwrap_or_default();
            let name = format!("  {:<1$}", found.get_name(), INDENT - 3);
            let words: Vec<&str> = about.split(' ').collect();
            list += &wrapped(name, &words, INDENT);
            list.push('\n');
        }
        list.push('\n');
    }
    let options =
        format!("{style}Options:{style:#}\n{{options}}\n\nFor the options of a command: ticketlock help COMMAND");
    command.help_template(format!(
        "{{about}}\n\n{EXAMPLE}\n\n{{usage-heading}} {{usage}}\n\n{list}{options}"
    ))
}
