//! The time in records. It is formatted as `YYYY-MM-DDTHH:MM:SSZ` in responses, and parsed from ISO 8601 in requests.

use std::time::Duration;

use jiff::{civil::DateTime, tz::Offset};
use serde::{Deserialize, Serialize};

const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Microseconds since the Unix epoch. Times in records come from the log and go backwards only in a rewind.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Represents a time that is null in a database.
    pub const NEVER: Self = Self(0);

    /// Adds a duration, saturating at the largest timestamp.
    pub fn plus(self, time: Duration) -> Self {
        let micros = time.as_micros().try_into().unwrap_or(u64::MAX);
        Self(self.0.saturating_add(micros))
    }

    /// Subtracts a duration, saturating at the epoch.
    pub fn minus(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(Self(0).plus(time).0))
    }

    /// Returns the time elapsed from `then` to `self`, or zero if `then` is later.
    pub fn since(self, then: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(then.0))
    }

    /// Formats the time as ASCII in UTC, truncated to whole seconds: `2026-01-31T23:59:59Z`.
    pub fn iso_8601(self) -> [u8; 20] {
        let seconds = self.0 / 1_000_000;
        let time = match jiff::Timestamp::from_second(seconds.cast_signed()) {
            Ok(instant) => Offset::UTC.to_datetime(instant),
            // `jiff::Timestamp` cannot represent the last day of the year 9999, so fall back to slower date arithmetic.
            Err(_) => UNIX_EPOCH.saturating_add(Duration::from_secs(seconds)),
        };
        // Avoid the slow `std::fmt`, because an image list formats two timestamps for each image.
        let mut text = *b"0000-00-00T00:00:00Z";
        for (offset, value) in [
            (0, (time.year() / 100) as u8),
            (2, (time.year() % 100) as u8),
            (5, time.month().cast_unsigned()),
            (8, time.day().cast_unsigned()),
            (11, time.hour().cast_unsigned()),
            (14, time.minute().cast_unsigned()),
            (17, time.second().cast_unsigned()),
        ] {
            text[offset] += value / 10;
            text[offset + 1] += value % 10;
        }
        text
    }
}

/// Formats a timestamp as a string, in the same format as [`write()`].
pub fn text(time: Timestamp) -> String {
    String::from_utf8_lossy(&time.iso_8601()).into_owned()
}

/// Appends a timestamp in UTC, truncated to whole seconds: `2026-01-31T23:59:59Z`.
pub fn write(out: &mut Vec<u8>, time: Timestamp) {
    out.extend_from_slice(&time.iso_8601());
}

/// Parses an ISO 8601 time into microseconds since the Unix epoch. Examples are `2026-01-31`, `20260131T235959Z` and
/// `2026-01-31T23:59:59.5+02:00`. A time without a zone is in UTC. The syntax is Glance's, which jiff's parser does not
/// accept in full.
pub fn parse(text: &str) -> Option<i128> {
    let mut rest = Cursor(text.as_bytes());
    let year = rest.parse_digits(4, 4)?;
    let mut month = 1;
    let mut day = 1;
    if !rest.is_empty() {
        let dashed = rest.consume_byte(b'-');
        month = rest.parse_digits(if dashed { 1 } else { 2 }, 2)?;
        if !dashed && rest.is_empty() {
            // Reject YYYYMM, which could be confused with YYMMDD.
            return None;
        }
    }
    if matches!(rest.peek(), Some(b'-' | b'0'..=b'9')) {
        let dashed = rest.consume_byte(b'-');
        day = rest.parse_digits(if dashed { 1 } else { 2 }, 2)?;
    }

    let mut hour = 0;
    let mut minute = 0;
    let mut second = 0;
    let mut micros = 0;
    let mut offset_minutes = 0;
    if rest.consume_byte(b'T') || rest.consume_byte(b' ') {
        hour = rest.parse_digits(2, 2)?;
        if rest.consume_byte(b':') || rest.peek().is_some_and(|b| b.is_ascii_digit()) {
            minute = rest.parse_digits(2, 2)?;
        }
        if rest.consume_byte(b':') || rest.peek().is_some_and(|b| b.is_ascii_digit()) {
            second = rest.parse_digits(1, 2)?;
            if rest.consume_byte(b'.') || rest.consume_byte(b',') {
                micros = rest.parse_fractional_seconds()?;
            }
        }
        offset_minutes = rest.parse_utc_offset_minutes()?;
    }

    if !rest.is_empty() || year == 0 {
        return None;
    }
    // The casts cannot overflow, because these fields have at most two digits.
    let [month, day, hour, minute, second] =
        [month, day, hour, minute, second].map(|field| field as i8);
    let local = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
    let seconds = local.duration_since(UNIX_EPOCH).as_secs() - i64::from(offset_minutes) * 60;
    Some(i128::from(seconds) * 1_000_000 + i128::from(micros))
}

