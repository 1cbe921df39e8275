//! Converts the holds and waits that have ended.

use std::sync::Arc;

use prost::Message as _;
use ticketlock_core::job::Job;
use ticketlock_core::output::{KeyEvent, KeyEventKind};
use ticketlock_core::record::EndReason;
use ticketlock_proto::v1;

use super::{duration_field, key_change, timestamp};
use crate::service::History;
use crate::store::PastTicket;

/// Converts the history of keys. If it would be longer than `bytes_max`, the oldest events are left out.
#[must_use]
pub fn history(past: Vec<PastTicket>, bytes_max: usize) -> v1::GetHistoryResponse {
    let events = past.into_iter().map(|it| (it, None)).collect();
    full_history(
        History {
            events,
            ..History::default()
        },
        bytes_max,
    )
}

pub(in crate::grpc) fn full_history(history: History, bytes_max: usize) -> v1::GetHistoryResponse {
    let (mut bytes, count) = (0, history.events.len());
    let events = Vec::from_iter(history.events.into_iter().map(past_event).take_while(|event| {
        bytes += event.encoded_len() + 8;
        bytes <= bytes_max
    }));
    v1::GetHistoryResponse {
        has_more: history.has_more || events.len() < count,
        may_lack_runs: history.may_lack_runs,
        knows_runs: true,
        events,
        scope: None,
    }
}

fn past_event((past, job): (PastTicket, Option<Arc<Job>>)) -> v1::PastEvent {
    let held = past.end.lasted;
    let kind = match past.end.reason {
        None => KeyEventKind::Released {
            held,
            outcome: past.end.outcome,
        },
        Some(EndReason::Lost(reason)) => KeyEventKind::Lost { reason, held },
        Some(EndReason::Refused(reason)) => KeyEventKind::Left { reason, by: None },
    };
    let event = KeyEvent {
        kind,
        spec: past.spec,
        ticket: past.ticket,
        token: past.token,
        waiters: 0,
    };
    v1::PastEvent {
        time: Some(timestamp(past.unix_seconds)),
        lasted: duration_field(held),
        event: Some(key_change(&event)),
        run: job.map(|job| v1::RecordedRun {
            once: job.once.as_deref().map(str::to_owned),
            sequence: job.sequence,
        }),
    }
}
