//! Checks what clients and the operator observe, whichever partition or store has answered them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ticketlock_client::platform::Clock as _;

use crate::clock::SimClock;

#[derive(Default)]
struct KeyState {
    highest_token: u64,
    /// The holder that has reported last, and the time until which it relies on its lock.
    holder: String,
    held_until: Duration,
}

#[derive(Default)]
pub(super) struct Observer {
    keys: RefCell<BTreeMap<String, KeyState>>,
    /// All events, one for each line.
    pub(super) trace: RefCell<Vec<String>>,
}

impl Observer {
    pub(super) fn note(&self, event: &str) {
        self.trace.borrow_mut().push(format!("{:?} {event}", SimClock.now()));
    }

    /// Fails if the token is not greater than all earlier ones of the key.
    pub(super) fn granted(&self, key: &str, holder: &str, token: u64) -> anyhow::Result<()> {
        self.note(&format!("{key} granted to {holder} with token {token}"));
        let mut keys = self.keys.borrow_mut();
        let highest = std::mem::replace(&mut keys.entry(key.to_owned()).or_default().highest_token, token);
        anyhow::ensure!(
            token > highest,
            "{key}: the token {token} of {holder} follows {highest}"
        );
        Ok(())
    }

    /// Records for how long a holder relies on its lock from now on. Fails if another one does so, too.
    pub(super) fn holds(&self, key: &str, holder: &str, left: Duration) -> anyhow::Result<()> {
        let (mut keys, now) = (self.keys.borrow_mut(), SimClock.now());
        let state = keys.entry(key.to_owned()).or_default();
        if left.is_zero() {
            if state.holder == holder {
                state.held_until = state.held_until.min(now);
            }
            return Ok(());
        }
        let is_free = state.holder == holder || state.held_until <= now;
        anyhow::ensure!(is_free, "{key}: {holder} and {} hold it at {now:?}", state.holder);
        (state.holder, state.held_until) = (holder.to_owned(), now + left);
        Ok(())
    }
}
