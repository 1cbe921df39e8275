//! Goal: each ending produces the result specified in `endings.txt`, the table that all clients share.

use std::time::Duration;

use ticketlock_proto::v1;
use tonic::Code;

use super::{AtEnd, Ending, Release, judge_release};
use crate::lock::options::LockOptions;
use crate::lock::status::LockStatus;
use crate::types::{LostReason, Unlocked};
use crate::work::error::{Interruption, RunError};
use crate::{Error, convert};

/// The table is read at run time, because it is not part of this crate's package.
const TABLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/client_scenarios/services/endings.txt"
);

#[test]
fn each_ending_has_the_result_of_the_table() {
    let table = std::fs::read_to_string(TABLE).expect("the table");
    let rows = table.lines().filter(|line| !line.is_empty() && !line.contains('#'));
    let mut checked = 0;
    for row in rows.skip(1) {
        let [clients, work, stop, revoked, job, locks, result, again] = *Vec::from_iter(row.split_whitespace()) else {
            panic!("wrong number of columns: {row}");
        };
        if !clients.split(',').any(|client| ["all", "rust"].contains(&client)) {
            continue;
        }

        let locks = locks.split(',').filter(|lock| *lock != "-");
        let coming_end = locks.clone().find_map(|lock| lock.strip_prefix("ending:"));
        let ending_for = |reason| Interruption::ending("k", loss_of(reason));
        let ending = Ending {
            work: work_of(work),
            stop: stop_of(stop),
            revoke: is_yes(revoked).then(|| ending_for("REVOKED")),
            coming_end: coming_end.map(ending_for),
            is_stopped_job: job == "yes" && (stop != "-" || is_yes(revoked)),
            releases: locks
                .map(|lock| release_of(lock, job == "log" || is_yes(job)))
                .collect(),
        };
        assert_eq!(ending.should_requeue(), is_yes(again), "{row}");
        assert_eq!(word_for(ending.conclude()), result, "{row}");
        checked += 1;
    }
    assert!(checked > 0);
}

fn is_yes(word: &str) -> bool {
    assert!(["yes", "no"].contains(&word), "unknown word: {word}");
    word == "yes"
}

fn work_of(word: &str) -> Result<Result<(), ()>, Error> {
    match *Vec::from_iter(word.split(':')) {
        ["value"] => Ok(Ok(())),
        // The callback's error type is generic, so the Rust client cannot recognize a nested client error.
        ["error"] | ["nested", _] => Ok(Err(())),
        ["not_acquired", reason] => {
            let reason = v1::RefusedReason::from_str_name(&format!("REFUSED_REASON_{reason}"));
            Err(convert::keys::refused(
                v1::Refused {
                    reason: reason.expect("a known reason").into(),
                    ..v1::Refused::default()
                },
                "k",
            ))
        }
        ["status", code, reason] => Err(error_of(code, reason, None)),
        ["busy", reason] => Err(error_of("RESOURCE_EXHAUSTED", reason, Some(Duration::from_secs(1)))),
        ["lost", reason] => Err(Error::Lost(loss_of(reason))),
        ["closed"] => Err(Error::Closed),
        _ => panic!("unknown word: {word}"),
    }
}

fn error_of(code: &str, reason: &str, retry_after: Option<Duration>) -> Error {
    let has_name = |known: &Code| format!("{known:?}").eq_ignore_ascii_case(&code.replace('_', ""));
    let code = (0..=16).map(Code::from_i32).find(has_name);
    Error::from(v1::SessionError {
        code: code.expect("a known code").into(),
        reason: reason.to_owned(),
        retry_after: retry_after.map(convert::duration_to_wire),
        ..v1::SessionError::default()
    })
}

fn loss_of(reason: &str) -> LostReason {
    let revoked = LostReason::Revoked {
        by: String::new(),
        message: String::new(),
    };
    let known = [
        revoked,
        LostReason::Closed,
        LostReason::Disconnected,
        LostReason::Expired,
        LostReason::MaxHold,
        LostReason::StoreChanged,
        LostReason::Unconfirmed,
        LostReason::Unlocked,
    ];
    known
        .into_iter()
        .find(|loss| loss.as_str() == reason)
        .expect("a known reason")
}

fn stop_of(word: &str) -> Option<Interruption> {
    match word {
        "-" => None,
        "cancelled" => Some(Interruption::Cancelled),
        "closed" => Some(Interruption::Closed),
        _ => panic!("unknown word: {word}"),
    }
}

fn release_of(word: &str, is_job: bool) -> Release {
    let (at_end, answer) = match *Vec::from_iter(word.split(':')) {
        ["held"] | ["ending", _] => (AtEnd::Held, Some(Unlocked::Unlocked)),
        ["unconfirmed"] => (AtEnd::Held, None),
        ["forgotten"] => (AtEnd::Held, Some(LostReason::Disconnected.into())),
        ["late", reason] => (AtEnd::Held, Some(loss_of(reason).into())),
        ["lost", reason] => (AtEnd::NotHeld { stalled_for: None }, Some(loss_of(reason).into())),
        _ => panic!("unknown word: {word}"),
    };
    let options = LockOptions {
        record_run: is_job,
        ..LockOptions::default()
    };
    let status = LockStatus {
        is_end_known_to_server: word.starts_with("late:"),
        ..LockStatus::default()
    };
    judge_release(&options, &status, at_end, answer)
}

fn word_for(result: Result<(), RunError<()>>) -> String {
    match result {
        Ok(()) => "value".to_owned(),
        Err(RunError::Failed(())) => "error".to_owned(),
        Err(RunError::NotBegun(_)) => "refusal".to_owned(),
        Err(RunError::Interrupted { cause, .. }) => format!("interrupted:{}", cause.reason()),
        Err(RunError::Unconfirmed(())) => "unconfirmed".to_owned(),
    }
}
