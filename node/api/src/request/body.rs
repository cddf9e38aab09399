//! Detects request bodies and reads JSON bodies within size, time and memory limits.

use std::{io, sync::Arc};

use axum::body::Body;
use glimpse_config::Limits;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use serde_json::Value;
use tokio::time::timeout;

use crate::{
    ApiError, ApiResult,
    memory::{MAX_UNCOUNTED_BYTES, MemoryBudget, MemoryReservation},
    responses::with_connection_close,
    state::ApiState,
};

/// Returns whether the request has a body: a nonzero `Content-Length`, or a `Transfer-Encoding` on POST, PUT or PATCH.
pub(crate) fn request_has_body(method: &Method, headers: &HeaderMap) -> bool {
    let coded = headers.contains_key(header::TRANSFER_ENCODING)
        && matches!(*method, Method::POST | Method::PUT | Method::PATCH);
    coded
        || headers
            .get(header::CONTENT_LENGTH)
            .is_some_and(|length| length.as_bytes() != b"0")
}

/// A rejected body is still read and discarded, up to this multiple of `limits.json_body`, so that a client that sent a
/// little too much receives the error instead of a closed connection. A longer body closes the connection.
const DRAIN_LIMIT_FACTOR: usize = 8;

/// Reads the body as a JSON object or array, within `limits.json_body` and `limits.json_timeout`. Also returns its
/// memory reservation, which the caller holds while handling the request.
///
/// # Errors
/// 400 if the body is missing or not JSON, 413 if it is too large, 503 if the memory budget is exhausted, 408 if it is
/// truncated or too slow.
pub(crate) async fn read_json_body(
    request: Request<Body>,
    app: &ApiState,
) -> ApiResult<(Value, MemoryReservation)> {
    read_json_within_limits(request, &app.config.limits, &app.memory).await
}

async fn read_json_within_limits(
    request: Request<Body>,
    limits: &Limits,
    memory: &Arc<MemoryBudget>,
) -> ApiResult<(Value, MemoryReservation)> {
    if !request_has_body(request.method(), request.headers()) {
        return Err(ApiError::bad_request("Body expected in request."));
    }
    let mut reserved = memory.reservation();
    let read = read_body_within_budget(request.into_body(), limits.json_body, &mut reserved);
    let timed_out = |_| incomplete_body_error("The request body did not arrive in time.");
    let read = timeout(limits.json_timeout, read).await;
    let bytes = read.map_err(timed_out)??;
    match serde_json::from_slice(&bytes) {
        Ok(value @ (Value::Object(_) | Value::Array(_))) => Ok((value, reserved)),
        Ok(_) => Err(ApiError::bad_request(
            "Unexpected body type. Expected list/dict.",
        )),
        Err(error) => Err(ApiError::bad_request(format!(
            "Malformed JSON in request body: {error}"
        ))),
    }
}

async fn read_body_within_budget(
    mut body: Body,
    limit: usize,
    reserved: &mut MemoryReservation,
) -> ApiResult<Vec<u8>> {
    let announced = body.size_hint().exact();
    let announced = announced.and_then(|bytes| usize::try_from(bytes).ok());
    let mut bytes = Vec::new();
    let mut length = 0_usize;
    let mut refused = None;
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(body_read_error)?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        length = length.saturating_add(data.len());
        if refused.is_none() {
            refused = append_within_budget(&mut bytes, &data, announced, limit, reserved).err();
        }
        if refused.is_some() {
            // The body is rejected, so free the buffer and its memory reservation while the rest is discarded.
            bytes = Vec::new();
            reserved.resize(0)?;
            if length > limit.saturating_mul(DRAIN_LIMIT_FACTOR) {
                break;
            }
        }
    }
    refused.map_or(Ok(bytes), Err)
}