/// The remaining input of the timestamp parser.
struct Cursor<'a>(&'a [u8]);

impl Cursor<'_> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    fn consume_byte(&mut self, byte: u8) -> bool {
        let rest = self.0.strip_prefix(&[byte]);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn parse_digit(&mut self) -> Option<u8> {
        let digit = self.peek().filter(u8::is_ascii_digit)?;
        self.consume_byte(digit);
        Some(digit - b'0')
    }

    /// Parses a decimal number of `min` to `max` digits, where `max` is at most 4.
    fn parse_digits(&mut self, min: usize, max: usize) -> Option<i16> {
        let mut value = 0;
        let mut count = 0;
        while count < max
            && let Some(digit) = self.parse_digit()
        {
            value = value * 10 + i16::from(digit);
            count += 1;
        }
        (count >= min).then_some(value)
    }

    /// Parses the digits after a decimal point as microseconds, dropping any finer precision.
    fn parse_fractional_seconds(&mut self) -> Option<i64> {
        let mut unit = 100_000;
        let mut value = i64::from(self.parse_digit()?) * unit;
        while let Some(digit) = self.parse_digit() {
            unit /= 10;
            value += i64::from(digit) * unit;
        }
        Some(value)
    }

    /// Parses a zone (`Z`, `+HH:MM`, `-HHMM`, `+HH` or nothing) into minutes east of UTC.
    fn parse_utc_offset_minutes(&mut self) -> Option<i16> {
        if self.is_empty() || self.consume_byte(b'Z') {
            return Some(0);
        }
        let sign = if self.consume_byte(b'+') {
            1
        } else if self.consume_byte(b'-') {
            -1
        } else {
            return None;
        };
        let hours = self.parse_digits(2, 2)?;
        self.consume_byte(b':');
        let minutes = if self.is_empty() {
            0
        } else {
            self.parse_digits(2, 2)?
        };
        (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn format_micros(micros: u64) -> String {
        let mut out = Vec::new();
        write(&mut out, Timestamp(micros));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn timestamp_formatting_truncates_to_seconds() {
        assert_eq!(format_micros(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_micros(951_782_399_999_999), "2000-02-28T23:59:59Z");
        assert_eq!(format_micros(951_782_400_000_000), "2000-02-29T00:00:00Z");
        assert_eq!(format_micros(1_709_164_800_000_000), "2024-02-29T00:00:00Z");
        assert_eq!(format_micros(4_107_542_399_000_000), "2100-02-28T23:59:59Z");
        assert_eq!(format_micros(4_107_542_400_000_000), "2100-03-01T00:00:00Z");
        assert_eq!(
            format_micros(253_402_214_400_000_000),
            "9999-12-31T00:00:00Z"
        );
        assert_eq!(format_micros(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn common_iso_8601_forms_parse() {
        let seconds = |text| parse(text).map(|micros| micros / 1_000_000);
        let base = Some(1_769_904_000);
        assert_eq!(seconds("2026-02-01"), base);
        assert_eq!(seconds("2026-02"), base);
        assert_eq!(seconds("20260201"), base);
        assert_eq!(seconds("2026-02-01T00:00:00Z"), base);
        assert_eq!(seconds("2026-02-01 00:00"), base);
        assert_eq!(seconds("20260201T000000Z"), base);
        assert_eq!(seconds("2026-02-01T02:00:00+02:00"), base);
        assert_eq!(seconds("2026-01-31T22:30:00-0130"), base);
        assert_eq!(seconds("2026-02-01T02+02"), base);
        assert_eq!(
            parse("2026-02-01T00:00:00.25Z"),
            Some(1_769_904_000_250_000)
        );
        assert_eq!(parse("1969-12-31T23:59:59Z"), Some(-1_000_000));
    }

    #[test]
    fn invalid_timestamps_are_rejected() {
        for text in [
            "",
            "now",
            "202602",
            "0000-01-01",
            "2026-13-01",
            "2026-02-01T00:00:60",
            "2026-02-30",
            "2026-02-01T",
            "2026-02-01T24:00:00",
            "2026-02-01T00:60",
            "2026-02-01T00:00:00.",
            "2026-02-01T00:00:00Zx",
            "2026-02-01T00:00:00 00:00",
            "2026-02-01Z",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn formatted_timestamps_round_trip(seconds in 0_u64..253_402_300_800) {
            let read = parse(&format_micros(seconds * 1_000_000));
            prop_assert_eq!(read, Some(i128::from(seconds) * 1_000_000));
        }

        #[test]
        fn reading_never_panics(text in "\\PC{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn timestamp_like_text_never_panics(text in "[0-9TZ:., +-]{0,40}") {
            let _ = parse(&text);
        }
    }
}
