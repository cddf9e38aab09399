//! Times as Glance's tables have them: UTC without a zone; whole seconds in MySQL, text with microseconds in SQLite. All are
//! the nodes': the clock of the server is never asked.

use glimpse_registry::image::Timestamp;
use jiff::{civil::DateTime, tz::Offset};

use crate::target::Dialect;

const SECOND: u64 = 1_000_000;

/// As a column takes it. MySQL would round a fraction up.
pub(crate) fn text(time: Timestamp, dialect: Dialect) -> String {
    let micros = i64::try_from(time.0).unwrap_or(i64::MAX);
    let moment = jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX);
    let format = match dialect {
        Dialect::Sqlite => "%F %T.%6f",
        Dialect::MySql => "%F %T",
    };
    moment.strftime(format).to_string()
}

/// `None`: it is no time, as MySQL's zero date, or one before 1970.
pub(crate) fn parse(text: &str) -> Option<Timestamp> {
    let moment = Offset::UTC.to_timestamp(text.parse::<DateTime>().ok()?);
    moment.ok()?.as_microsecond().try_into().ok().map(Timestamp)
}

/// The time of a row, or the finer one that is known of it.
pub(crate) fn refined(stored: Timestamp, known: Option<Timestamp>) -> Timestamp {
    let same = known.filter(|known| known.0 / SECOND == stored.0 / SECOND);
    same.unwrap_or(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fraction_is_cut_for_mysql_and_kept_for_sqlite() {
        let time = Timestamp(86_400 * SECOND + 999_000);
        assert_eq!(text(time, Dialect::MySql), "1970-01-02 00:00:00");
        assert_eq!(text(time, Dialect::Sqlite), "1970-01-02 00:00:00.999000");
        assert_eq!(parse("1970-01-02 00:00:00.999000"), Some(time));
        assert_eq!(parse("0000-00-00 00:00:00"), None);
    }
}