/// Appends `data`, reserving memory from the budget before allocating it. A large body of known length is allocated in
/// one step, because the budget does not account for buffers left behind by reallocation.
fn append_within_budget(
    bytes: &mut Vec<u8>,
    data: &[u8],
    announced: Option<usize>,
    limit: usize,
    reserved: &mut MemoryReservation,
) -> ApiResult<()> {
    let length = bytes.len().saturating_add(data.len());
    if length > limit {
        return Err(ApiError::too_large(format!(
            "The request body is larger than {limit} bytes."
        )));
    }
    if length > bytes.capacity() {
        let doubled = bytes.capacity().saturating_mul(2);
        let announced = if length > MAX_UNCOUNTED_BYTES {
            announced
        } else {
            None
        };
        let wanted = announced.unwrap_or(doubled);
        let capacity = length.max(wanted).min(limit);
        reserved.resize(capacity)?;
        bytes.reserve_exact(capacity - bytes.len());
    }
    bytes.extend_from_slice(data);
    Ok(())
}

/// Maps a body read error to 400 for malformed framing or 408 for a truncated body. Both close the connection.
fn body_read_error(error: axum::Error) -> ApiError {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(&error);
    while let Some(error) = cause {
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        // hyper reports an invalid or overlong chunk header with one of these two error kinds.
        if let Some(io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData) = kind {
            let malformed = ApiError::bad_request("The chunks of the request body are malformed.");
            return with_connection_close(malformed);
        }
        cause = error.source();
    }
    incomplete_body_error("The request body ended before it was complete.")
}

