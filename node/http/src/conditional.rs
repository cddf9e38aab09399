//! Evaluates the conditional request headers `If-Match`, `If-None-Match` and `If-Range` against entity tags, in the
//! order given by RFC 9110 13.2.2. The service sends no `Last-Modified`, so date conditions are ignored, and a date in
//! `If-Range` never matches.

use http::{HeaderMap, Method, header};

/// The result of evaluating a request's preconditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// Handle the request normally.
    Proceed,
    /// Respond with 304, because the client already has the current version.
    NotModified,
    /// Respond with 412, because a precondition failed.
    Failed,
}

/// Evaluates `If-Match` and `If-None-Match`. `current` is the resource's strong entity tag, including the quotes, or
/// `None` if the resource does not exist.
pub fn evaluate(method: &Method, headers: &HeaderMap, current: Option<&str>) -> Condition {
    if !if_match_holds(headers, current) {
        return Condition::Failed;
    }
    if etag_list_matches(headers, header::IF_NONE_MATCH, current, false) {
        return if matches!(*method, Method::GET | Method::HEAD) {
            Condition::NotModified
        } else {
            Condition::Failed
        };
    }
    Condition::Proceed
}

/// Returns true if the request has no `Range` or conditional header, and so asks for all the data regardless of its
/// entity tag.
pub fn is_unconditional(headers: &HeaderMap) -> bool {
    let conditions = [
        header::RANGE,
        header::IF_RANGE,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
    ];
    !conditions.iter().any(|name| headers.contains_key(name))
}

/// Evaluates only `If-Match`. Returns true if the header is absent or matches.
pub fn if_match_holds(headers: &HeaderMap, current: Option<&str>) -> bool {
    !headers.contains_key(header::IF_MATCH)
        || etag_list_matches(headers, header::IF_MATCH, current, true)
}

/// Returns true if `Range` should be honored: either there is no `If-Range`, or it equals the current strong entity tag
/// (RFC 9110 13.1.5).
pub(crate) fn if_range_holds(headers: &HeaderMap, current: &str) -> bool {
    let mut values = headers.get_all(header::IF_RANGE).iter();
    match (values.next(), values.next()) {
        (None, _) => true,
        (Some(value), None) => value.as_bytes().trim_ascii() == current.as_bytes(),
        (Some(_), Some(_)) => false,
    }
}

/// Returns true if the tag list in the header `name` contains `current`, or is `*` and the resource exists. A weak tag
/// never matches in a strong comparison. A malformed list is ignored from the first error onward.
fn etag_list_matches(
    headers: &HeaderMap,
    name: header::HeaderName,
    current: Option<&str>,
    strongly: bool,
) -> bool {
    let Some(current) = current else {
        return false;
    };
    headers.get_all(name).iter().any(|value| {
        let mut rest = value.as_bytes().trim_ascii();
        if rest == b"*" {
            return true;
        }
        while let Some((tag, weak, after)) = split_next_etag(rest) {
            if tag == current.as_bytes() && !(weak && strongly) {
                return true;
            }
            rest = after;
        }
        false
    })
}

