//! Goal: a configuration file means the same files from every working directory, or the command refuses to choose.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};

use crate::jobs::check;
use crate::running::assert_has;
use crate::setup::{Site, output_of};

fn serve(file: &Path, working_directory: &Path) -> Command {
    let mut command = serve_command(&["--config"]);
    command.arg(file).current_dir(working_directory);
    command
}

fn create_store(file: &Path) {
    output_of(ticketlock_command().args(["create-store", "--config"]).arg(file), 0);
}

#[test]
fn the_store_is_next_to_the_file() {
    let [own, elsewhere] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let file = own.path().join("locks.toml");
    fs::write(&file, "store = 'file:data'\naudit-log = 'audit'").expect("written");
    create_store(&file);
    let server = ServerProcess::spawn(serve(Path::new("locks.toml"), own.path()).arg("--log=error"));
    check(&server, "lock k --detach --ttl 5m", 0);
    drop(server);

    let (server, log) = ServerProcess::spawn_with_log(&mut serve(&file, elsewhere.path()));
    check(&server, "lock k --no-wait true", 75);
    kill_process(Pid::from_child(&server.child), Signal::HUP).expect("the process runs");
    let mut lines = log.map(|line| line.expect("text"));
    assert_has(
        &lines.find(|line| line.contains("reload")).expect("a line"),
        &["configuration reloaded"],
    );
    assert_eq!(fs::read_dir(&elsewhere).expect("a directory").count(), 0);
}

#[test]
fn a_store_next_to_the_target_of_a_link_is_not_abandoned() {
    let [own, elsewhere] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let file = own.path().join("locks.toml");
    fs::write(&file, "store = 'file:data'").expect("written");
    create_store(&file);

    let link = elsewhere.path().join("locks.toml");
    std::os::unix::fs::symlink(&file, &link).expect("linked");
    let output = serve(&link, elsewhere.path()).arg("--check-config").output();
    let output = output.expect("the process runs");
    assert_eq!(output.status.code(), Some(78));
    assert_has(
        &String::from_utf8_lossy(&output.stderr),
        &["next to the file that it links to"],
    );
}

#[test]
fn a_store_under_the_working_directory_is_not_abandoned() {
    let folder = tempfile::tempdir().expect("a directory");
    let folder = folder.path().canonicalize().expect("a path");
    let store = format!("{}/data", folder.display());
    let server = ServerProcess::start_with(&format!("file:{store}"), "127.0.0.1:0");
    check(&server, "lock k --detach --ttl 5m", 0);
    drop(server);
    let file = folder.join("etc/locks.toml");
    fs::create_dir(folder.join("etc")).expect("created");
    fs::write(&file, "store = 'file:data'").expect("written");

    let advice = format!("absolute path {store}\n");
    assert_has(
        &output_of(serve(&file, &folder).arg("--check-config"), 78),
        &["line 1: store", &advice],
    );
    fs::create_dir(folder.join("etc/data")).expect("nothing has created it");
    assert_has(&output_of(&mut serve(&file, &folder), 78), &[&advice]);

    // An overridden path does not matter.
    output_of(serve(&file, &folder).args(["--check-config", "--store=file:data"]), 0);
    fs::write(&file, format!("store = 'file:{store}'")).expect("written");
    let server = ServerProcess::spawn(serve(&file, &folder).arg("--log=error"));
    check(&server, "lock k --no-wait true", 75);
}

#[test]
fn all_commands_find_the_files_of_a_moved_directory() {
    let site = Site::new("localhost");
    let directory = site.path("").display().to_string();
    for name in ["ticketlock.toml", "client.toml"] {
        site.write(name, &site.read(name).replace(&directory, ""));
    }
    site.run("init localhost", 0);
    site.run("init --renew", 0);
    site.invite("jobs --prefix jobs/");

    site.write(
        "database.toml",
        "store = 'postgres://db/locks?sslrootcert=ca.pem&prefix=a'",
    );
    let printed = |name| output_of(serve(&site.path(name), Path::new("/")).arg("--print-config"), 0);
    assert_has(
        &printed("database.toml"),
        &[&format!("?sslrootcert={directory}ca.pem&prefix=a")],
    );
    assert_has(
        &printed("ticketlock.toml"),
        &[&format!("file:{directory}store"), &format!("{directory}server.key")],
    );

    let other = Site::new("localhost");
    let mut health = ticketlock_command();
    health.arg("health").arg("--config").arg(site.path("client.toml"));
    assert_has(
        &output_of(health.current_dir(other.path("")), 64),
        &["ca: this relative path"],
    );
}
