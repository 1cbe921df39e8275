//! Goal: every record survives an encode/decode round trip.

use prost::Message as _;
use ticketlock_core::control::Promotion;
use ticketlock_core::record::{ActivePeriod, Revoke};
use ticketlock_core::types::{OutcomeStatus, SameOwner, TicketId, Token};

use super::*;
use crate::store::change_bytes;
use crate::store::journal::messages::*;

const LONG: Duration = Duration::MAX;
const MODE: Mode = Mode::Permits {
    permits: u32::MAX,
    capacity: u32::MAX,
};

/// Returns a ticket with maximum values in its numeric fields, and a different spec for each claim.
fn ticket(claims: u8, text: &Arc<str>, outcome: &Outcome) -> TicketRecord {
    let spec = |id| {
        Arc::new(LockSpec {
            request_id: Some(RequestId([id; 16])),
            mode: MODE,
            wait_timeout: Some(LONG),
            on_disconnect: OnDisconnect::Grace(LONG),
            same_owner: SameOwner::Reenter,
            lock_delay: LONG,
            max_hold: Some(LONG),
            min_hold: LONG,
            newest: true,
            metadata: vec![(text.to_string(), text.to_string()); text.len() / 100].into(),
            client: Some(Arc::clone(text)),
            ..LockSpec::exclusive(Arc::clone(text), Arc::clone(text))
        })
    };

    let claim = |spec| ClaimRecord {
        spec,
        attach_number: u64::MAX,
        ttl: LONG,
        holder_state: HolderState::Detached,
    };

    let revoke = Revoke {
        token: Token(u64::MAX),
        by: Arc::clone(text),
        message: Arc::clone(text),
        within: LONG,
        unix_time: LONG,
    };
    let job = Job {
        once: Some(Arc::clone(text)),
        sequence: Some(u64::MAX),
    };
    let promotion = Promotion {
        number: u64::MAX,
        key: Arc::clone(text),
        ticket: TicketId(u64::MAX),
        owner: Arc::clone(text),
        notice: Notice::new(Arc::clone(text), Arc::clone(text)),
    };

    let first = spec(0);
    TicketRecord {
        ticket: TicketId(u64::MAX),
        order: u64::MAX,
        spec: Arc::clone(&first),
        ttl: LONG,
        claims: [first].into_iter().chain((1..claims).map(spec)).map(claim).collect(),
        hold: Some(Box::new(HoldRecord {
            token: Token(u64::MAX),
            unacked: true,
            longest_lease: LONG,
            previous_outcome: outcome.clone(),
            permit_slot: Some(u32::MAX),
            outcome_last_ticket: Some(u64::MAX),
            job_outcome: Some(Box::new(outcome.clone())),
            revoke: Some(Box::new(revoke)),
        })),
        seen_in: ActivePeriod(LONG),
        job: Some(Arc::new(job)),
        promotion: Some(Arc::new(promotion)),
    }
}

fn wire_spec(id: u8) -> WireSpec {
    WireSpec {
        key: "key".into(),
        owner: "owner".into(),
        request_id: vec![id; 16],
        mode: 2,
        permits: 3,
        capacity: 4,
        wait_timeout: Some(5),
        on_disconnect: 1,
        grace: 6,
        same_owner: 2,
        lock_delay: 7,
        max_hold: Some(8),
        metadata: vec![Pair {
            name: "name".into(),
            value: "value".into(),
        }],
        min_hold: 9,
        newest: true,
        client: Some("client".into()),
    }
}

fn wire_outcome() -> WireOutcome {
    WireOutcome {
        status: 2,
        note: "note".into(),
    }
}

fn wire_notice() -> WireNotice {
    WireNotice {
        by: "by".into(),
        reason: "reason".into(),
    }
}

fn wire_job() -> WireJob {
    WireJob {
        once: Some("once".into()),
        sequence: Some(1),
    }
}

fn wire_correction() -> WireCorrection {
    WireCorrection {
        requested: Some(wire_job()),
        notice: Some(wire_notice()),
        unix_seconds: 1,
    }
}

fn wire_freeze(number: u64) -> WireFreeze {
    WireFreeze {
        number,
        prefix: "prefix".into(),
        is_exact: true,
        notice: Some(wire_notice()),
        duration: 2,
        unix_time: 3,
        part_of: Some(String::new()),
        others: Vec::new(),
    }
}

/// Returns one cause of each kind.
fn wire_causes() -> [WireCause; 6] {
    let winner = WireWinner {
        key: "key".into(),
        owner: "owner".into(),
        job: Some(wire_job()),
        state: 2,
        unix_seconds: 3,
        correction: Some(wire_correction()),
    };
    let empty = WireCause {
        done: None,
        replaced: None,
        cancelled: None,
        frozen: None,
        missed: None,
        paused: false,
    };

    let mut causes: [WireCause; 6] = std::array::from_fn(|_| empty.clone());
    causes[0].done = Some(winner.clone());
    causes[1].replaced = Some(winner);
    causes[2].cancelled = Some(wire_notice());
    causes[3].frozen = Some(wire_freeze(0));
    causes[4].missed = Some(Box::new(WireMiss {
        cause: Some(causes[3].clone()),
        token: Some(2),
        reason: 12,
    }));
    causes[5].paused = true;
    causes
}

