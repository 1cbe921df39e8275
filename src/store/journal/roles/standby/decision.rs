//! Decides after each poll whether a standby takes over (J8, J9, J11). The decision reads no clock and changes nothing.

use std::time::Duration;

use crate::store::journal::entry::EntryHeader;
use crate::store::journal::writer::FAILOVER_TIMEOUT;

/// A server that is replaced within this time of becoming active waits longer before its next takeover, so that the
/// active role does not flap between two servers.
const FLAPPING_WINDOW: Duration = Duration::from_secs(10);
/// An active server without a client for this long can be replaced. Clients renew the default lease every 10 s, and their
/// callbacks survive an outage of about 14 s.
const UNSERVED_MAX: Duration = Duration::from_secs(12);
/// How long after stepping down a server does not replace another for lack of clients. Two groups of clients that each
/// reach only one server would otherwise keep moving the role.
const UNSERVED_COOLDOWN: Duration = Duration::from_secs(60);
/// A server that is running has written within this time, which is a little longer than its heartbeat interval.
const WRITING_SILENCE_MAX: Duration = Duration::from_millis(500);

/// What a standby knows after a successful poll.
pub(super) struct Situation<'a> {
    pub(super) newest: &'a EntryHeader,
    /// How long the polls have returned `newest` without a failure in between.
    pub(super) silent_for: Duration,
    pub(super) own_address: &'a str,
    /// True if entries that this server committed appear to be lost, and their leases may still be running.
    pub(super) has_lost_own_entries: bool,
    /// True if a database failure made this server step down, and no other server has written since.
    pub(super) is_resumable: bool,
    /// The time from this server's last takeover until it began to watch the journal again. `None` if it has never been
    /// active, or if it stepped down because its database had failed.
    pub(super) replaced_after: Option<Duration>,
    /// True if the polls have seen the writer of `newest` append it.
    pub(super) has_seen_writing: bool,
    /// True if authorized clients keep coming back to this standby.
    pub(super) is_rejecting_clients: bool,
    /// The time since this server was last active, or `None` if it has never been.
    pub(super) standby_for: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Unless the situation changes, a takeover is due after this time.
    Wait(Duration),
    TakeOver(TakeoverCause),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TakeoverCause {
    Rollback,
    DatabaseRecovery,
    NewStore,
    Shutdown,
    Restart,
    Failover,
    Unreachable,
}

impl TakeoverCause {
    /// Returns the text for the log.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Rollback => "the database recovered, but lost some committed changes",
            Self::DatabaseRecovery => "the database recovered, and no other server took over",
            Self::NewStore => "the store is new, or was restored from a backup",
            Self::Shutdown => "no server was active after a clean shutdown, a restore or an offline prefix move",
            Self::Restart => "restart after an unclean shutdown or a store failure",
            Self::Failover => {
                "failover: the previous server stopped committing, so it crashed, hung or could not write to the database"
            }
            Self::Unreachable => {
                "failover: the previous server had no client for 12s while this server was rejecting clients, so they \
                 probably cannot reach it"
            }
        }
    }
}

pub(super) fn decide(situation: &Situation<'_>) -> Decision {
    // No other server knows how long grants must pause.
    if situation.has_lost_own_entries {
        return Decision::TakeOver(TakeoverCause::Rollback);
    }
    if situation.is_resumable {
        return Decision::TakeOver(TakeoverCause::DatabaseRecovery);
    }

    let newest = situation.newest;
    let is_flapping = situation.replaced_after.is_some_and(|time| time < FLAPPING_WINDOW);
    let idle_timeout = if is_flapping {
        FAILOVER_TIMEOUT * 2
    } else {
        FAILOVER_TIMEOUT
    };
    if !newest.is_shutdown && situation.silent_for < idle_timeout {
        return decide_by_clients(situation, idle_timeout - situation.silent_for);
    }

    Decision::TakeOver(if newest.address.is_empty() {
        TakeoverCause::NewStore
    } else if newest.is_shutdown {
        TakeoverCause::Shutdown
    } else if newest.address == situation.own_address {
        TakeoverCause::Restart
    } else {
        TakeoverCause::Failover
    })
}

/// Decides whether to replace a server that serves nobody. `silence_left` is the time until its silence would cause a
/// takeover.
fn decide_by_clients(situation: &Situation<'_>, silence_left: Duration) -> Decision {
    let was_just_active = situation.standby_for.is_some_and(|time| time < UNSERVED_COOLDOWN);
    if !situation.is_rejecting_clients || was_just_active {
        return Decision::Wait(silence_left);
    }

    // Serving a client takes another entry (J1), which would make the takeover's append fail.
    let unserved_for = situation.newest.unserved_for + situation.silent_for;
    let unserved_left = UNSERVED_MAX.saturating_sub(unserved_for);
    // After a rollback, the newest entry is an old one. Its writer may have granted locks since, and needs the usual
    // silence to notice the loss and pause grants (J9).
    let is_current = situation.has_seen_writing && situation.silent_for < WRITING_SILENCE_MAX;
    if unserved_left.is_zero() && is_current {
        Decision::TakeOver(TakeoverCause::Unreachable)
    } else {
        Decision::Wait(silence_left.min(unserved_left))
    }
}

#[cfg(test)]
mod tests {
    use ticketlock_core::sharding::ShardCount;

    use super::*;
    use crate::store::journal::entry::StoreIdentity;

    const OWN: &str = "http://own";
    const OTHER: &str = "http://other";

    fn first_entry() -> EntryHeader {
        EntryHeader::first(StoreIdentity {
            store_id: [0; 16],
            shards: ShardCount::new(1).expect("a valid shard count"),
            base: 0,
        })
    }

