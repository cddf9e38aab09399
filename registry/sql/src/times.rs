//! Converts timestamps to and from the format of Glance's tables.
//!
//! Times are UTC without a zone: whole seconds in MySQL, and text with microseconds in SQLite. All times come from the
//! nodes' clocks, never from the database server's.

use glimpse_base::Timestamp;
use jiff::{civil::DateTime, tz::Offset};

use crate::target::Dialect;

const SECOND: u64 = 1_000_000;

/// Formats a timestamp for a time column. For MySQL the fraction is truncated, because the server might round it up.
pub(crate) fn format_sql_timestamp(time: Timestamp, dialect: Dialect) -> String {
    let micros = i64::try_from(time.0).unwrap_or(i64::MAX);
    let moment = jiff::Timestamp::from_microsecond(micros).unwrap_or(jiff::Timestamp::MAX);
    let format = match dialect {
        Dialect::Sqlite => "%F %T.%6f",
        Dialect::MySql => "%F %T",
    };
    moment.strftime(format).to_string()
}

/// Parses a time column. Returns `None` for an invalid time, such as MySQL's zero date, or a time before 1970.
pub(crate) fn parse_time_column(text: &str) -> Option<Timestamp> {
    let moment = Offset::UTC.to_timestamp(text.parse::<DateTime>().ok()?);
    moment.ok()?.as_microsecond().try_into().ok().map(Timestamp)
}

/// Returns `known` if it is in the same second as the row's time `stored`, and otherwise `stored`. This preserves the
/// precision that the row lacks.
pub(crate) fn restore_subsecond_precision(
    stored: Timestamp,
    known: Option<Timestamp>,
) -> Timestamp {
    let same = known.filter(|known| known.0 / SECOND == stored.0 / SECOND);
    same.unwrap_or(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sqlite_keeps_fractional_seconds() {
        let time = Timestamp(86_400 * SECOND + 999_000);
        assert_eq!(
            format_sql_timestamp(time, Dialect::MySql),
            "1970-01-02 00:00:00"
        );
        assert_eq!(
            format_sql_timestamp(time, Dialect::Sqlite),
            "1970-01-02 00:00:00.999000"
        );
        assert_eq!(parse_time_column("1970-01-02 00:00:00.999000"), Some(time));
        assert_eq!(parse_time_column("0000-00-00 00:00:00"), None);
    }
}