/// Builds a 408 that closes the connection without waiting for the rest of the body.
fn incomplete_body_error(message: &str) -> ApiError {
    with_connection_close(ApiError::new(StatusCode::REQUEST_TIMEOUT, message))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{StreamExt, stream};
    use http::HeaderValue;

    use super::*;

    /// Reads a JSON body with an ample memory budget.
    async fn read_with_limits(request: Request<Body>, limits: &Limits) -> Result<Value, ApiError> {
        let read = read_json_within_limits(request, limits, &MemoryBudget::new(64 << 20)).await;
        read.map(|(value, _)| value)
    }

    fn limits(json_body: usize) -> Limits {
        Limits {
            json_body,
            ..Limits::default()
        }
    }

    async fn read_test_body(body: &'static str, limit: usize) -> Result<Value, u16> {
        let request = Request::post("/")
            .header(header::CONTENT_LENGTH, body.len())
            .body(Body::from(body))
            .unwrap();
        read_with_limits(request, &limits(limit))
            .await
            .map_err(|error| error.status.as_u16())
    }

    #[tokio::test]
    async fn scalar_json_bodies_are_rejected() {
        assert_eq!(read_test_body("{}", 10).await, Ok(serde_json::json!({})));
        assert_eq!(read_test_body("[]", 10).await, Ok(serde_json::json!([])));
        for text in ["", "1", "\"x\"", "null", "{", "{} x", "\u{0}"] {
            assert_eq!(read_test_body(text, 10).await, Err(400), "{text}");
        }
    }

    #[tokio::test]
    async fn oversized_body_gets_413() {
        assert!(read_test_body("[1,2,3,4,5]", 11).await.is_ok());
        assert_eq!(read_test_body("[1,2,3,4,5]", 10).await, Err(413));
    }

    #[tokio::test]
    async fn chunked_body_is_assembled_within_limit() {
        let pieces = |count: usize| {
            let pieces =
                (0..count).map(|at| Ok::<_, std::io::Error>(if at == 0 { "[1" } else { ",1" }));
            let end = std::iter::once(Ok("]"));
            Request::post("/")
                .header(header::TRANSFER_ENCODING, "chunked")
                .body(Body::from_stream(stream::iter(pieces.chain(end))))
                .unwrap()
        };
        let read = read_with_limits(pieces(5), &limits(11)).await.unwrap();
        assert_eq!(read, serde_json::json!([1, 1, 1, 1, 1]));
        assert_eq!(
            read_with_limits(pieces(6), &limits(11))
                .await
                .unwrap_err()
                .status,
            413
        );
        assert_eq!(
            read_with_limits(pieces(1_000_000), &limits(11))
                .await
                .unwrap_err()
                .status,
            413
        );
    }

    #[tokio::test]
    async fn bodies_respect_memory_budget() {
        let memory = MemoryBudget::new(4 * MAX_UNCOUNTED_BYTES);
        let limits = limits(4 * MAX_UNCOUNTED_BYTES);
        let piece = || Ok::<_, io::Error>(vec![b' '; 2 * MAX_UNCOUNTED_BYTES - 1]);
        let request = |body| {
            Request::post("/")
                .header(header::TRANSFER_ENCODING, "chunked")
                .body(body)
                .unwrap()
        };
        // A body that stalls keeps the reservation for what it has sent so far.
        let begun = stream::iter([piece(), piece()]).chain(stream::pending());
        let standing = read_json_within_limits(request(Body::from_stream(begun)), &limits, &memory);
        let mut standing = Box::pin(standing);
        assert!(futures_util::poll!(&mut standing).is_pending());
        let held = memory.held();
        assert!(held >= 3 * MAX_UNCOUNTED_BYTES as u64, "{held}");
        // Another large body is read to its end and rejected, but a small one is accepted.
        let large = stream::iter([piece(), Ok(b"{}".to_vec())]);
        let error = read_json_within_limits(request(Body::from_stream(large)), &limits, &memory)
            .await
            .unwrap_err();
        assert_eq!(error.status, 503);
        assert!(error.retry_after.is_some());
        assert_eq!(memory.held(), held);
        let small = read_json_within_limits(request(Body::from("{}")), &limits, &memory).await;
        assert_eq!(small.unwrap().0, serde_json::json!({}));
        drop(standing);
        assert_eq!(memory.held(), 0);
        let large = stream::iter([piece(), Ok(b"{}".to_vec())]);
        let read =
            read_json_within_limits(request(Body::from_stream(large)), &limits, &memory).await;
        // The reservation lasts until the result is dropped.
        assert!(memory.held() > 0);
        drop(read.unwrap());
        assert_eq!(memory.held(), 0);
    }

    #[tokio::test]
    async fn truncated_request_body_gets_408() {
        let cut = stream::iter([Ok("["), Err(std::io::Error::other("reset by peer"))]);
        let request = Request::post("/")
            .header(header::TRANSFER_ENCODING, "chunked")
            .body(Body::from_stream(cut))
            .unwrap();
        assert_eq!(
            read_with_limits(request, &limits(11))
                .await
                .unwrap_err()
                .status,
            408
        );
    }

    #[tokio::test]
    async fn malformed_chunked_encoding_gets_400() {
        for (kind, status) in [
            (io::ErrorKind::InvalidInput, 400),
            (io::ErrorKind::InvalidData, 400),
            (io::ErrorKind::UnexpectedEof, 408),
            (io::ErrorKind::ConnectionReset, 408),
        ] {
            let bad = stream::iter([Ok("["), Err(io::Error::new(kind, "chunk"))]);
            let request = Request::post("/")
                .header(header::TRANSFER_ENCODING, "chunked")
                .body(Body::from_stream(bad))
                .unwrap();
            assert_eq!(
                read_with_limits(request, &limits(11))
                    .await
                    .unwrap_err()
                    .status,
                status
            );
        }
    }

    #[tokio::test]
    async fn stalled_body_gets_408() {
        let slow = stream::pending::<Result<&str, std::io::Error>>();
        let request = Request::post("/")
            .header(header::TRANSFER_ENCODING, "chunked")
            .body(Body::from_stream(slow))
            .unwrap();
        let limits = Limits {
            json_timeout: Duration::from_millis(10),
            ..limits(11)
        };
        let error = read_with_limits(request, &limits).await.unwrap_err();
        assert_eq!(error.status, 408);
        assert_eq!(
            error.headers,
            [(header::CONNECTION, HeaderValue::from_static("close"))]
        );
    }

    #[test]
    fn body_detection_depends_on_method() {
        let mut headers = HeaderMap::new();
        assert!(!request_has_body(&Method::POST, &headers));
        headers.insert(header::TRANSFER_ENCODING, "chunked".parse().unwrap());
        assert!(request_has_body(&Method::POST, &headers));
        assert!(!request_has_body(&Method::DELETE, &headers));
        headers.clear();
        headers.insert(header::CONTENT_LENGTH, "0".parse().unwrap());
        assert!(!request_has_body(&Method::GET, &headers));
        headers.insert(header::CONTENT_LENGTH, "7".parse().unwrap());
        assert!(request_has_body(&Method::GET, &headers));
    }
}