fn wire_ticket_end() -> WireTicketEnd {
    WireTicketEnd {
        lasted: 1,
        reason: REVOKED,
        by: "by".into(),
        message: "message".into(),
        outcome: Some(wire_outcome()),
    }
}

fn wire_change(kind: Option<WireChangeKind>) -> WireChange {
    WireChange {
        shard: 1,
        kind,
        end: None,
        since: 0,
        extras: None,
        times_since: None,
        put_run: None,
        delete_extra: None,
        put_release: None,
        put_freeze: None,
        put_pool: None,
        put_skip: None,
        put_members: None,
        put_unlock: None,
    }
}

/// Asserts that decoding `wire` and encoding it again produces the same message.
fn check_round_trip(wire: &WireChange) {
    let stored = wire.encode_length_delimited_to_vec();
    let decoded = decode_change(&mut stored.as_slice()).expect("a readable change");
    let (shard, change, times) = decoded.expect("not a no-op");
    let mut written = Vec::new();
    encode_change(shard, &change, times, &mut written);
    let again = WireChange::decode_length_delimited(written.as_slice()).expect("a message");
    assert_eq!(again, *wire);
}

/// Goal: the encoder writes every field of every stored message. The messages are built without `Default`, so a new
/// field breaks the build until it is given a value here. That value must not be zero or empty.
#[test]
fn every_field_is_written() {
    let ticket = WireTicket {
        number: 1,
        order: 2,
        spec: Some(wire_spec(1)),
        ttl: 3,
        claims: vec![WireClaim {
            spec: Some(wire_spec(2)),
            attach_number: 4,
            ttl: 5,
        }],
        hold: Some(WireHold {
            token: 6,
            unacked: true,
            previous_outcome: Some(wire_outcome()),
            longest_lease: 7,
            permit_slot: Some(8),
        }),
        seen_in: 9,
    };
    let extras = WireExtras {
        revoke: Some(WireRevoke {
            token: 1,
            by: "by".into(),
            message: "message".into(),
            within: 2,
            unix_time: 3,
        }),
        outcome_last_ticket: Some(4),
        job: Some(wire_job()),
        promotion: Some(WirePromotion {
            number: 5,
            ticket: 6,
            owner: "owner".into(),
            notice: Some(wire_notice()),
            key: "key".into(),
        }),
        job_outcome: Some(wire_outcome()),
        cause: None,
        holder_states: vec![2],
    };
    let of_end = WireExtras {
        cause: wire_causes().into_iter().next(),
        ..WireExtras::default()
    };
    check_round_trip(&WireChange {
        since: 2,
        extras: Some(Box::new(extras)),
        times_since: Some(3),
        ..wire_change(Some(WireChangeKind::PutTicket(ticket)))
    });
    check_round_trip(&WireChange {
        end: Some(wire_ticket_end()),
        extras: Some(Box::new(of_end)),
        ..wire_change(Some(WireChangeKind::DeleteTicket(2)))
    });

    let end = WireEnd {
        number: 1,
        key: "key".into(),
        owner: "owner".into(),
        request_id: vec![2; 16],
        token: Some(4),
        reason: REVOKED,
        by: "by".into(),
        message: "message".into(),
    };
    let outcome = WireOutcomeRecord {
        key: "key".into(),
        outcome: Some(wire_outcome()),
        last_ticket: 1,
    };
    let delay = WireDelay {
        key: "key".into(),
        owner: "owner".into(),
        token: 1,
        mode: 2,
        permits: 3,
        capacity: 4,
        permit_slot: Some(5),
        duration: 6,
        started_in: 7,
    };
    for kind in [
        WireChangeKind::Mark(2),
        WireChangeKind::PutEnd(end),
        WireChangeKind::DeleteEnd(2),
        WireChangeKind::PutOutcome(outcome),
        WireChangeKind::DeleteOutcome("key".into()),
        WireChangeKind::PutDelay(delay),
        WireChangeKind::DeleteDelay(2),
    ] {
        check_round_trip(&wire_change(Some(kind)));
    }

    let skippable = wire_change(Some(WireChangeKind::DeleteEnd(0)));
    let run = WireRun {
        number: 1,
        ticket: 2,
        token: 3,
        spec: Some(wire_spec(1)),
        job: Some(wire_job()),
        end: Some(wire_ticket_end()),
        unix_seconds: 4,
        follows_gap: true,
        is_stopped: true,
        revoked: Some(wire_notice()),
        members: vec!["a".into(), "b".into()],
        correction: Some(wire_correction()),
        days: vec![7, 6, 5],
        day_clock: Some(4),
    };
    check_round_trip(&WireChange {
        put_run: Some(Box::new(run)),
        ..skippable.clone()
    });
    for cause in wire_causes() {
        let skip = WireSkip {
            number: 1,
            ticket: 2,
            spec: Some(wire_spec(1)),
            job: Some(wire_job()),
            cause: Some(cause),
            waited: 3,
            follows_gap: true,
            unix_seconds: 4,
        };
        check_round_trip(&WireChange {
            put_skip: Some(Box::new(skip)),
            ..skippable.clone()
        });
    }
    let unlock = WireUnlock {
        key: "key".into(),
        owner: "owner".into(),
        request_id: vec![1; 16],
        token: 2,
        unlock_id: vec![3; 16],
        was_outcome_required: true,
        kept_for: 4,
    };
    check_round_trip(&WireChange {
        put_unlock: Some(Box::new(unlock)),
        ..skippable.clone()
    });
    let release = WireRelease {
        number: 1,
        key: "key".into(),
        slot: 2,
    };
    check_round_trip(&WireChange {
        put_release: Some(Box::new(release)),
        ..skippable.clone()
    });
    check_round_trip(&WireChange {
        delete_extra: Some(2),
        ..skippable
    });

    let members = WireFurtherMembers {
        number: 1,
        key: "key".into(),
        token: 2,
        slots: vec![0, 3],
    };
    check_round_trip(&WireChange {
        put_members: Some(Box::new(members)),
        ..wire_change(None)
    });
    check_round_trip(&WireChange {
        put_freeze: Some(Box::new(WireFreeze {
            others: vec![wire_freeze(0)],
            ..wire_freeze(1)
        })),
        ..wire_change(None)
    });
    let member = WireMember {
        name: "name".into(),
        slot: 2,
        out: Some(wire_notice()),
        is_removed: true,
    };
    let pool = WirePool {
        number: 1,
        key: "key".into(),
        is_numbered: true,
        notice: Some(wire_notice()),
        members: vec![member.clone()],
        removed_while_out: vec![member],
    };
    check_round_trip(&WireChange {
        put_pool: Some(Box::new(pool)),
        ..wire_change(None)
    });
}

