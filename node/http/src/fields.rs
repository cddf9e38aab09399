//! Parses the structured field items (RFC 9651) that this service uses: booleans and non-negative integers. Parameters
//! are ignored. A header that is not a valid item of the expected type is treated as absent.

use http::{HeaderMap, HeaderName};

/// Parses a header as a boolean, `?0` or `?1`.
pub fn boolean(headers: &HeaderMap, name: &HeaderName) -> Option<bool> {
    match single_header_value(headers, name)? {
        "?0" => Some(false),
        "?1" => Some(true),
        _ => None,
    }
}

/// Parses a header as a non-negative integer of up to 15 digits.
pub fn integer(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let digits = single_header_value(headers, name)?;
    let is_valid = digits.len() <= 15 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_valid { digits.parse().ok() } else { None }
}

fn single_header_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    // RFC 9651 treats a repeated header as a list, not a single item, so ignore it.
    let is_single = values.next().is_none();
    if is_single {
        value.split(';').next().map(str::trim)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn malformed_structured_fields_are_ignored() {
        let name = HeaderName::from_static("x");
        let sent = |text| HeaderMap::from_iter([(name.clone(), HeaderValue::from_static(text))]);
        for (text, number, truth) in [
            ("0", Some(0), None),
            ("12;a=b", Some(12), None),
            (" 7 ", Some(7), None),
            ("999999999999999", Some(999_999_999_999_999), None),
            ("1000000000000000", None, None),
            ("-1", None, None),
            ("+1", None, None),
            ("1.0", None, None),
            ("1, 2", None, None),
            ("", None, None),
            ("?0", None, Some(false)),
            ("?1;why", None, Some(true)),
            ("true", None, None),
            ("?2", None, None),
        ] {
            assert_eq!(integer(&sent(text), &name), number, "{text}");
            assert_eq!(boolean(&sent(text), &name), truth, "{text}");
        }
        let mut twice = sent("?1");
        twice.append(name.clone(), HeaderValue::from_static("?1"));
        assert_eq!(boolean(&twice, &name), None);
    }
}
