//! The interfaces, and the hosts from which journeys use them.

use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use parking_lot::Mutex;
use test_support::agent_programs::{self, Language};
use test_support::proxy::{Link, Proxy};

use crate::clock::NOON;
use crate::plan::Plan;
use crate::program::{Line, Program};
use crate::site::credentials::{ClientSettings, Credentials, PROGRAMS};
use crate::table::RequestOption;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interface {
    Command,
    Rust,
    /// The Rust client with a stream for each lock.
    RustPlain,
    Python,
    TypeScript,
    Java,
    Go,
    Http,
    Stubs,
}

impl Interface {
    pub const ALL: [Self; 9] = [
        Self::Command,
        Self::Rust,
        Self::RustPlain,
        Self::Python,
        Self::TypeScript,
        Self::Java,
        Self::Go,
        Self::Http,
        Self::Stubs,
    ];

    pub fn offers(self, option: &RequestOption) -> bool {
        let groups: &[&str] = match self {
            Self::Command => &["all", "command"],
            Self::Rust | Self::RustPlain => &["all", "agents", "rust"],
            Self::Python | Self::TypeScript | Self::Java | Self::Go => &["all", "agents", "portable"],
            Self::Http | Self::Stubs => &["all", "agents", "api"],
        };
        groups.iter().any(|group| option.interfaces.contains(group))
    }

    /// Returns true if the program uses the API without a library.
    pub fn is_api(self) -> bool {
        matches!(self, Self::Http | Self::Stubs)
    }

    pub fn hosts(self) -> usize {
        match self {
            Self::Command => 8,
            Self::Rust => 2,
            _ => 1,
        }
    }

    /// The number of journeys that a host makes at the same time. Those of a library share a session.
    pub fn lanes(self) -> usize {
        match self {
            Self::Command | Self::RustPlain | Self::Http | Self::Stubs => 1,
            Self::Rust | Self::Python | Self::TypeScript | Self::Java | Self::Go => 2,
        }
    }
}

/// A host with one interface, and with its own network to each server.
pub struct Traveller {
    pub interface: Interface,
    pub settings: ClientSettings,
    proxies: Vec<Proxy>,
    agent: Mutex<Option<Arc<Program>>>,
}

impl Traveller {
    pub fn new(interface: Interface, proxies: Vec<Proxy>, credentials: Option<Credentials>) -> Self {
        let settings = ClientSettings {
            addresses: proxies.iter().map(|proxy| proxy.address).collect(),
            credentials,
            identity: PROGRAMS,
        };
        Self {
            interface,
            settings,
            proxies,
            agent: Mutex::new(None),
        }
    }

    pub fn ended_connections(&self) -> usize {
        self.proxies.iter().map(Proxy::ended_connections).sum()
    }

    pub fn set_link(&self, link: Link) {
        for proxy in &self.proxies {
            proxy.link.send_replace(link);
        }
    }

    pub fn cut_connections(&self) {
        self.proxies.iter().for_each(Proxy::cut);
    }

    /// Sends the request of a plan. Returns the program, the lines for this journey, and the request as a text.
    pub fn request(&self, plan: &Plan) -> (Arc<Program>, Receiver<Line>, String) {
        if self.interface == Interface::Command {
            let (arguments, text) = plan.command_line();
            let mut command = self.settings.ticketlock(&arguments);
            command.env("TZ", NOON.time_zone().iana_name().expect("a name"));
            let (program, lines) = Program::start(command, &plan.name);
            return (Arc::new(program), lines, text);
        }
        let (agent, lines) = self.running_agent(&plan.name);
        let text = plan.agent_line();
        agent.send(&text);
        (agent, lines, text)
    }

    /// Starts the agent for the first journey, and again after it was killed.
    fn running_agent(&self, name: &str) -> (Arc<Program>, Receiver<Line>) {
        let mut agent = self.agent.lock();
        if let Some(running) = &*agent
            && let Some(lines) = running.listen(name)
        {
            return (Arc::clone(running), lines);
        }
        let (started, lines) = Program::start(self.agent_command(), name);
        (Arc::clone(agent.insert(Arc::new(started))), lines)
    }

    fn agent_command(&self) -> Command {
        let endpoints = self.settings.urls().join(",");
        let mut command = match self.interface {
            Interface::Rust | Interface::RustPlain => Language::Rust.agent(&endpoints),
            Interface::Python => Language::Python.agent(&endpoints),
            Interface::TypeScript => Language::TypeScript.agent(&endpoints),
            Interface::Java => Language::Java.agent(&endpoints),
            Interface::Go => Language::Go.agent(&endpoints),
            Interface::Http => agent_programs::api_agent("http_agent", &endpoints),
            Interface::Stubs => agent_programs::api_agent("stub_agent", &endpoints),
            Interface::Command => panic!("the command has no agent"),
        };
        match self.interface {
            Interface::Rust => command.arg("patient"),
            Interface::RustPlain => command.args(["patient", "plain"]),
            _ => &mut command,
        };
        self.settings.pass_credentials(&mut command);
        command
    }
}