/// Splits the next entity tag off a list. Returns the tag with its quotes but without `W/`, whether it is weak, and the
/// rest of the list.
fn split_next_etag(list: &[u8]) -> Option<(&[u8], bool, &[u8])> {
    let mut list = list.trim_ascii_start();
    while let [b',', rest @ ..] = list {
        list = rest.trim_ascii_start();
    }
    let (list, weak) = match list.strip_prefix(b"W/") {
        Some(rest) => (rest, true),
        None => (list, false),
    };
    let inner = list.strip_prefix(b"\"")?;
    let end = inner.iter().position(|byte| *byte == b'"')?;
    let (tag, after) = list.split_at_checked(end.checked_add(2)?)?;
    let after = after.trim_ascii_start();
    match after {
        [] => Some((tag, weak, after)),
        [b',', rest @ ..] => Some((tag, weak, rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use proptest::prelude::*;

    use super::*;

    fn headers(list: &[(header::HeaderName, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in list {
            map.append(name, HeaderValue::from_str(value).unwrap());
        }
        map
    }

    #[test]
    fn etag_preconditions_are_evaluated() {
        use Condition::{Failed, NotModified, Proceed};
        let im = header::IF_MATCH;
        let inm = header::IF_NONE_MATCH;
        let current = Some("\"a\"");
        type Row<'a> = (
            &'a [(header::HeaderName, &'a str)],
            Option<&'a str>,
            Condition,
            Condition,
        );
        let table: &[Row<'_>] = &[
            // Each row has the headers, the current tag, the result for GET and the result for PATCH.
            (&[], current, Proceed, Proceed),
            (&[(im.clone(), "\"a\"")], current, Proceed, Proceed),
            (&[(im.clone(), "\"b\"")], current, Failed, Failed),
            (&[(im.clone(), "\"b\", \"a\"")], current, Proceed, Proceed),
            (&[(im.clone(), "W/\"a\"")], current, Failed, Failed),
            (&[(im.clone(), "*")], current, Proceed, Proceed),
            (&[(im.clone(), "*")], None, Failed, Failed),
            (&[(im.clone(), "a")], current, Failed, Failed),
            (&[(inm.clone(), "\"a\"")], current, NotModified, Failed),
            (&[(inm.clone(), "W/\"a\"")], current, NotModified, Failed),
            (&[(inm.clone(), "\"b\"")], current, Proceed, Proceed),
            (
                &[(inm.clone(), "\"b\",, W/\"a\"")],
                current,
                NotModified,
                Failed,
            ),
            (&[(inm.clone(), "\"b,\"a\"")], current, Proceed, Proceed),
            (&[(inm.clone(), "*")], current, NotModified, Failed),
            (&[(inm.clone(), "*")], None, Proceed, Proceed),
            (
                &[(inm.clone(), "\"b\""), (inm.clone(), "\"a\"")],
                current,
                NotModified,
                Failed,
            ),
            // If-Match is evaluated first.
            (
                &[(im.clone(), "\"b\""), (inm.clone(), "\"a\"")],
                current,
                Failed,
                Failed,
            ),
            (
                &[(im.clone(), "\"a\""), (inm.clone(), "\"a\"")],
                current,
                NotModified,
                Failed,
            ),
        ];
        for (list, current, get, patch) in table {
            let map = headers(list);
            assert_eq!(evaluate(&Method::GET, &map, *current), *get, "GET {list:?}");
            assert_eq!(
                evaluate(&Method::HEAD, &map, *current),
                *get,
                "HEAD {list:?}"
            );
            assert_eq!(
                evaluate(&Method::PATCH, &map, *current),
                *patch,
                "PATCH {list:?}"
            );
        }
    }

    #[test]
    fn if_range_requires_strong_etag() {
        let ir = header::IF_RANGE;
        let table: &[(&[(header::HeaderName, &str)], bool)] = &[
            (&[], true),
            (&[(ir.clone(), "\"a\"")], true),
            (&[(ir.clone(), "W/\"a\"")], false),
            (&[(ir.clone(), "\"b\"")], false),
            (&[(ir.clone(), "a")], false),
            (&[(ir.clone(), "Wed, 21 Oct 2015 07:28:00 GMT")], false),
            (&[(ir.clone(), "\"a\""), (ir.clone(), "\"a\"")], false),
        ];
        for (list, holds) in table {
            assert_eq!(if_range_holds(&headers(list), "\"a\""), *holds, "{list:?}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_conditions_never_panic(
            value in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..30),
                "(W/)?\"?[a-c]?\"?[, ]{0,3}(W/)?\"?[a-c]?\"?".prop_map(String::into_bytes),
            ],
        ) {
            let Ok(value) = HeaderValue::from_bytes(&value) else { return Ok(()) };
            let mut map = HeaderMap::new();
            for name in [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_RANGE] {
                map.insert(name, value.clone());
            }
            evaluate(&Method::GET, &map, Some("\"a\""));
            if_range_holds(&map, "\"a\"");
        }
    }
}
