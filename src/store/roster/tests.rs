//! Goal: a server judges the records of the others by its own clock, and deletes only those of servers that are gone.

use std::sync::Arc;

use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
struct MemoryTable(Arc<Mutex<BTreeMap<String, String>>>);

impl StatusTable for MemoryTable {
    fn put<'a>(&'a self, name: &'a str, status: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        self.0.lock().insert(name.to_owned(), status.to_owned());
        Box::pin(async { Ok(()) })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, TableError>> {
        Box::pin(async { Ok(Vec::from_iter(self.0.lock().clone())) })
    }

    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), TableError>> {
        self.0.lock().remove(name);
        Box::pin(async { Ok(()) })
    }
}

impl MemoryTable {
    /// Stores the report of a server whose wall clock shows `clock`.
    fn report(&self, host: &str, address: &str, state: &str, clock: Duration) {
        let status = serde_json::json!({
            "host": host, "address": address, "version": "9", "state": state,
            "unix_millis": clock.as_secs() * 1000, "later_field": true,
        });
        self.0.lock().insert(format!("{host} {address}"), status.to_string());
    }

    fn roster(&self) -> Roster {
        Roster::new("http://a", self.clone(), Clock::new())
    }
}

/// Reads the table after `delay` as the active server on host `a`, and returns the others' states.
async fn states_after(roster: &Roster, delay: Duration) -> Vec<ServerState> {
    sleep(delay).await;
    roster.refresh("a").await.expect("the table is readable");
    roster.others(true).iter().map(|other| other.state).collect()
}

#[tokio::test(start_paused = true)]
async fn a_server_is_missing_once_its_record_stops_changing_whatever_its_clock_says() {
    for clock in [unix_time() - EXPIRY / 2, unix_time() + 100 * EXPIRY] {
        let table = MemoryTable::default();
        let roster = table.roster();
        table.report("b", "http://b", "standby", clock);
        assert_eq!(states_after(&roster, SECOND).await, [ServerState::Unknown]);

        table.report("b", "http://b", "standby", clock + SECOND);
        assert_eq!(states_after(&roster, SECOND).await, [ServerState::Standby]);
        assert_eq!(roster.others(true).first().and_then(|b| b.report_age), Some(SECOND));
        assert_eq!(states_after(&roster, 6 * SECOND).await, [ServerState::Standby]);
        assert_eq!(states_after(&roster, SECOND).await, [ServerState::Missing]);
        assert_eq!(states_after(&roster, EXPIRY).await, []);
        assert!(table.0.lock().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_record_expires_after_a_restart_unless_it_changes() {
    let table = MemoryTable::default();
    let roster = table.roster();
    let two_days_ago = unix_time() - 2 * EXPIRY;
    table.report("dead", "http://dead", "active", two_days_ago);
    for second in 0..10 {
        table.report("slow-clock", "http://b", "loading", two_days_ago + SECOND * second);
        states_after(&roster, SECOND).await;
    }
    assert_eq!(states_after(&roster, SECOND).await, [ServerState::Loading]);
}

#[tokio::test(start_paused = true)]
async fn states_are_unknown_while_the_table_is_unreadable_or_from_a_later_version() {
    let table = MemoryTable::default();
    let roster = table.roster();
    assert!(!roster.is_known());
    states_after(&roster, SECOND).await;
    table.report("b", "http://b", "standby", unix_time());
    table.report("c", "http://c", "later_state", unix_time());
    table.0.lock().insert("d".to_owned(), "not JSON".to_owned());
    let expected = [ServerState::Standby, ServerState::Unknown];
    assert_eq!(states_after(&roster, SECOND).await, expected);

    sleep(STALE_AFTER).await;
    assert!(!roster.is_known());
    assert!(
        roster
            .others(true)
            .iter()
            .all(|other| other.state == ServerState::Unknown)
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_new_host_replaces_a_server_with_its_address_and_only_one() {
    for (is_restart, left) in [(false, 2), (true, 3)] {
        let table = MemoryTable::default();
        if is_restart {
            table.report("a", "http://a", "stopped", unix_time());
        }
        table.report("old-1", "http://a", "active", unix_time());
        table.report("old-2", "http://a", "standby", unix_time());
        table.report("other", "http://b", "stopped", unix_time());
        let roster = table.roster();
        for _ in 0..3 {
            states_after(&roster, STALE_AFTER).await;
        }
        assert_eq!(roster.others(true).len(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_with_a_new_address_replaces_its_own_record() {
    let table = MemoryTable::default();
    table.report("0-other", "http://a", "stopped", unix_time());
    table.report("a", "http://earlier", "stopped", unix_time());
    let roster = table.roster();
    states_after(&roster, SECOND).await;
    assert_eq!(Vec::from_iter(table.0.lock().keys().cloned()), ["0-other http://a"]);
}

#[tokio::test(start_paused = true)]
async fn only_a_server_that_is_gone_can_be_forgotten() {
    let table = MemoryTable::default();
    let roster = table.roster();
    states_after(&roster, SECOND).await;
    table.report("b", "http://proxy", "standby", unix_time());
    table.report("c", "http://proxy", "stopped", unix_time());
    states_after(&roster, SECOND).await;

    assert_eq!(roster.forget("b").await, Ok(Vec::new()));
    assert_eq!(roster.forget("proxy").await, Ok(vec!["c".to_owned()]));
    assert_eq!(states_after(&roster, SECOND).await, [ServerState::Standby]);
}
