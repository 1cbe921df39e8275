//! Reads and prints times of the wall clock in the time zone of the user.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use ticketlock::internals::config::values::parse_duration;

const FORMS: &str =
    "expected a valid date or time, such as 2030-12-24, 18:00, \"2030-12-24 18:00\" or 2030-12-24T18:00+01:00";

/// A unitless `--since` value this large is more likely a Unix timestamp or a date such as 20301224 than an age in
/// seconds.
const UNLIKELY_AGE_SECONDS: f64 = 10_000_000.0;

/// The value of `--since`.
#[derive(Clone, Debug)]
pub struct Since {
    pub time: SystemTime,
    /// Set if the user has probably meant another time.
    pub warning: Option<String>,
}

/// Reads a date, a time of today, or both. Without an offset, it is in the local time zone. A date alone means the
/// start of that day.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    let text = with_padded_hour(text.trim());
    // Handle a bracketed time zone name, such as `[Europe/Berlin]`, here. The parsers below would ignore it.
    if text.contains('[') {
        let zoned: ZonedDateTime = text.parse().map_err(|error| format!("{error}; {FORMS}"))?;
        return system_time(zoned.timestamp());
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return system_time(time);
    }

    let zone = local_zone()?;
    let local = match Time::strptime("%H:%M", &text) {
        Ok(time) => zone.to_datetime(timestamp(now())).date().to_datetime(time),
        Err(_) => text.parse::<DateTime>().map_err(|_| FORMS)?,
    };
    system_time(zone.to_timestamp(local).map_err(|_| FORMS)?)
}

fn system_time(time: Timestamp) -> Result<SystemTime, String> {
    time.try_into().map_err(|error| format!("{error}; {FORMS}"))
}

/// Turns an hour with one digit, as in 9:00, into the two digits that the parsers need.
fn with_padded_hour(text: &str) -> String {
    let Some((start, rest)) = text.split_once(':') else {
        return text.to_owned();
    };
    let date = start.trim_end_matches(|letter: char| letter.is_ascii_digit());
    match start.strip_prefix(date) {
        Some(hour) if hour.len() == 1 => format!("{date}0{hour}:{rest}"),
        _ => text.to_owned(),
    }
}

/// Reads a time in the past: a duration before now, or what [`parse_time`] accepts. It is rounded down to seconds, as
/// the history is.
pub fn parse_since(text: &str) -> Result<Since, String> {
    let since = match parse_duration(text) {
        Ok(age) => now().checked_sub(age).unwrap_or(UNIX_EPOCH),
        Err(_) => parse_time(text).map_err(|problem| format!("{problem}, or a duration such as 2h"))?,
    };
    if since > now() {
        return Err(format!(
            "{} is in the future; specify an earlier time (a time without a date means today)",
            local_text(since)
        ));
    }
    let seconds = since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let time = UNIX_EPOCH + Duration::from_secs(seconds);

    let number = text.trim().parse::<f64>().ok();
    let warning = number.filter(|number| *number >= UNLIKELY_AGE_SECONDS).map(|number| {
        format!(
            "--since: {number} is interpreted as a number of seconds ago, so the output includes everything since {}. \
             For an absolute time, use the format \"2030-12-24 18:00\"",
            local_text(time)
        )
    });
    Ok(Since { time, warning })
}

/// Formats a time with its weekday and the local time zone, for example "Tue 2030-12-24 18:00 CET".
pub fn local_text(time: SystemTime) -> String {
    let zone = local_zone().unwrap_or(TimeZone::UTC);
    timestamp(time)
        .to_zoned_datetime(zone)
        .strftime("%a %F %H:%M %Z")
        .to_string()
}

/// Converts a time to the local time zone. Fails if `TZ` names an unknown zone.
pub fn in_local_zone(time: SystemTime) -> Result<ZonedDateTime, String> {
    Ok(timestamp(time).to_zoned_datetime(local_zone()?))
}

pub fn now() -> SystemTime {
    SystemTime::now()
}

fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time).unwrap_or(Timestamp::MAX)
}

fn local_zone() -> Result<TimeZone, String> {
    match (TimeZone::try_system(), std::env::var("TZ")) {
        (Ok(zone), _) => Ok(zone),
        (Err(_), Ok(name)) => Err(format!(
            "unknown time zone {name:?} in the TZ environment variable; use a name such as Europe/Berlin or UTC"
        )),
        // Containers often have no time zone.
        (Err(_), Err(_)) => Ok(TimeZone::UTC),
    }
}
