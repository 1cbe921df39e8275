//! Goal: `lock --every` gives each hour, day, week and month exactly one id.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeSet;

use jiff::civil::{Weekday, date};
use jiff::{SignedDuration, Timestamp};
use test_support::cli_server::{ServerProcess, exit_code};
use ticketlock::internals::config::values::{Period, Schedule};

use crate::jobs::{check, show};
use crate::running::assert_has;

const BERLIN: &str = "Europe/Berlin";
const NEW_YORK: &str = "America/New_York";
/// Its hours start at half past in UTC.
const KOLKATA: &str = "Asia/Kolkata";
/// Its clocks change by half an hour.
const LORD_HOWE: &str = "Australia/Lord_Howe";
/// Its clocks skip the last hour of a day.
const NUUK: &str = "America/Nuuk";

#[test]
fn ids_follow_the_local_time() {
    for (zone, time, expected) in [
        (
            BERLIN,
            "2026-03-29T00:59Z",
            "2026-03-29T00+00:00 2026-03-29 2026-W13 2026-03",
        ),
        (
            BERLIN,
            "2026-03-29T01:00Z",
            "2026-03-29T01+00:00 2026-03-29 2026-W13 2026-03",
        ),
        (
            BERLIN,
            "2026-10-25T00:30Z",
            "2026-10-25T00+00:00 2026-10-25 2026-W43 2026-10",
        ),
        (
            BERLIN,
            "2026-10-25T01:30Z",
            "2026-10-25T01+00:00 2026-10-25 2026-W43 2026-10",
        ),
        (
            BERLIN,
            "2026-12-31T23:00Z",
            "2026-12-31T23+00:00 2027-01-01 2026-W53 2027-01",
        ),
        (
            NEW_YORK,
            "2026-03-08T07:00Z",
            "2026-03-08T07+00:00 2026-03-08 2026-W10 2026-03",
        ),
        (
            NEW_YORK,
            "2026-11-01T06:00Z",
            "2026-11-01T06+00:00 2026-11-01 2026-W44 2026-11",
        ),
        (
            NEW_YORK,
            "2026-01-01T04:59Z",
            "2026-01-01T04+00:00 2025-12-31 2026-W01 2025-12",
        ),
        (
            LORD_HOWE,
            "2026-04-04T15:00Z",
            "2026-04-04T14+00:00 2026-04-05 2026-W14 2026-04",
        ),
        (
            LORD_HOWE,
            "2026-10-03T15:30Z",
            "2026-10-03T15+00:00 2026-10-04 2026-W40 2026-10",
        ),
        (
            LORD_HOWE,
            "2026-12-31T13:00Z",
            "2026-12-31T13+00:00 2027-01-01 2026-W53 2027-01",
        ),
    ] {
        let time: Timestamp = time.parse().expect("a time");
        let local = time.in_tz(zone).expect("a zone");
        let ids = [Period::Hour, Period::Day, Period::Week, Period::Month].map(|period| period.id_at(&local));
        assert_eq!(ids.join(" "), expected);
    }
}

#[test]
fn an_id_changes_exactly_when_its_period_ends_and_never_returns() {
    for zone in [BERLIN, NEW_YORK, KOLKATA, LORD_HOWE] {
        let mut seen = BTreeSet::new();
        let mut before = date(2025, 12, 20).in_tz(zone).expect("a zone");
        while before.date() < date(2027, 1, 10) {
            let time = &before + SignedDuration::from_mins(30);
            let is_new_day = time.date() != before.date();
            for (period, begins) in [
                // A repeated half hour belongs to the hour that it repeats.
                (Period::Hour, time.minute() == 0 || time.offset() > before.offset()),
                (Period::Day, is_new_day),
                (Period::Week, is_new_day && time.weekday() == Weekday::Monday),
                (Period::Month, is_new_day && time.day() == 1),
            ] {
                let id = period.id_at(&time);
                assert_eq!(id != period.id_at(&before), begins, "{period:?} at {time}");
                if begins {
                    assert!(seen.insert(id), "{period:?} at {time}");
                }
            }
            before = time;
        }
    }
}

#[test]
fn hosts_in_different_time_zones_agree_on_the_hour() {
    let time: Timestamp = "2026-01-12T17:50Z".parse().expect("a time");
    for zone in ["UTC", BERLIN, NEW_YORK, KOLKATA, "Asia/Kathmandu", "America/St_Johns"] {
        let local = time.in_tz(zone).expect("a zone");
        assert_eq!(id_of("hour", &local), "2026-01-12T17+00:00", "{zone}");
    }
}

