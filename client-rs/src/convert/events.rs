//! Converts watch and history events from protocol messages to this crate's types.

use ticketlock_proto::v1;

use crate::convert::keys::{freeze, lock_info, refusal};
use crate::convert::{UNKNOWN_CAPACITY, duration, jobs, lost, mode, outcome, time};
use crate::types::watch_events::{
    EventEnd, LockEvent, LockEventKind, PastEvent, RecordedRun, Revocation, WatchChange, WatchEvent,
};

pub(crate) fn watch_event(wire: v1::WatchLocksResponse) -> Option<WatchEvent> {
    use v1::watch_locks_response::Event;
    let change = match wire.event? {
        Event::Snapshot(info) => WatchChange::Snapshot(lock_info(info)),
        Event::SnapshotEnd(_) => WatchChange::SnapshotEnd,
        Event::Changed(event) => WatchChange::Changed(lock_event(event)),
        Event::Resync(_) => WatchChange::Resync,
    };
    Some(WatchEvent {
        shard: wire.shard,
        epoch: wire.epoch,
        revision: wire.revision,
        change,
    })
}

pub(crate) fn past_event(wire: v1::PastEvent) -> PastEvent {
    PastEvent {
        time: time(wire.time),
        lasted: wire.lasted.map(duration).unwrap_or_default(),
        event: lock_event(wire.event.unwrap_or_default()),
        run: wire.run.map(recorded_run),
        skipped: wire.skipped.map(jobs::summary),
        missed: wire.missed.map(jobs::summary),
    }
}

fn recorded_run(wire: v1::RecordedRun) -> RecordedRun {
    RecordedRun {
        once: wire.once,
        sequence: wire.sequence,
        members: wire.members,
        correction: wire.correction.map(jobs::correction),
    }
}

fn lock_event(mut wire: v1::LockEvent) -> LockEvent {
    let kind = match wire.kind() {
        v1::LockEventKind::Unspecified => LockEventKind::Unknown,
        v1::LockEventKind::Queued => LockEventKind::Queued,
        v1::LockEventKind::Granted => LockEventKind::Granted,
        v1::LockEventKind::Released => LockEventKind::Released,
        v1::LockEventKind::Expired => LockEventKind::Expired,
        v1::LockEventKind::Revoked => LockEventKind::Revoked,
        v1::LockEventKind::Disconnected => LockEventKind::Disconnected,
        v1::LockEventKind::Left => LockEventKind::Left,
        v1::LockEventKind::Withdrawn => LockEventKind::Withdrawn,
    };

    let (winner, blocking_freeze, is_paused) = match &mut wire.refused {
        Some(refused) => (refused.winner.take(), refused.freeze.take(), refused.paused),
        None => (None, None, false),
    };
    let revoked = wire.revoked.take().map(|operator| Revocation {
        by: operator.by,
        message: operator.message,
    });

    let mode = mode(wire.mode(), wire.permits, UNKNOWN_CAPACITY);
    let end = if let Some(reported) = wire.outcome {
        Some(EventEnd::Released(outcome(reported)))
    } else if let Some(loss) = wire.lost {
        Some(EventEnd::Lost(lost(loss)))
    } else if let Some(refused) = wire.refused {
        let (reason, obstacle) = refusal(refused);
        Some(EventEnd::Refused(reason, obstacle))
    } else {
        None
    };

    LockEvent {
        kind,
        key: wire.key,
        owner: wire.owner,
        ticket: wire.ticket,
        fencing_token: (wire.fencing_token != 0).then_some(wire.fencing_token),
        waiters: wire.waiters,
        mode,
        metadata: wire.metadata.into_iter().collect(),
        address: wire.address,
        end,
        winner: winner.map(|wire| Box::new(jobs::summary(*wire))),
        freeze: blocking_freeze.map(|wire| Box::new(freeze(*wire))),
        is_paused,
        is_stopped: wire.stopped,
        revoked: revoked.map(Box::new),
    }
}
