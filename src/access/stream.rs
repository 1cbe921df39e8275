//! Checks that an open stream still has the token and the permission with which it was opened.
//!
//! The permission is only rechecked after the rules have changed, so a large number of rules does not slow a stream
//! down. A stream with locks outlasts the expiry of its JWT, but a watch does not.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use super::{Caller, CurrentRules, Enforced, Permission};
use crate::status::{ApiError, ErrorReason};
use crate::system::clock::Clock;

/// The interval at which a stream is checked while it has nothing to send.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The permission that one stream needs.
pub(crate) struct StreamAccess {
    pub(crate) caller: Caller,
    permission: Permission,
    /// The stream needs the permission for all keys that begin with one of these.
    prefixes: Vec<Arc<str>>,
    /// The latest version of the rules that is known to grant the permission for all `prefixes`.
    checked: Option<Arc<Enforced>>,
    clock: Clock,
    next_check: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl StreamAccess {
    pub(crate) fn new(caller: &Caller, permission: Permission, prefix: Option<Arc<str>>, clock: Clock) -> Self {
        Self {
            caller: caller.as_holder(),
            permission,
            prefixes: prefix.into_iter().collect(),
            checked: None,
            clock,
            next_check: None,
        }
    }

    /// Adds a key that a session was allowed to use. Only the matching rule's prefix is stored, so the list does not
    /// grow with the number of locks.
    pub(crate) fn add_key(&mut self, key: &str) {
        if self.prefixes.iter().any(|prefix| key.starts_with(&**prefix)) {
            return;
        }
        let Some(caller) = &self.caller.0 else { return };
        let enforced = caller.access.current();
        let allowed = enforced.rules.prefixes(caller, self.permission.into());
        let longest = allowed
            .filter(|prefix| key.starts_with(prefix))
            .max_by_key(|prefix| prefix.len());
        // If the rule has just been removed, the next check fails for the key itself.
        self.prefixes.push(longest.unwrap_or(key).into());
    }

    /// Forgets all keys, because the session has no locks any more.
    pub(crate) fn clear(&mut self) {
        self.prefixes.clear();
    }

    /// Fails if the token or the permission is gone. Otherwise, the task is woken for the next check.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> Result<(), ApiError> {
        let Some(CurrentRules { enforced, .. }) = self.caller.current_rules()? else {
            return Ok(());
        };
        if self.permission != Permission::Acquire && self.caller.jwt().is_some_and(|jwt| jwt.check_expiry().is_err()) {
            // Retryable, so that the client resumes its watch with its current token.
            let text = "the stream was closed because its JWT has expired; reopen it with a new token";
            return Err(ApiError::new(ErrorReason::RulesChanged, text));
        }
        if self.checked.as_ref().is_none_or(|it| !Arc::ptr_eq(it, &enforced)) {
            for prefix in &self.prefixes {
                self.caller.check(self.permission, prefix)?;
            }
            self.checked = Some(Arc::clone(&enforced));
        }
        // A timer that has expired is replaced, and the new one is polled, too, so that it wakes the task.
        let clock = self.clock;
        loop {
            let next_check = self
                .next_check
                .get_or_insert_with(|| Box::pin(async move { clock.sleep(CHECK_INTERVAL).await }));
            if next_check.as_mut().poll(context).is_pending() {
                return Ok(());
            }
            self.next_check = None;
        }
    }
}
