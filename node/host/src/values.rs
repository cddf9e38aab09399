//! Parses and formats configuration values: sizes ("20GiB"), durations ("30s"), quotas (-1 for unlimited), optional
//! paths ("" for none) and secrets.

use std::{path::PathBuf, time::Duration};

use anyhow::anyhow;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

pub use glimpse_store::Secret;

/// Copies string slices into a vector of owned strings.
pub fn strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

/// The size units, largest first, each with its power of two. [`parse_size`] accepts further spellings.
const SIZE_UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("B", 0)];

/// Parses a size such as "20GiB", "1.5 TB" or "10Gi". The unit defaults to bytes. KB, MB, GB and TB are powers of 1024
/// too, as in Glance. A rate can be written as "64MiB/s".
pub fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text:?} is not a valid size: use a value such as \"20GiB\"");
    let text = text.trim();
    let (number, unit) = split_while(text, is_digit_or_dot);
    // "Mb/s" stays invalid, because it means bits.
    let unit = unit
        .strip_suffix("/s")
        .filter(|unit| unit.ends_with('B'))
        .unwrap_or(unit);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" if !number.contains('.') => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        "p" | "pb" | "pi" | "pib" => 50,
        _ => return Err(invalid()),
    };
    let bytes = multiply_decimal_string_rounding_up(number, 1 << shift).ok_or_else(invalid)?;
    u64::try_from(bytes).map_err(|_| format!("{text:?} is too large"))
}

fn is_digit_or_dot(c: &char) -> bool {
    c.is_ascii_digit() || *c == '.'
}

/// Multiplies a number such as "1.5" by `scale`. Rounds up, because zero turns many settings off.
fn multiply_decimal_string_rounding_up(number: &str, scale: u64) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    Some(digits.checked_mul(u128::from(scale))?.div_ceil(divisor))
}

/// Splits `text` before the first character that does not match.
fn split_while(text: &str, matches: fn(&char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c: char| !matches(&c)).unwrap_or(text.len()))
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

/// Returns the length of a duration unit in milliseconds. A month has 30 days, and a year 365.
fn duration_unit_in_millis(unit: &str) -> Option<u64> {
    const DAY: u64 = 86_400_000;
    Some(match unit.to_ascii_lowercase().as_str() {
        "ms" | "msec" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1000,
        // "M" means months in systemd and minutes elsewhere.
        "m" | "min" | "mins" | "minute" | "minutes" if unit != "M" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => DAY,
        "w" | "week" | "weeks" => 7 * DAY,
        "mo" | "month" | "months" => 30 * DAY,
        "y" | "year" | "years" => 365 * DAY,
        _ => return None,
    })
}

/// Parses a duration: one or more numbers, each with a unit, such as "1h30m", "1.5h" or "7 days". Rejects zero, which
/// is not a valid timeout.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_duration_or_zero(text).map_err(|error| error.to_string())? {
        Duration::ZERO => Err("must be longer than 0".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses a duration such as "1h30m", and also accepts zero ("0s").
fn parse_duration_or_zero(text: &str) -> anyhow::Result<Duration> {
    let invalid = || anyhow!("{text:?} is not a valid duration: use a value such as \"30s\"");
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err(invalid());
    }
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total = 0_u64;
    while !rest.is_empty() {
        let (number, tail) = split_while(rest, is_digit_or_dot);
        let (unit, tail) = split_while(tail.trim_start(), char::is_ascii_alphabetic);
        let scale = duration_unit_in_millis(unit).ok_or_else(invalid)?;
        let millis = multiply_decimal_string_rounding_up(number, scale).ok_or_else(invalid)?;
        total = u64::try_from(millis)
            .ok()
            .and_then(|part| total.checked_add(part))
            .ok_or_else(|| anyhow!("{text:?} is too long"))?;
        rest = tail.trim_start();
    }
    Ok(Duration::from_millis(total))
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