#[test]
fn the_variable_selects_the_zone() {
    let server = ServerProcess::start();
    let run = |zone: &str| {
        let mut command = server.command(&["lock", zone, "--every", "day", "echo", "ran"]);
        command.env("TZ", zone).output().expect("it runs")
    };

    // These two never have the same date.
    for zone in ["Pacific/Kiritimati", "Pacific/Pago_Pago"] {
        let today = || Timestamp::now().in_tz(zone).expect("a zone").date().to_string();
        let day_before = today();
        assert_eq!(run(zone).stdout, b"ran\n");
        let state = show(&server, zone);
        let id = state["jobs"]["latest_success"]["once"].as_str().expect("an id");
        assert!(id == day_before || id == today(), "{zone}: {id}");
        assert_eq!(check(&server, &format!("lock {zone} --once {id} echo ran"), 0), "");
    }

    let refused = run("Europe/Berln");
    assert_eq!(exit_code(&refused), 64);
    assert_has(&String::from_utf8_lossy(&refused.stderr), &["Europe/Berln", "TZ"]);
    check(&server, "lock k --every day --once x true", 64);
}

fn id_of(schedule: &str, time: &jiff::ZonedDateTime) -> String {
    let schedule: Schedule = schedule.parse().expect("a schedule");
    schedule.id_at(time).expect("an id")
}

#[test]
fn a_run_has_the_id_of_the_latest_start() {
    for (schedule, zone, time, expected) in [
        ("day", BERLIN, "2026-01-12T23:59+01", "2026-01-12"),
        ("day@23:00", BERLIN, "2026-01-12T09:00+01", "2026-01-11"),
        ("day@23:00", BERLIN, "2026-01-12T22:54+01", "2026-01-11"),
        ("day@23:00", BERLIN, "2026-01-12T22:55+01", "2026-01-12"),
        ("day@0:00", BERLIN, "2026-12-31T23:59+01", "2027-01-01"),
        ("hour@:50", BERLIN, "2026-01-12T00:10+01", "2026-01-11T22+00:00"),
        ("week@sun", BERLIN, "2027-01-04T09:00+01", "2026-W53"),
        ("week@Sunday@23:00", BERLIN, "2027-01-03T22:00+01", "2026-W52"),
        ("month@15@23:00", BERLIN, "2026-01-15T22:00+01", "2025-12"),
        ("month@31", BERLIN, "2026-02-27T12:00+01", "2026-01"),
        ("month@31", BERLIN, "2026-02-28T00:00+01", "2026-02"),
        // The clocks skip the start.
        ("day@02:30", BERLIN, "2026-03-29T01:45+01", "2026-03-28"),
        ("day@02:30", BERLIN, "2026-03-29T03:00+02", "2026-03-29"),
        ("day@23:30", NUUK, "2026-03-29T00:00-01", "2026-03-28"),
        // They show it twice.
        ("day@02:30", BERLIN, "2026-10-25T02:30+02", "2026-10-25"),
        ("day@02:30", BERLIN, "2026-10-25T02:10+01", "2026-10-25"),
        ("hour@:30", BERLIN, "2026-10-25T02:10+01", "2026-10-25T00+00:00"),
    ] {
        let time: Timestamp = time.parse().expect("a time");
        let local = time.in_tz(zone).expect("a zone");
        assert_eq!(id_of(schedule, &local), expected, "{schedule} at {local}");
    }
}

#[test]
fn both_forms_agree_on_punctual_runs_while_the_clocks_change() {
    for zone in [BERLIN, LORD_HOWE, NUUK] {
        let new_year = date(2026, 1, 1).in_tz(zone).expect("a zone");
        for change in new_year.time_zone().following(new_year.timestamp()).take(2) {
            for quarter_hours in -100..100 {
                let time = change.timestamp() + SignedDuration::from_mins(15 * quarter_hours);
                let time = time.in_tz(zone).expect("a zone");
                for format in ["hour@:%M", "day@%R", "week@%a@%R", "month@%d@%R"] {
                    let (period, _) = format.split_once('@').expect("a start");
                    let schedule = time.strftime(format).to_string();
                    assert_eq!(id_of(&schedule, &time), id_of(period, &time), "{schedule} at {time}");
                }
            }
        }
    }
}

#[test]
fn a_wrong_start_is_refused_with_an_example() {
    let server = ServerProcess::start();
    for (example, mistakes) in [
        ("hour@:30", "hour@:60 hour@12:30"),
        ("day@23:00", "daily day@ day@24:00 day@11:00pm day@23:00Z day@sun"),
        ("week@sun", "week@s week@23:00 week@sun@ week@sun,wed"),
        ("month@15", "month@0 month@32 month@-1"),
    ] {
        check(&server, &format!("lock k --every {example} true"), 0);
        for mistake in mistakes.split(' ') {
            let message = check(&server, &format!("lock k --every {mistake} true"), 64);
            assert_has(&message, &["--every", example]);
            assert!(!message.contains("***"), "{message}");
        }
    }
}
