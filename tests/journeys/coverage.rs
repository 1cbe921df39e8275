//! Compares the table with the API and the command, so that a new option cannot stay untried by mistake.

use std::collections::BTreeSet;

use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};
use test_support::programs::ticketlock_command;

use crate::table::{Action, TABLE};

/// Returns the help of a subcommand, or of the program if the name is empty.
fn help(subcommand: &str) -> String {
    let mut command = ticketlock_command();
    command.args(subcommand.split_whitespace()).arg("--help");
    String::from_utf8(command.output().expect("the command runs").stdout).expect("text")
}

/// Returns the names that a help lists. Each stands in an indented line, and two spaces separate it from its description.
fn subcommands(parent: &str) -> Vec<String> {
    let help = help(parent);
    let mut names = Vec::new();
    for line in help.lines().filter_map(|line| line.strip_prefix("  ")) {
        if let Some((name, _)) = line.split_once("  ")
            && name.starts_with(|first: char| first.is_ascii_lowercase())
            && !name.contains(' ')
        {
            names.push(format!("{parent} {name}").trim().to_owned());
        }
    }
    names
}

/// Returns the long options of a subcommand. Their descriptions are indented further.
fn options(subcommand: &str) -> Vec<String> {
    let help = help(subcommand);
    let headings = help
        .lines()
        .filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let options = headings.filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--")));
    options.map(str::to_owned).collect()
}

fn is_excluded(parent: &str, name: &str) -> bool {
    let spellings = [format!("{parent} {name}"), format!("* {name}")];
    spellings.iter().any(|it| TABLE.excluded.contains(&it.trim()))
}

fn all_actions() -> impl Iterator<Item = &'static Action> {
    TABLE.steps.iter().chain(&TABLE.actions).chain(&TABLE.faults)
}

/// Returns the words of all command lines of the table that begin with this subcommand.
fn words_of_subcommand(subcommand: &str) -> BTreeSet<&'static str> {
    let mut lines: Vec<&str> = all_actions().flat_map(|action| action.commands.clone()).collect();
    lines.retain(|line| format!("{line} ").starts_with(&format!("{subcommand} ")));
    if subcommand == "lock" {
        lines.extend(TABLE.options.iter().map(|option| option.command));
    }
    lines.into_iter().flat_map(str::split_whitespace).collect()
}

/// Returns the fields that the table names for a call. All calls of a journey share the options and the steps.
fn fields_of_call(call: &str) -> BTreeSet<&'static str> {
    let mut cells: Vec<&str> = all_actions().map(|action| action.api).collect();
    cells.retain(|cell| cell.split_whitespace().any(|word| word == call));
    if ["Lock", "TryLock", "Session", "Renew", "Unlock"].contains(&call) {
        cells.extend(TABLE.steps.iter().map(|step| step.api));
        cells.extend(TABLE.options.iter().map(|option| option.api));
    }
    cells.into_iter().flat_map(str::split_whitespace).collect()
}

/// Returns the names of the fields of a request, and of the messages of this API in it.
fn nested_fields(message: &MessageDescriptor) -> Vec<String> {
    let mut names = Vec::new();
    for field in message.fields() {
        names.push(field.name().to_owned());
        if let Kind::Message(inner) = field.kind()
            && inner.package_name() == message.package_name()
            && !inner.is_map_entry()
        {
            names.extend(nested_fields(&inner));
        }
    }
    names
}

#[test]
fn the_table_has_all_of_the_command() {
    let mut names = subcommands("");
    assert!(names.len() > 30, "the help has another form: {names:?}");
    let mut missing = Vec::new();
    while let Some(name) = names.pop() {
        let last_word = name.rsplit(' ').next().unwrap_or_default();
        if is_excluded("", &name) || is_excluded("", last_word) {
            continue;
        }
        let children = subcommands(&name);
        if help(&name).contains("<COMMAND>") {
            assert!(!children.is_empty(), "the help of {name} has another form");
            names.extend(children);
            continue;
        }
        let (used, options) = (words_of_subcommand(&name), options(&name));
        assert!(!options.is_empty(), "the help of {name} has another form");
        if used.is_empty() {
            missing.push(name.clone());
        }
        for option in options {
            if !used.contains(option.as_str()) && !is_excluded(&name, &option) {
                missing.push(format!("{name} {option}"));
            }
        }
    }
    assert!(missing.is_empty(), "table.txt neither uses nor excludes {missing:?}");
}

#[test]
fn the_table_has_all_of_the_api() {
    let api = DescriptorPool::decode(ticketlock_proto::FILE_DESCRIPTOR_SET).expect("descriptors");
    let mut missing = Vec::new();
    for call in api.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let (name, used) = (call.name(), fields_of_call(call.name()));
        if is_excluded("", name) {
            continue;
        }
        if !used.contains(name) {
            missing.push(name.to_owned());
        }
        for field in nested_fields(&call.input()) {
            if !used.contains(field.as_str()) && !is_excluded(name, &field) {
                missing.push(format!("{name} {field}"));
            }
        }
    }
    assert!(missing.is_empty(), "table.txt neither uses nor excludes {missing:?}");
}
