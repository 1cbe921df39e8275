//! Lists the queued requests that will run after a promotion or a thaw, because each of them can overwrite what is
//! deployed.

use ticketlock_client::LockInfo;

use crate::cli::output::jobs::version_pairs;
use crate::cli::output::printable;

/// Returns one indented line per waiter, in queue order, with the version that it deploys. Each line is preceded by a
/// newline. Omits the `promoted` ticket.
pub fn lines(queue: &LockInfo, promoted: Option<u64>) -> String {
    let waiters = &queue.waiters;
    let mut text = String::new();
    for waiter in waiters.iter().filter(|waiter| Some(waiter.ticket) != promoted) {
        let mut words = vec![format!("{} (ticket {})", waiter.owner, waiter.ticket)];
        words.extend(version_pairs(waiter.once.as_deref(), waiter.sequence, &waiter.metadata));
        text += &format!("\n  {}", printable(&words.join(" ")));
        if queue.promotions.iter().any(|other| other.ticket == waiter.ticket) {
            text += "; it was promoted, so no freeze blocks it";
        }
    }

    let unlisted = queue.waiters_total.saturating_sub(waiters.len() as u64);
    if unlisted > 0 {
        text += &format!("\n  and {unlisted} more");
    }
    text
}