    fn entry_of(address: &str) -> EntryHeader {
        EntryHeader {
            address: address.to_owned(),
            is_shutdown: false,
            ..first_entry()
        }
    }

    /// Returns the situation of a server that has never been active.
    fn watching(newest: &EntryHeader, silent_ms: u64) -> Situation<'_> {
        Situation {
            newest,
            silent_for: Duration::from_millis(silent_ms),
            own_address: OWN,
            has_lost_own_entries: false,
            is_resumable: false,
            replaced_after: None,
            has_seen_writing: true,
            is_rejecting_clients: false,
            standby_for: None,
        }
    }

    fn wait(ms: u64) -> Decision {
        Decision::Wait(Duration::from_millis(ms))
    }

    fn unserved_entry(seconds: f64) -> EntryHeader {
        EntryHeader {
            unserved_for: Duration::from_secs_f64(seconds),
            ..entry_of(OTHER)
        }
    }

    fn rejecting(newest: &EntryHeader, silent_ms: u64) -> Situation<'_> {
        Situation {
            is_rejecting_clients: true,
            ..watching(newest, silent_ms)
        }
    }

    #[test]
    fn a_server_without_clients_is_replaced_only_if_clients_are_rejected() {
        let newest = unserved_entry(11.75);
        assert_eq!(decide(&rejecting(&newest, 249)), wait(1));
        assert_eq!(
            decide(&rejecting(&newest, 250)),
            Decision::TakeOver(TakeoverCause::Unreachable)
        );
        assert_eq!(decide(&watching(&newest, 250)), wait(1_750));
        assert_eq!(decide(&rejecting(&unserved_entry(0.0), 250)), wait(1_750));
    }

    #[test]
    fn an_entry_that_may_be_outdated_needs_the_full_silence() {
        let newest = unserved_entry(100.0);
        let first_poll = Situation {
            has_seen_writing: false,
            ..rejecting(&newest, 0)
        };
        assert_eq!(decide(&first_poll), wait(0));
        assert_eq!(decide(&rejecting(&newest, 500)), wait(0));
        assert_eq!(
            decide(&rejecting(&newest, 2_000)),
            Decision::TakeOver(TakeoverCause::Failover)
        );
    }

    #[test]
    fn a_server_that_was_just_active_leaves_an_idle_server_alone() {
        let newest = unserved_entry(30.0);
        let decision = |standby_seconds| {
            decide(&Situation {
                standby_for: Some(Duration::from_secs(standby_seconds)),
                ..rejecting(&newest, 0)
            })
        };
        assert_eq!(decision(59), wait(2_000));
        assert_eq!(decision(60), Decision::TakeOver(TakeoverCause::Unreachable));
    }

    #[test]
    fn two_seconds_of_silence_cause_a_failover() {
        let newest = entry_of(OTHER);
        assert_eq!(decide(&watching(&newest, 0)), wait(2_000));
        assert_eq!(decide(&watching(&newest, 1_999)), wait(1));
        assert_eq!(
            decide(&watching(&newest, 2_000)),
            Decision::TakeOver(TakeoverCause::Failover)
        );
    }

    /// Goal: a server's own address proves nothing, because two servers can advertise the same one.
    #[test]
    fn a_restarted_server_waits_for_silence_too() {
        let newest = entry_of(OWN);
        assert_eq!(decide(&watching(&newest, 1_999)), wait(1));
        assert_eq!(
            decide(&watching(&newest, 2_000)),
            Decision::TakeOver(TakeoverCause::Restart)
        );
    }

    #[test]
    fn a_new_store_is_taken_over_at_once() {
        assert_eq!(
            decide(&watching(&first_entry(), 0)),
            Decision::TakeOver(TakeoverCause::NewStore)
        );
    }

    #[test]
    fn a_shutdown_needs_no_silence_even_after_a_short_term() {
        let newest = EntryHeader {
            is_shutdown: true,
            ..entry_of(OTHER)
        };
        for replaced_after in [None, Some(Duration::ZERO)] {
            let situation = Situation {
                replaced_after,
                ..watching(&newest, 0)
            };
            assert_eq!(decide(&situation), Decision::TakeOver(TakeoverCause::Shutdown));
        }
    }

    #[test]
    fn a_server_that_was_replaced_quickly_waits_twice_as_long() {
        let newest = entry_of(OTHER);
        let decision = |replaced_after_ms, silent_ms| {
            decide(&Situation {
                replaced_after: Some(Duration::from_millis(replaced_after_ms)),
                ..watching(&newest, silent_ms)
            })
        };
        assert_eq!(decision(9_999, 3_999), wait(1));
        assert_eq!(decision(9_999, 4_000), Decision::TakeOver(TakeoverCause::Failover));
        assert_eq!(decision(10_000, 2_000), Decision::TakeOver(TakeoverCause::Failover));
    }

    #[test]
    fn a_server_resumes_at_once_after_a_database_failure() {
        let newest = entry_of(OWN);
        let situation = Situation {
            is_resumable: true,
            ..watching(&newest, 0)
        };
        assert_eq!(decide(&situation), Decision::TakeOver(TakeoverCause::DatabaseRecovery));
    }

    #[test]
    fn a_rollback_displaces_even_a_server_that_is_writing() {
        let newest = entry_of(OTHER);
        for is_resumable in [false, true] {
            let situation = Situation {
                has_lost_own_entries: true,
                is_resumable,
                ..watching(&newest, 0)
            };
            assert_eq!(decide(&situation), Decision::TakeOver(TakeoverCause::Rollback));
        }
    }
}
