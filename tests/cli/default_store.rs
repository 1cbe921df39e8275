//! Goal: a server without `--store` finds its locks from any working directory, or refuses to start.

#![expect(clippy::expect_used, reason = "tests")]

use std::path::Path;
use std::process::Command;

use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;

use crate::jobs::check;
use crate::running::assert_has;
use crate::setup::output_of;

fn serve(home: &Path, working_directory: &Path) -> Command {
    let mut command = serve_command(&[]);
    command
        .env("HOME", home)
        .env_remove("XDG_STATE_HOME")
        .current_dir(working_directory);
    command
}

#[test]
fn the_store_does_not_depend_on_the_working_directory() {
    let [home, elsewhere] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let (home, elsewhere) = (home.path(), elsewhere.path());
    let (server, mut log) = ServerProcess::spawn_with_log(&mut serve(home, home));
    check(&server, "lock k --detach --ttl 5m", 0);
    drop(server);
    assert!(log.any(|line| line.expect("text").contains(".local/state/ticketlock")));

    // A relative XDG_STATE_HOME is ignored, and an absolute one takes precedence over the home directory.
    for (home, state) in [(home, "relative".into()), (elsewhere, home.join(".local/state"))] {
        let mut command = serve(home, elsewhere);
        let server = ServerProcess::spawn(command.arg("--log=error").env("XDG_STATE_HOME", state));
        check(&server, "lock k --no-wait true", 75);
    }
}

#[test]
fn a_store_in_the_working_directory_is_not_abandoned() {
    let folder = tempfile::tempdir().expect("a directory");
    let folder = folder.path();
    let server = ServerProcess::start_with(&format!("file:{}/ticketlock-data", folder.display()), "127.0.0.1:0");
    check(&server, "lock k --detach --ttl 5m", 0);
    drop(server);

    let refusal = output_of(serve(folder, folder).arg("--check-config"), 78);
    assert_eq!(output_of(&mut serve(folder, folder), 78), refusal);
    assert!(!folder.join(".local").exists());
    let (_, option) = refusal.split_once("pass ").expect("an option");
    let server = ServerProcess::spawn(
        serve(folder, Path::new("/"))
            .arg("--log=error")
            .args(option.split_whitespace()),
    );
    check(&server, "lock k --no-wait true", 75);
}

#[test]
fn without_a_home_directory_the_store_must_be_configured() {
    let folder = tempfile::tempdir().expect("a directory");
    let mut command = serve(&folder.path().join("missing"), folder.path());
    assert_has(
        &output_of(command.arg("--check-config"), 78),
        &["home directory", "--store file:DIR"],
    );
    output_of(command.arg("--store=memory:"), 0);
}
