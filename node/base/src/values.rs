//! Parses and formats configuration values: sizes ("20GiB"), durations ("30s"), quotas (-1 for unlimited), optional
//! paths ("" for none) and secrets.

use std::{path::PathBuf, time::Duration};

use jiff::{SpanRelativeTo, fmt::friendly::SpanParser};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// Copies string slices into a vector of owned strings.
pub fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// The size units, largest first, each with its power of two. [`parse_size()`] accepts further spellings.
const SIZE_UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

/// Parses a size such as "20GiB", "1.5 TB" or "10Gi". The unit defaults to bytes. KB, MB, GB and TB are powers of 1024
/// too, as in Glance. A rate can be written as "64MiB/s".
pub fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text:?} is not a valid size: use a value such as \"20GiB\"");
    // "Mb/s" stays invalid, because it means bits.
    let size = text.trim().trim_end_matches("B/s").to_ascii_lowercase();
    let size = size.trim_end_matches("bytes").trim_end_matches("byte");
    // "1.5" and "20iB" lack their prefix. "5e" is more likely a typo than five exbibytes.
    let has_prefix = size.contains(['k', 'm', 'g', 't', 'p']);
    if size.contains('e') || (!has_prefix && size.contains(['.', 'i'])) {
        return Err(invalid());
    }
    // The library skips spaces and underscores between digits, and would read "1 5GiB" as 15 GiB.
    if size
        .trim_end_matches(char::is_alphabetic)
        .trim_end()
        .contains([' ', '_'])
    {
        return Err(invalid());
    }
    let is_nonzero = size.contains(|c: char| matches!(c, '1'..='9'));
    match parse_size::Config::new().with_binary().parse_size(size) {
        // Zero turns many settings off, so nothing is rounded down to it.
        Ok(0) if is_nonzero && size.contains('.') => Ok(1),
        Ok(0) if is_nonzero => Err(format!("{text:?} is too large")),
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err(format!("{text:?} is too large")),
        Err(_) => Err(invalid()),
    }
}

/// Formats a size with the largest unit that divides it evenly.
pub fn format_size(bytes: u64) -> String {
    for (unit, shift) in SIZE_UNITS {
        if bytes != 0 && bytes.trailing_zeros() >= shift {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    "0B".to_owned()
}

/// The duration units, largest first, each with its length in milliseconds.
const DURATION_UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];

/// Parses a duration: one or more numbers, each with a unit, such as "1h30m", "1.5h" or "7 days". Rejects zero, which
/// is not a valid timeout.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_duration_or_zero(text)? {
        Duration::ZERO => Err("must be longer than 0".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses a duration such as "1h30m", and also accepts zero ("0s").
fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    let invalid = |advice: &str| format!("{text:?} is not a valid duration: {advice}");
    let lowercase = text.trim().to_ascii_lowercase();
    if lowercase == "0" {
        return Ok(Duration::ZERO);
    }
    if text
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err(invalid("write \"m\" for minutes or \"mo\" for months"));
    }
    // jiff would read "1,500s" as one and a half seconds, and "1:30:00" is not a documented form.
    if text.contains([',', ':']) {
        return Err(invalid("use a value such as \"30s\" or \"1.5h\""));
    }
    let duration = parse_span(&lowercase)
        .or_else(|| parse_fractional_days(&lowercase))
        .ok_or_else(|| {
            invalid("use a value such as \"30s\" or \"1h30m\", with larger units first")
        })?;
    // Durations are shown in whole milliseconds. Round up, because zero turns many settings off.
    let millis = u64::try_from(duration.as_nanos().div_ceil(1_000_000));
    millis
        .map(Duration::from_millis)
        .map_err(|_| format!("{text:?} is too long"))
}

/// Parses a duration that is not negative. A month has 30 days, and a year 365.
fn parse_span(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text).ok()?;
    if span.is_negative() {
        return None;
    }
    let days = 365 * i32::from(span.get_years()) + 30 * span.get_months() + span.get_days();
    let span = span.years(0).months(0).try_days(days).ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(duration.unsigned_abs())
}

/// Parses a value such as "1.5d" or "0.5y" by way of hours, the largest unit of which jiff accepts a fraction.
fn parse_fractional_days(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    if !unit.chars().all(char::is_alphabetic) {
        return None;
    }
    let hours_per_unit = u32::try_from(parse_span(&format!("1{unit}"))?.as_secs() / 3600).ok()?;
    if hours_per_unit == 0 {
        return None;
    }
    parse_span(&format!("{number}h"))?.checked_mul(hours_per_unit)
}

/// Formats a duration with the largest unit that divides it evenly.
pub fn format_duration(duration: Duration) -> String {
    let millis = duration.as_millis();
    if millis == 0 {
        return "0s".to_owned();
    }
    for (unit, scale) in DURATION_UNITS {
        if millis.is_multiple_of(u128::from(scale)) {
            return format!("{}{unit}", millis / u128::from(scale));
        }
    }
    format!("{millis}ms")
}

/// A size given as text or as a number of bytes.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a size such as \"20GiB\"")]
enum RawSize {
    Bytes(u64),
    Text(String),
}

/// A duration given as text or as a number. Only 0 is valid without a unit.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a duration such as \"30s\"")]
enum RawDuration {
    Number(u64),
    Text(String),
}

fn deserialize_duration_text<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<String, D::Error> {
    Ok(match RawDuration::deserialize(deserializer)? {
        RawDuration::Number(number) => number.to_string(),
        RawDuration::Text(text) => text,
    })
}

/// Sizes, for `#[serde(with)]`.
pub mod size {
    use super::*;

