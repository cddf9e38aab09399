//! Tests of parsing and formatting sizes and durations.

use std::time::Duration;

use glimpse_base::values::{format_duration, format_size, parse_duration, parse_size};

#[test]
fn sizes_parse_with_units() {
    for (text, bytes) in [
        ("0", 0),
        ("123", 123),
        ("7B", 7),
        ("7 Bytes", 7),
        ("1.5 TB", 3 << 39),
        ("1KiB", 1 << 10),
        ("1kb", 1 << 10),
        ("3 MB", 3 << 20),
        (" 20GiB ", 20 << 30),
        ("2t", 2 << 40),
        ("1.5TiB", 3 << 39),
        ("10Gi", 10 << 30),
        ("1 PB", 1 << 50),
        ("0.0001k", 1),
        ("64MiB/s", 64 << 20),
        ("16777215TiB", 16_777_215 << 40),
    ] {
        assert_eq!(parse_size(text), Ok(bytes), "{text}");
    }
    for text in [
        "",
        "GiB",
        "-1",
        "1.5",
        "1,5GiB",
        "1.2.3GiB",
        ".GiB",
        "100Mb/s",
        "1 XB",
        "20GiBs",
        "20iB",
        "5e",
        "1 5GiB",
        "184467440737095516155",
        "16777216TiB",
        "99999999999999999999",
    ] {
        assert!(parse_size(text).is_err(), "{text}");
    }
    for bytes in [0, 1, 1023, 1024, 1 << 20, (1 << 20) + 1, 20 << 30, u64::MAX] {
        assert_eq!(
            parse_size(&format_size(bytes)),
            Ok(bytes),
            "{}",
            format_size(bytes)
        );
    }
}

#[test]
fn durations_parse_with_units() {
    for (text, millis) in [
        ("1ms", 1),
        ("1.5s", 1500),
        ("1w", 604_800_000),
        ("7 Days", 604_800_000),
        ("1 hour 30 min", 5_400_000),
        ("1 month", 2_592_000_000),
        ("30s", 30_000),
        ("1h30m", 5_400_000),
        ("1h 30m", 5_400_000),
        ("2d", 172_800_000),
        ("1.5h", 5_400_000),
        ("1.5d", 129_600_000),
        ("0.5 years", 15_768_000_000),
        ("1y1mo1w1d", 34_819_200_000),
        ("100y", 3_153_600_000_000),
        ("0.0001s", 1),
    ] {
        let duration = Duration::from_millis(millis);
        assert_eq!(parse_duration(text), Ok(duration), "{text}");
        assert_eq!(
            parse_duration(&format_duration(duration)),
            Ok(duration),
            "{text}"
        );
    }
    for text in [
        "",
        "0s",
        "s",
        "30",
        "30 parsecs",
        "-1s",
        "0",
        "1M",
        "1,5h",
        "1h30",
        "1h ago",
        "1.5d2h",
        "19998y239976mo",
        "999999999999999999d",
    ] {
        assert!(parse_duration(text).is_err(), "{text}");
    }
}

proptest::proptest! {
    #[test]
    fn value_parsers_never_panic(text in "\\PC{0,24}") {
        let _ = parse_size(&text);
        let _ = parse_duration(&text);
    }
}
