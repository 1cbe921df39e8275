//! Goal: a client refuses a server that is too old for it, which could ignore options such as `permits`.

use std::sync::{Arc, Mutex};

use test_support::server::{config, start_server};
use ticketlock_proto::v1;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::session_editor::{Editor, start_relay};

/// Makes a server look too old until it is upgraded, by removing `Welcome.store`.
#[derive(Default)]
struct OldServer {
    is_upgraded: bool,
    sessions: usize,
    events: usize,
}

impl Editor for OldServer {
    fn edit(&mut self, message: &mut v1::SessionResponse) {
        self.events += message.events.len();
        if let Some(welcome) = &mut message.welcome
            && !self.is_upgraded
        {
            self.sessions += 1;
            welcome.store.clear();
        }
    }
}

pub fn a_server_that_is_too_old_is_refused(language: Language) {
    let runtime = Runtime::new().expect("a runtime");
    let server = runtime.block_on(start_server(config(|_| {})));
    let old = Arc::<Mutex<OldServer>>::default();
    let relay = runtime.block_on(start_relay(server.address, Arc::clone(&old)));
    let mut agent = Agent::start(language, &format!("http://{relay}"));

    let error = agent.ask("lock it k 30000 -", "failed");
    for part in ["SERVER_TOO_OLD", &relay.to_string(), "upgrade the server"] {
        assert!(error.contains(part), "{error}");
    }
    {
        let mut old = old.lock().expect("no panic");
        assert_eq!(old.sessions, 1, "the client does not retry");
        assert_eq!(old.events, 0, "the server gets no request");
        old.is_upgraded = true;
    }

    agent.lock("after_upgrade", "k");
}
