//! Finds the waiters that a thaw would let overwrite a hotfix, because that was promoted past them.

use ticketlock_client::{Client, Error, FreezeScope, HistoryQuery, LockInfo};

use crate::cli::output::jobs::is_successful_run;
use crate::cli::output::{counted, shown_key};

/// Bound: the keys with waiters that are checked, at three calls each.
const KEYS_MAX: usize = 100;

/// Returns one sentence for each key in `scope` that has such waiters, unless a second freeze protects the hotfix.
pub async fn describe(client: &Client, scope: &FreezeScope) -> Result<Vec<String>, Error> {
    let keys = match scope {
        FreezeScope::Key(key) => vec![key.clone()],
        prefix => {
            let locks = client.list(prefix.text()).await?.into_iter();
            let queues = locks.filter(|lock| lock.waiters_total > 0);
            queues.map(|lock| lock.key).take(KEYS_MAX).collect()
        }
    };

    let mut sentences = Vec::new();
    for key in &keys {
        let (freezes, _) = client.freezes(key).await?;
        // A hotfix has a freeze of its exact key, so one of a prefix does not stand in for that.
        let protecting = freezes.iter().filter(|freeze| match (&freeze.scope, scope) {
            (FreezeScope::Key(frozen), _) => frozen == key,
            (_, FreezeScope::Key(_)) => false,
            (prefix, _) => key.starts_with(prefix.text()),
        });
        if !protecting.map(|freeze| &freeze.scope).eq([scope]) {
            continue;
        }

        let lock = client.get(key).await?;
        let Some((ticket, owner)) = latest_job(client, &lock).await? else {
            continue;
        };
        let overtaken = lock.waiters.iter().filter(|waiter| waiter.ticket < ticket).count();
        if overtaken > 0 {
            sentences.push(format!(
                "{}: {owner} has overtaken {}, which would run after it and could overwrite it",
                shown_key(key),
                counted(overtaken as u64, "older request")
            ));
        }
    }
    Ok(sentences)
}

/// Returns the ticket and owner of the key's latest promoted request, or else of its latest success.
async fn latest_job(client: &Client, lock: &LockInfo) -> Result<Option<(u64, String)>, Error> {
    if let Some(promotion) = lock.promotions.iter().max_by_key(|promotion| promotion.ticket) {
        return Ok(Some((promotion.ticket, promotion.owner.clone())));
    }
    let history = client.search_history(HistoryQuery::key(&lock.key).only_runs()).await?;
    let success = history.events.into_iter().find(is_successful_run);
    Ok(success.map(|past| (past.event.ticket, past.event.owner)))
}