/// Goal: a duration that is stored in milliseconds keeps its value even if it would overflow in nanoseconds.
#[test]
fn milliseconds_keep_their_whole_range() {
    let end = WireTicketEnd {
        lasted: u64::MAX,
        ..wire_ticket_end()
    };
    check_round_trip(&WireChange {
        end: Some(end),
        ..wire_change(Some(WireChangeKind::DeleteTicket(2)))
    });

    let skip = WireSkip {
        spec: Some(wire_spec(1)),
        job: Some(wire_job()),
        cause: wire_causes().into_iter().next(),
        waited: u64::MAX,
        ..WireSkip::default()
    };
    check_round_trip(&WireChange {
        put_skip: Some(Box::new(skip)),
        ..wire_change(Some(WireChangeKind::DeleteEnd(0)))
    });
}

/// Goal: `change_bytes` never underestimates the encoded size of a change, even for re-entries with large metadata.
#[test]
fn the_estimated_size_is_an_upper_bound() {
    for text in [1, 200, 1_000].map(|length| Arc::<str>::from("x".repeat(length))) {
        let (key, owner, token) = (|| Arc::clone(&text), || Arc::clone(&text), Token(u64::MAX));
        let outcome = Outcome {
            status: OutcomeStatus::Lost,
            note: text.to_string(),
        };
        let end = EndReason::Lost(LostReason::Revoked {
            by: owner(),
            message: owner(),
        });

        let changes = [
            Change::Mark(u64::MAX),
            Change::PutTicket(Box::new(ticket(1, &text, &outcome))),
            Change::PutTicket(Box::new(ticket(200, &text, &outcome))),
            Change::DeleteTicket {
                ticket: TicketId(u64::MAX),
                end: TicketEnd {
                    lasted: LONG,
                    reason: Some(end.clone()),
                    outcome: outcome.clone(),
                },
                cause: None,
            },
            Change::PutEnd(EndRecord {
                number: u64::MAX,
                key: key(),
                owner: owner(),
                request_id: Some(RequestId([1; 16])),
                token: Some(token),
                end,
                cause: None,
            }),
            Change::PutOutcome(OutcomeRecord {
                key: key(),
                outcome,
                last_ticket: u64::MAX,
            }),
            Change::DeleteOutcome(key()),
            Change::PutDelay(DelayRecord {
                token,
                key: key(),
                owner: owner(),
                mode: MODE,
                permit_slot: Some(u32::MAX),
                duration: LONG,
                started_in: ActivePeriod(LONG),
            }),
        ];
        let times = StartTimes {
            since: u32::MAX,
            times_since: Some(u64::MAX),
        };

        for (number, change) in changes.iter().enumerate() {
            let (size, estimate) = (
                encode_change(u32::MAX, change, times, &mut Vec::new()),
                change_bytes(change),
            );
            assert!(size <= estimate, "change {number} has {size} bytes, not {estimate}");
        }
    }
}
