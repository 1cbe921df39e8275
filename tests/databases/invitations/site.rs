//! Two hosts that share a database. Each has its own configuration, access file, audit log and admin socket.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind};
use test_support::ports::free_port;
use test_support::programs::ticketlock_command;
use test_support::wait::wait_until;
use ticketlock_input::invitation::Invitation;

pub struct Site {
    pub first: Host,
    pub second: Host,
    pub store: String,
    pub database: Database,
}

pub struct Host {
    pub endpoint: String,
    folder: TempDir,
    server: Option<ServerProcess>,
}

impl Site {
    /// Starts only the database. Both access files are empty.
    pub fn new(kind: DatabaseKind) -> Self {
        let database = Database::start(kind, None);
        let store = match kind {
            DatabaseKind::Etcd => format!("etcd://127.0.0.1:{}", database.port),
            _ => database.postgres_url(),
        };
        let first = Host::new(&store);
        first.run("create-store --config=ticketlock.toml", 0);
        Self {
            first,
            second: Host::new(&store),
            store,
            database,
        }
    }

    /// Starts both servers with the first host's access file. The first one is active.
    pub fn start(&mut self) {
        self.copy_access();
        self.first.start_active();
        self.second.start();
    }

    pub fn copy_access(&self) {
        fs::copy(self.first.path("access.toml"), self.second.path("access.toml")).expect("copied");
    }

    /// Stops the first server, and restarts it once the second one is active. The hosts then swap their names.
    pub fn fail_over(&mut self, signal: Signal) {
        self.first.stop(signal);
        self.second.wait_until_active();
        self.first.start();
        std::mem::swap(&mut self.first, &mut self.second);
    }

    /// Returns a command of a client that knows the running servers, and tries the second one first.
    pub fn client(&self, token: &str, arguments: &[&str]) -> Command {
        let mut command = ticketlock_command();
        let running = [&self.second, &self.first]
            .into_iter()
            .filter(|host| host.server.is_some());
        let endpoints = Vec::from_iter(running.map(|host| host.endpoint.as_str())).join(",");
        command.args(arguments).env("TICKETLOCK_ENDPOINT", endpoints);
        command.env("TICKETLOCK_TOKEN", token);
        command
    }

    /// Returns false if the server rejects the token or denies the key.
    #[track_caller]
    pub fn may_lock(&self, token: &str, key: &str) -> bool {
        let output = self.client(token, &["lock", key, "--wait=30s", "--", "true"]).output();
        let output = output.expect("it runs");
        let message = String::from_utf8_lossy(&output.stderr);
        let is_denied = message.contains("unknown or has expired") || message.contains("may not acquire");
        assert!(output.status.success() || is_denied, "{message}");
        output.status.success()
    }
}

impl Host {
    fn new(store: &str) -> Self {
        let host = Self {
            endpoint: format!("http://127.0.0.1:{}", free_port()),
            folder: TempDir::new().expect("a folder"),
            server: None,
        };
        host.write("access.toml", "");
        host.configure(store, "access = 'access.toml'");
        host
    }

    pub fn configure(&self, store: &str, settings: &str) {
        let listen = self.endpoint.trim_start_matches("http://");
        let common = format!("store = '{store}'\nlisten = '{listen}'\nhttp = 'off'\naudit-log = 'audit.log'");
        self.write("ticketlock.toml", &format!("{common}\n{settings}\n"));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect("a file")
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    pub fn command(&self, arguments: &str) -> Command {
        let mut command = ticketlock_command();
        command.args(arguments.split(' ')).current_dir(&self.folder);
        command.env("RUNTIME_DIRECTORY", self.folder.path());
        command
    }

    /// Runs a command, checks its exit status, and returns its messages followed by its output.
    #[track_caller]
    pub fn run(&self, arguments: &str, status: i32) -> String {
        let output = self.command(arguments).output().expect("it runs");
        assert_eq!(exit_code(&output), status, "{arguments}: {output:?}");
        String::from_utf8([output.stderr, output.stdout].concat()).expect("text")
    }

    #[track_caller]
    pub fn invite(&self, arguments: &str, status: i32) -> String {
        self.run(&format!("invite --config=ticketlock.toml {arguments}"), status)
    }

    /// Creates an invitation, and returns its access token.
    #[track_caller]
    pub fn add(&self, arguments: &str) -> String {
        let output = self.invite(&format!("--address=https://locks.example.com:8476 {arguments}"), 0);
        let line = output.lines().last().expect("an invitation");
        Invitation::parse(line).expect("an invitation").token
    }

    pub fn start(&mut self) {
        let mut serve = self.command("serve --config=ticketlock.toml");
        serve.stderr(fs::File::create(self.path("log")).expect("created"));
        self.server = Some(ServerProcess::spawn(&mut serve));
        wait_until("the admin socket responds", || self.health().contains("store="));
    }

    pub fn start_active(&mut self) {
        self.start();
        self.wait_until_active();
    }

    pub fn wait_until_active(&self) {
        wait_until("the server is active", || self.health().starts_with("SERVING"));
    }

    pub fn health(&self) -> String {
        let mut health = self.command("health --socket-dir=.");
        let output = health.env("TICKETLOCK_ENDPOINT", &self.endpoint).output();
        String::from_utf8(output.expect("it runs").stdout).expect("text")
    }

    pub fn signal(&self, signal: Signal) {
        let server = self.server.as_ref().expect("the server runs");
        kill_process(Pid::from_child(&server.child), signal).expect("the process runs");
    }

    /// Sends SIGHUP, and waits for the reload.
    pub fn reload(&self) {
        let reloads = || self.read("log").matches("configuration reloaded").count();
        let earlier = reloads();
        self.signal(Signal::HUP);
        wait_until("the server has reloaded", || reloads() > earlier);
    }

    pub fn stop(&mut self, signal: Signal) {
        self.signal(signal);
        let mut server = self.server.take().expect("the server runs");
        server.child.wait().expect("the process ends");
    }
}
