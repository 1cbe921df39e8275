//! A server, a work agent whose connection can break, and an operator who watches them.

use std::time::Duration;

use test_support::PATIENCE;
use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
pub use test_support::work_agent::{Form, Grant, grants};
use ticketlock_client::{Client, Guard, LockInfo};
use tokio::runtime::Runtime;

use crate::agent::Agent;

pub struct Scene {
    pub agent: Agent,
    pub server: ServerProcess,
    form: Form,
    operator: Client,
    proxy: Proxy,
    runtime: Runtime,
}

impl Scene {
    /// Returns when the agent is connected, so that its start counts for no deadline.
    pub fn new(form: Form) -> Self {
        Self::with_variables(form, &[])
    }

    pub fn with_variables(form: Form, variables: &[(&str, &str)]) -> Self {
        let mut scene = Self::start(form, ServerProcess::start(), Link::Open, variables);
        scene.begin("run first first");
        scene.end("return first", "finished ok");
        scene
    }

    /// The agent starts while no server can be reached.
    pub fn in_outage(form: Form) -> Self {
        Self::start(form, ServerProcess::start(), Link::Reset, &[])
    }

    pub fn with_server(form: Form, server: ServerProcess) -> Self {
        Self::start(form, server, Link::Open, &[])
    }

    fn start(form: Form, server: ServerProcess, link: Link, variables: &[(&str, &str)]) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let address = server.endpoint.trim_start_matches("http://").parse();
        let proxy = runtime.block_on(Proxy::start(address.expect("an address")));
        proxy.link.send_replace(link);
        let operator = Client::builder().endpoint(&server.endpoint).connect_timeout(PATIENCE);
        Self {
            agent: form.start(&format!("http://{}", proxy.address), variables),
            operator: operator.connect_lazy().expect("valid"),
            server,
            form,
            proxy,
            runtime,
        }
    }

    pub fn set_link(&self, link: Link) {
        self.proxy.link.send_replace(link);
    }

    /// Breaks the connection, and waits until the client has noticed that. So it sends nothing until the link is open.
    pub fn disconnect(&self) {
        let connections = self.proxy.accepted_connections();
        self.set_link(Link::Reset);
        wait_until("the client tries to connect again", || {
            self.proxy.accepted_connections() > connections
        });
    }

    /// Starts a call, and waits until its work has begun. Returns the grant of its first key.
    #[track_caller]
    pub fn begin(&mut self, command: &str) -> Grant {
        self.agent.send(command);
        self.expect_work(name_in(command))
    }

    #[track_caller]
    pub fn expect_work(&mut self, name: &str) -> Grant {
        grants(&self.agent.expect(name, "began"))
            .into_values()
            .next()
            .expect("a grant")
    }

    /// Sends a command after which a call ends with this result.
    #[track_caller]
    pub fn end(&mut self, command: &str, expected: &str) -> String {
        self.agent.send(command);
        self.expect_result(name_in(command), expected)
    }

    /// Waits for the result of a call, which has to begin with `expected`.
    #[track_caller]
    pub fn expect_result(&mut self, name: &str, expected: &str) -> String {
        let result = result_of(&mut self.agent, name);
        assert!(
            result.starts_with(expected),
            "{name}: {result:?}, but {expected:?} was expected"
        );
        result
    }

    /// The same after `cancel`. A cancelled task of asyncio has to end with `CancelledError`, however far it has got.
    #[track_caller]
    pub fn expect_cancelled(&mut self, name: &str, expected: &str) {
        self.expect_result(
            name,
            if self.form == Form::Asyncio {
                "cancelled"
            } else {
                expected
            },
        );
    }

    /// Ends the work, and holds back its unlock.
    #[track_caller]
    pub fn end_without_unlock(&mut self, command: &str) {
        self.set_link(Link::NoRequests);
        self.agent.ask(command, "leaving");
    }

    /// Waits for a lock as another program.
    pub fn take(&self, key: &str) -> Guard {
        let request = self.operator.lock(key).wait(PATIENCE);
        self.runtime
            .block_on(request.into_future())
            .expect("the key becomes free")
    }

    /// Takes a free lock as another program, with the metadata `trace=abc` and `command=secret`. Also returns its owner.
    pub fn take_traced(&self, key: &str) -> (Guard, String) {
        let request = self
            .operator
            .lock(key)
            .metadata("trace", "abc")
            .metadata("command", "secret");
        let guard = self.runtime.block_on(request.into_future()).expect("free");
        (guard, self.operator.owner().to_owned())
    }

    pub fn state(&self, key: &str) -> LockInfo {
        self.runtime.block_on(self.operator.get(key)).expect("a response")
    }

    /// Returns the time for which the server keeps the lock without a renewal, or `None` if nobody holds it.
    pub fn lease_left(&self, key: &str) -> Option<Duration> {
        self.state(key).holders.first().map(|holder| holder.lease_left)
    }

    /// Returns the fencing token of the key's first holder.
    pub fn holder(&self, key: &str) -> Option<u64> {
        self.state(key).holders.first().map(|holder| holder.fencing_token)
    }

    /// Waits until a job of this key has ended, and returns its line in `ticketlock history`.
    pub fn last_run(&self, key: &str) -> String {
        wait_until(&format!("{key} has a history"), || {
            let history = String::from_utf8(self.server.run(&["history", key]).stdout).expect("text");
            let is_run = |line: &&str| line.contains("once=") || line.contains("sequence=");
            history.lines().rfind(is_run).map(str::to_owned)
        })
    }

    pub fn until_waiters(&self, key: &str, count: usize) {
        wait_until(&format!("{key} has {count} waiters"), || {
            self.state(key).waiters.len() == count
        });
    }

    /// Checks that nobody else gets the key, for long enough that a wrong unlock would have arrived.
    #[track_caller]
    pub fn expect_held(&self, key: &str) {
        self.server.expect_locked_for(key, "500ms");
    }

    /// Checks that the key is released, long before a lease of the default length would end.
    #[track_caller]
    pub fn expect_released(&self, key: &str) {
        let next = self.take(key);
        assert!(next.waited() < Duration::from_secs(15), "{key}: {:?}", next.waited());
    }

    pub fn force_unlock(&self, key: &str) {
        self.revoke(key, Duration::ZERO);
    }

    pub fn revoke(&self, key: &str, within: Duration) {
        let token = self.holder(key).expect("a holder");
        let revoking = self.operator.revoke(key, token, "test", "operator", within);
        self.runtime.block_on(revoking).expect("a response");
    }
}

/// Returns the next event of a call that is not about its progress.
pub fn result_of(agent: &mut Agent, name: &str) -> String {
    loop {
        let (kind, value) = agent.next_event(name);
        if !["queued", "told", "leaving"].contains(&kind.as_str()) {
            return format!("{kind} {value}");
        }
    }
}

fn name_in(command: &str) -> &str {
    command.split(' ').nth(1).expect("a name")
}