    /// Serializes a byte count as a size with a unit.
    pub fn serialize<S: Serializer, T: Copy + TryInto<u64>>(
        bytes: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let bytes = (*bytes).try_into().unwrap_or(u64::MAX);
        serializer.serialize_str(&format_size(bytes))
    }

    /// Deserializes a size from a string or a number of bytes.
    pub fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        let bytes = match RawSize::deserialize(deserializer)? {
            RawSize::Bytes(bytes) => bytes,
            RawSize::Text(text) => parse_size(&text).map_err(D::Error::custom)?,
        };
        T::try_from(bytes).map_err(|_| D::Error::custom("too large for this machine"))
    }
}

/// Sizes where 0 means off, for `#[serde(with)]`.
pub mod size_or_off {
    use super::*;

    /// Serializes an optional size, writing `None` as zero.
    pub fn serialize<S: Serializer>(bytes: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        size::serialize(&bytes.unwrap_or(0), serializer)
    }

    /// Deserializes a size, reading zero as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        let bytes: u64 = size::deserialize(deserializer)?;
        Ok((bytes != 0).then_some(bytes))
    }
}

/// Sizes where "" means none, for `#[serde(with)]`.
pub mod optional_size {
    use super::*;

    /// Serializes an optional size, writing `None` as an empty string.
    pub fn serialize<S: Serializer>(bytes: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&bytes.map(format_size).unwrap_or_default())
    }

    /// Deserializes a size, reading an empty string as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        match RawSize::deserialize(deserializer)? {
            RawSize::Bytes(bytes) => Ok(Some(bytes)),
            RawSize::Text(text) if text.is_empty() => Ok(None),
            RawSize::Text(text) => parse_size(&text).map(Some).map_err(D::Error::custom),
        }
    }
}

/// Durations, for `#[serde(with)]`.
pub mod duration {
    use super::*;

    /// Serializes a duration as a string with a unit.
    pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_duration(*duration))
    }

    /// Deserializes a duration, rejecting zero.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = deserialize_duration_text(deserializer)?;
        parse_duration(&text).map_err(D::Error::custom)
    }
}

/// Durations that may be 0, for `#[serde(with)]`.
pub mod duration_or_zero {
    use super::*;

    pub use super::duration::serialize;

    /// Deserializes a duration, accepting zero.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = deserialize_duration_text(deserializer)?;
        parse_duration_or_zero(&text).map_err(D::Error::custom)
    }
}

/// Counts where -1 means unlimited, for `#[serde(with)]`. Glance treats every negative number as unlimited; here,
/// negative numbers other than -1 are rejected as likely typos.
pub mod quota {
    use super::*;

    /// Serializes a quota, writing `None` as -1.
    pub fn serialize<S: Serializer>(count: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
        let count = count.map_or(-1, |count| i64::try_from(count).unwrap_or(i64::MAX));
        serializer.serialize_i64(count)
    }

    /// Deserializes a quota, reading -1 as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u64>, D::Error> {
        match i64::deserialize(deserializer)? {
            -1 => Ok(None),
            count => u64::try_from(count).map(Some).map_err(|_| {
                D::Error::custom(format!("{count} is neither a count nor -1 (unlimited)"))
            }),
        }
    }
}

/// Paths where "" means none, for `#[serde(with)]`.
pub mod optional_path {
    use super::*;

    /// Serializes an optional path, writing `None` as an empty string.
    pub fn serialize<S: Serializer>(
        path: &Option<PathBuf>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        path.clone().unwrap_or_default().serialize(serializer)
    }

    /// Deserializes a path, reading an empty string as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<PathBuf>, D::Error> {
        let path = PathBuf::deserialize(deserializer)?;
        Ok((!path.as_os_str().is_empty()).then_some(path))
    }
}

/// Durations where "" means none, for `#[serde(with)]`.
pub mod optional_duration {
    use super::*;

    /// Serializes an optional duration, writing `None` as an empty string.
    pub fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&duration.map(format_duration).unwrap_or_default())
    }

    /// Deserializes a non-zero duration, reading an empty string as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        match deserialize_duration_text(deserializer)?.as_str() {
            "" => Ok(None),
            text => parse_duration(text).map(Some).map_err(D::Error::custom),
        }
    }
}

/// Durations where "" means none and zero is allowed, for `#[serde(with)]`.
pub mod optional_duration_or_zero {
    use super::*;

    pub use super::optional_duration::serialize;

    /// Deserializes a duration, reading an empty string as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        match deserialize_duration_text(deserializer)?.as_str() {
            "" => Ok(None),
            text => parse_duration_or_zero(text)
                .map(Some)
                .map_err(D::Error::custom),
        }
    }
}

/// Octal file modes ("0640") where "" means none, for `#[serde(with)]`.
pub mod file_mode {
    use super::*;

    /// Serializes a file mode as four octal digits, writing `None` as an empty string.
    pub fn serialize<S: Serializer>(mode: &Option<u32>, serializer: S) -> Result<S::Ok, S::Error> {
        let text = mode.map(|mode| format!("{mode:04o}")).unwrap_or_default();
        serializer.serialize_str(&text)
    }

    /// Deserializes an octal file mode, reading an empty string as `None`.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<u32>, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text.is_empty() {
            return Ok(None);
        }
        // The owner needs read and write access, because the node itself serves and removes these files.
        match u32::from_str_radix(&text, 8) {
            Ok(mode) if mode <= 0o777 && mode & 0o600 == 0o600 => Ok(Some(mode)),
            Ok(_) | Err(_) => Err(D::Error::custom(format!(
                "{text:?} is not a file mode that lets the owner read and write: use a value such as \"0640\""
            ))),
        }
    }
}
