//! Parses `lock --every` and derives a job ID from the local time.

use std::ops::RangeInclusive;
use std::str::FromStr;

use clap::ValueEnum;
use jiff::civil::{Date, DateTime, Time, Weekday};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp, ZonedDateTime};

/// A period with an explicit start time begins this much early, because a host's clock can lag its scheduler's.
const TOLERANCE: SignedDuration = SignedDuration::from_mins(5);
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// The periods of `lock --every`, and their ids. Changing an id makes a job run again, and twice per period while
/// hosts have different releases.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Period {
    Hour,
    Day,
    Week,
    Month,
}

impl Period {
    /// Returns the id of the period that contains this local time.
    #[must_use]
    pub fn id_at(self, time: &ZonedDateTime) -> String {
        let format = match self {
            // The start of the local hour in UTC, which is the same in all time zones, and also distinguishes the hour
            // that occurs twice when daylight saving time ends.
            Self::Hour => {
                let start = time.saturating_sub(SignedDuration::from_mins(time.minute().into()));
                return start.timestamp().strftime("%FT%H+00:00").to_string();
            }
            Self::Day => "%F",
            // A week that spans the turn of the year belongs to only one of the years (ISO 8601).
            Self::Week => "%G-W%V",
            Self::Month => "%Y-%m",
        };
        time.strftime(format).to_string()
    }
}

/// A period with an optional custom start, as in `day@23:00`. Without one, it follows the calendar.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    period: Period,
    start: Option<Start>,
}

#[derive(Clone, Copy, Debug)]
enum Start {
    Minute(i8),
    Time(Days, Time),
}

/// The days on which a period starts.
#[derive(Clone, Copy, Debug)]
enum Days {
    All,
    OfWeek(Weekday),
    /// A day of the month. In a month that is too short, its last day is used instead.
    OfMonth(i8),
}

impl Schedule {
    /// Returns the ID for a job that starts at this local time: the ID that [`Period`] assigns to the most recent
    /// scheduled start. Fails only at the limits of the supported date range.
    pub fn id_at(self, time: &ZonedDateTime) -> Result<String, jiff::Error> {
        let Some(start) = self.start else {
            return Ok(self.period.id_at(time));
        };
        let time = time.checked_add(TOLERANCE)?;
        let latest_start = match start {
            Start::Minute(minute) => latest_minute(minute, time)?,
            // These IDs only depend on the date, so use UTC. In the local zone, a start time that a clock change skips
            // could resolve to the next date.
            Start::Time(days, start) => latest_date(days, start, &time)?.to_zoned_datetime(TimeZone::UTC)?,
        };
        Ok(self.period.id_at(&latest_start))
    }
}

/// Returns the most recent time at the given minute of the hour. Steps back a minute at a time, because some zones
/// shift their clocks by half an hour.
fn latest_minute(minute: i8, mut time: ZonedDateTime) -> Result<ZonedDateTime, jiff::Error> {
    while time.minute() != minute {
        time = time.checked_sub(SignedDuration::from_mins(1))?;
    }
    Ok(time)
}

/// Returns the most recent date in `days` whose `start` is at or before `time`.
fn latest_date(days: Days, start: Time, time: &ZonedDateTime) -> Result<Date, jiff::Error> {
    let mut date = time.date();
    while !days.contains(date) || first_reached(date.to_datetime(start), time.time_zone())? > time.timestamp() {
        date = date.yesterday()?;
    }
    Ok(date)
}

/// Returns the instant at which the zone's clocks first reach or pass `local`. If a clock change skips that time,
/// returns the instant of the change, which is when cron starts such jobs.
fn first_reached(local: DateTime, zone: &TimeZone) -> Result<Timestamp, jiff::Error> {
    let candidates = zone.to_ambiguous_timestamp(local);
    let earlier = candidates.earlier()?;
    if matches!(candidates.offset(), AmbiguousOffset::Gap { .. })
        && let Some(change) = zone.following(earlier).next()
    {
        return Ok(change.timestamp());
    }
    Ok(earlier)
}

impl Days {
    fn contains(self, date: Date) -> bool {
        match self {
            Self::All => true,
            Self::OfWeek(weekday) => date.weekday() == weekday,
            Self::OfMonth(day) => date.day() == day.min(date.days_in_month()),
        }
    }
}

impl FromStr for Schedule {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim().to_ascii_lowercase();
        let (name, start) = match text.split_once('@') {
            Some((name, start)) => (name, Some(start)),
            None => (text.as_str(), None),
        };
        let period = Period::from_str(name, false).map_err(|_| {
            "expected hour, day, week or month, optionally with a scheduled time, such as hour@:30, day@23:00, \
             week@sun@23:00 or month@15"
        })?;
        let start = match start {
            Some(start) => Some(parse_start(period, start).ok_or(expected_start(period))?),
            None => None,
        };
        Ok(Self { period, start })
    }
}

fn parse_start(period: Period, text: &str) -> Option<Start> {
    let (day, time) = text.split_once('@').unwrap_or((text, "00:00"));
    Some(match period {
        Period::Hour => Start::Minute(parse_number(text.strip_prefix(':').unwrap_or(text), 0..=59)?),
        Period::Day => Start::Time(Days::All, parse_time(text)?),
        Period::Week => Start::Time(Days::OfWeek(parse_weekday(day)?), parse_time(time)?),
        Period::Month => Start::Time(Days::OfMonth(parse_number(day, 1..=31)?), parse_time(time)?),
    })
}

fn expected_start(period: Period) -> &'static str {
    match period {
        Period::Hour => "expected a minute from 0 to 59, such as hour@:30",
        Period::Day => "expected a time from 00:00 to 23:59, such as day@23:00; set TZ to choose the time zone",
        Period::Week => "expected a day from mon to sun and an optional time, such as week@sun or week@sun@23:00",
        Period::Month => "expected a day from 1 to 31 and an optional time, such as month@15 or month@15@23:00",
    }
}

fn parse_time(text: &str) -> Option<Time> {
    Time::strptime("%H:%M", text).ok()
}

fn parse_weekday(text: &str) -> Option<Weekday> {
    let mut days = WEEKDAYS.iter().zip(Weekday::Monday.cycle_forward());
    let (_, weekday) = days.find(|(name, _)| text.len() >= 3 && name.starts_with(text))?;
    Some(weekday)
}

fn parse_number(text: &str, range: RangeInclusive<i8>) -> Option<i8> {
    text.parse().ok().filter(|number| range.contains(number))
}
