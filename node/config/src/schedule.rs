//! Cron expressions, used as points in time ([`Schedule`]) or as periods ([`Window`]).
//!
//! They are evaluated in UTC, so that they mean the same on all nodes and on every day of the year.

use anyhow::anyhow;
use croner::{
    Cron,
    parser::{CronParser, Seconds, Year},
};
use glimpse_base::Timestamp;
use jiff::{civil::DateTime, tz::Offset};
use serde::{Deserialize, Serialize};

const SECOND: u64 = 1_000_000;
const MINUTE: u64 = 60 * SECOND;

/// The times at which something runs, as a cron expression such as `"30 2 * * SUN"`, with an optional leading seconds
/// field. An empty expression means never.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Schedule {
    written: String,
    cron: Option<Cron>,
}

impl Schedule {
    fn parse(written: String, seconds: Seconds) -> anyhow::Result<Self> {
        if written.is_empty() {
            return Ok(Self::default());
        }
        let parser = CronParser::builder().seconds(seconds);
        let cron = parser.year(Year::Disallowed).build().parse(&written);
        let cron =
            cron.map_err(|error| anyhow!("{written:?} is not a valid cron expression: {error}"))?;
        let schedule = Self {
            written,
            cron: Some(cron),
        };
        match schedule.next_after(Timestamp(0)) {
            Some(_) => Ok(schedule),
            None => Err(anyhow!("{:?} never matches a date", schedule.written)),
        }
    }

    /// Returns the first scheduled time after `time`.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let cron = self.cron.as_ref()?;
        let next = cron
            .find_next_occurrence(&to_utc_datetime(time)?, false)
            .ok()?;
        let second = Offset::UTC.to_timestamp(next).ok()?.as_second();
        Some(Timestamp(u64::try_from(second).ok()? * SECOND))
    }
}

/// Converts a timestamp to a UTC date and time, truncated to whole seconds.
fn to_utc_datetime(time: Timestamp) -> Option<DateTime> {
    let time = jiff::Timestamp::from_second(i64::try_from(time.0 / SECOND).ok()?).ok()?;
    Some(Offset::UTC.to_datetime(time))
}

impl TryFrom<String> for Schedule {
    type Error = String;
    fn try_from(written: String) -> Result<Self, String> {
        Self::parse(written, Seconds::Optional).map_err(|cause| cause.to_string())
    }
}

impl From<Schedule> for String {
    fn from(schedule: Schedule) -> Self {
        schedule.written
    }
}

/// The minutes during which something is allowed, as a cron expression. For example, `"* 22-23,0-5 * * *"` is open from
/// 22:00 to 06:00. An empty expression means always.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Window(Schedule);

impl Window {
    /// Returns true if the window is open at `time`.
    pub fn is_open(&self, time: Timestamp) -> bool {
        let minute = to_utc_datetime(Timestamp(time.0 - time.0 % MINUTE));
        let both = self.0.cron.as_ref().zip(minute);
        both.is_none_or(|(cron, minute)| cron.is_time_matching(&minute).unwrap_or(true))
    }

    /// Returns when the window next opens after `time`, or `None` if it is already open.
    pub fn opens(&self, time: Timestamp) -> Option<Timestamp> {
        if self.is_open(time) {
            None
        } else {
            self.0.next_after(time)
        }
    }
}

impl TryFrom<String> for Window {
    type Error = String;
    fn try_from(written: String) -> Result<Self, String> {
        Schedule::parse(written, Seconds::Disallowed)
            .map(Self)
            .map_err(|cause| cause.to_string())
    }
}

impl From<Window> for String {
    fn from(window: Window) -> Self {
        window.0.written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_march_time(time: &str) -> Timestamp {
        let time: jiff::Timestamp = format!("2026-03-{time}Z").parse().unwrap();
        Timestamp(time.as_microsecond() as u64)
    }

    #[test]
    fn next_scheduled_time_is_strictly_later() {
        for (written, now, next) in [
            ("30 2 * * SUN", "02T00:00:00", Some("08T02:30:00")),
            ("30 2 * * *", "02T02:30:00", Some("03T02:30:00")),
            ("* * * * * *", "02T02:30:00.7", Some("02T02:30:01")),
            ("@daily", "02T02:30:00", Some("03T00:00:00")),
            ("", "02T02:30:00", None),
        ] {
            let schedule = Schedule::try_from(written.to_owned()).unwrap();
            assert_eq!(
                schedule.next_after(parse_march_time(now)),
                next.map(parse_march_time),
                "{written}"
            );
        }
    }

    #[test]
    fn cron_window_is_open_throughout_matching_minutes() {
        let night = Window::try_from("* 22-23,0-5 * * *".to_owned()).unwrap();
        for (now, opens) in [
            ("02T21:59:59.9", Some("02T22:00:00")),
            ("02T22:00:00", None),
            ("03T05:59:59.9", None),
            ("03T06:00:00", Some("03T22:00:00")),
        ] {
            assert_eq!(
                night.is_open(parse_march_time(now)),
                opens.is_none(),
                "{now}"
            );
            assert_eq!(
                night.opens(parse_march_time(now)),
                opens.map(parse_march_time),
                "{now}"
            );
            assert!(Window::default().is_open(parse_march_time(now)));
        }
    }

    #[test]
    fn invalid_cron_windows_are_rejected() {
        for written in ["at night", "* 24 * * *", "* * 30 2 *", "* * * * * *"] {
            assert!(Window::try_from(written.to_owned()).is_err(), "{written}");
        }
    }
}
