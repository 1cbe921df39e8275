//! Goal: every command that reads a TOML file names a Markdown fence or an invisible character in it, and still accepts
//! those characters where TOML allows them.

use std::process::Command;

use test_support::programs::{serve_command, ticketlock_command};

use crate::running::assert_has;
use crate::setup::{Site, output_of};

/// Lines that are pasted at the start of a valid file, and their errors.
const MISTAKES: [(&str, &str); 5] = [
    ("```toml", "line 1: this line is a Markdown code fence"),
    (
        "# Pasted.\na\u{a0}= 1",
        "line 2: column 2 has a no-break space (U+00A0)",
    ),
    (
        "\u{200b}",
        "line 1: column 1 has a zero-width space (U+200B); delete it",
    ),
    ("\n\u{feff}# Appended.", "line 2: column 1 has a byte order mark"),
    ("a = \u{201c}b\u{201d}", "line 1: column 5 has a typographic quote"),
];

fn check_config(site: &Site) -> Command {
    let mut command = serve_command(&["--check-config", "--config"]);
    command.arg(site.path("ticketlock.toml"));
    command
}

/// Pastes each mistake into the file, and expects `run` to return its error.
fn check(file: &str, run: impl Fn(&Site) -> String) {
    let site = Site::new("localhost");
    let valid = site.read(file);
    for (pasted, error) in MISTAKES {
        site.write(file, &format!("{pasted}\n{valid}"));
        assert_has(&run(&site), &[file, error]);
    }
}

#[test]
fn mistakes_in_the_server_configuration_are_named() {
    check("ticketlock.toml", |site| output_of(&mut check_config(site), 78));
    check("ticketlock.toml", |site| site.run("init localhost", 1));
}

#[test]
fn mistakes_in_the_access_file_are_named() {
    check("access.toml", |site| output_of(&mut check_config(site), 78));
    check("access.toml", |site| site.run("invite ann --operator", 64));
}

#[test]
fn mistakes_in_the_client_configuration_are_named() {
    check("client.toml", |site| {
        output_of(
            ticketlock_command()
                .args(["ls", "--config"])
                .arg(site.path("client.toml")),
            64,
        )
    });
    check("client.toml", |site| site.run("invite ann --operator", 1));
}

#[test]
fn invisible_characters_in_quotes_are_named() {
    let site = Site::new("localhost");
    let rule = "# A\u{a0}comment.\n[[rule]]\nidentity = '*'\nprefix = 'jobs/'\nallow = ['acquire']\n";
    site.write("access.toml", &rule.replace("acquire", "acquire\u{200b}"));
    let error = output_of(&mut check_config(&site), 78);
    assert_has(&error, &["line 5: the quoted text has a zero-width space"]);

    // A key can contain any character, so this is only a warning.
    site.write("access.toml", &rule.replace("jobs/", "jobs/\u{200b}"));
    let warning = output_of(&mut check_config(&site), 0);
    assert_has(&warning, &["line 2: this rule's identity or prefix", "U+200B"]);

    site.write("access.toml", rule);
    assert!(!output_of(&mut check_config(&site), 0).contains("U+"));
}
