//! Reads and writes the `traceparent` and `tracestate` headers of W3C Trace Context. The SDK's propagator is not used,
//! because it allocates for every request and accepts IDs of the wrong length.

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::{
    SpanId, TraceFlags, TraceId,
    trace::{SpanContext, TraceState},
};

use crate::trace::{TraceContext, is_on};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// Maximum length of a `tracestate` that is kept. It is the length that the standard asks every system to propagate.
const MAX_TRACESTATE_BYTES: usize = 512;

/// The fields of a valid `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TraceParent {
    trace_id: TraceId,
    span_id: SpanId,
    pub(crate) is_sampled: bool,
}

impl TraceParent {
    /// Returns `None` if the header is missing, repeated or malformed.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(TRACEPARENT).iter();
        let (Some(value), None) = (values.next(), values.next()) else {
            return None;
        };
        let mut fields = value.to_str().ok()?.split('-');
        let mut next = |digits: usize| {
            let field = fields.next().filter(|field| field.len() == digits)?;
            let is_hex = field
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            if is_hex {
                u128::from_str_radix(field, 16).ok()
            } else {
                None
            }
        };
        let (version, trace_id, span_id, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // A later version may append fields.
        let has_extra_fields = version == 0 && fields.next().is_some();
        if version == 0xff || has_extra_fields || trace_id == 0 || span_id == 0 {
            return None;
        }
        Some(Self {
            trace_id: TraceId::from(trace_id),
            span_id: SpanId::from(u64::try_from(span_id).ok()?),
            is_sampled: flags & 1 == 1,
        })
    }

    /// Returns the remote span, with the `tracestate` of `headers` if that is valid.
    pub(crate) fn build_span_context(self, headers: &HeaderMap) -> SpanContext {
        let flags = TraceFlags::default().with_sampled(self.is_sampled);
        let state = parse_tracestate(headers).unwrap_or_default();
        SpanContext::new(self.trace_id, self.span_id, flags, true, state)
    }
}

fn parse_tracestate(headers: &HeaderMap) -> Option<TraceState> {
    let values = headers.get_all(TRACESTATE).iter();
    let values: Option<Vec<&str>> = values.map(|value| value.to_str().ok()).collect();
    let text = values?.join(",");
    if text.len() > MAX_TRACESTATE_BYTES {
        return None;
    }
    text.parse().ok()
}

/// Writes the current context into the headers of an outgoing request. Does nothing if tracing is off.
///
/// Without a current context, a client's context that is being forwarded loses its sampled flag. Otherwise the client
/// could get around this process's sampling decision at a server that trusts this process.
pub fn inject(headers: &mut HeaderMap) {
    if !is_on() {
        return;
    }
    if let Some(current) = TraceContext::current().0 {
        write_trace_headers(&current, headers);
    } else if let Some(mut forwarded) = TraceParent::from_headers(headers) {
        forwarded.is_sampled = false;
        write_trace_headers(&forwarded.build_span_context(headers), headers);
    }
}

/// Replaces the trace context in `headers`.
fn write_trace_headers(context: &SpanContext, headers: &mut HeaderMap) {
    let flag = u8::from(context.is_sampled());
    let parent = format!("00-{}-{}-0{flag}", context.trace_id(), context.span_id());
    for (name, text) in [
        (TRACEPARENT, parent),
        (TRACESTATE, context.trace_state().header()),
    ] {
        match HeaderValue::try_from(text) {
            Ok(value) if !value.is_empty() => headers.insert(name, value),
            Ok(_) | Err(_) => headers.remove(name),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "0bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";

    fn headers(parents: &[&str], states: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, values) in [(TRACEPARENT, parents), (TRACESTATE, states)] {
            for value in values {
                headers.append(&name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
        }
        headers
    }

    fn rewritten(mut headers: HeaderMap) -> HeaderMap {
        let parent = TraceParent::from_headers(&headers).unwrap();
        write_trace_headers(&parent.build_span_context(&headers), &mut headers);
        headers
    }

    #[test]
    fn valid_traceparent_is_rewritten_as_version_0() {
        for (version, rest, flags) in [
            ("00", "01", "01"),
            ("00", "00", "00"),
            ("00", "02", "00"),
            ("cc", "09-more", "01"),
        ] {
            let sent = headers(&[&format!("{version}-{IDS}-{rest}")], &["a=1", "b=2"]);
            let expected = headers(&[&format!("00-{IDS}-{flags}")], &["a=1,b=2"]);
            assert_eq!(rewritten(sent), expected);
        }
    }

    #[test]
    fn invalid_traceparent_is_ignored() {
        let valid = format!("00-{IDS}-01");
        for text in [
            String::new(),
            format!("00-{IDS}"),
            format!("00-{IDS}-1"),
            format!("00-{IDS}-+1"),
            format!("00-{IDS}-é"),
            format!("{valid}-more"),
            format!("ff-{IDS}-01"),
            valid.to_uppercase(),
            valid.replace("-0bf9", "-bf9"),
            valid.replace("00f067aa0ba902b7", &"0".repeat(16)),
            format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32)),
        ] {
            assert_eq!(
                TraceParent::from_headers(&headers(&[&text], &[])),
                None,
                "{text}"
            );
        }
        assert_eq!(
            TraceParent::from_headers(&headers(&[&valid, &valid], &[])),
            None
        );
    }

    #[test]
    fn invalid_tracestate_is_dropped_but_traceparent_kept() {
        let parent = format!("00-{IDS}-01");
        let long = format!("a={0},b={0},c={0}", "x".repeat(200));
        for state in ["no value", "A=1", "a=é", long.as_str()] {
            assert_eq!(
                rewritten(headers(&[&parent], &[state])),
                headers(&[&parent], &[])
            );
        }
    }
}
