//! The error response that nodes and edges send, and its body in each format.

use axum::{body::Body, response::Response};
use http::{HeaderName, HeaderValue, StatusCode, header};

use crate::range::{self, RangeError};

/// The `Retry-After` value for 503 responses. It is long enough for an election to finish or a full queue to drain, and
/// short enough that a waiting user barely notices.
pub const RETRY_AFTER_SECONDS: u32 = 2;

/// An error response. `message` is shown to the client, and is escaped when rendered as HTML.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpError {
    /// The HTTP status code.
    pub status: StatusCode,
    /// The explanation shown to the client.
    pub message: String,
    /// Details that are logged but not shown to the client.
    pub cause: String,
    /// `Retry-After` in seconds (503, 429).
    pub retry_after: Option<u32>,
    /// Additional response headers, such as `Accept-Patch`, `Content-Range` or `Allow`.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Problem details (RFC 9457). If set, they are the response body regardless of `Accept`.
    pub problem: Option<serde_json::Value>,
}

impl HttpError {
    /// Creates an error with a status and a message for the client.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            cause: String::new(),
            retry_after: None,
            headers: Vec::new(),
            problem: None,
        }
    }

    /// Creates a 400 error.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 403 error.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    /// Creates a 404 error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates a 409 error.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// Creates a 503 error with `Retry-After`.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self {
            retry_after: Some(RETRY_AFTER_SECONDS),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
        }
    }

    /// Creates the 503 error for a concurrency limit that has been reached.
    pub fn busy(what: &str) -> Self {
        Self::unavailable(format!("too many {what} are in progress; try again later"))
    }

    /// Creates the 404 error for an image that does not exist or is not visible to the caller.
    pub fn no_image(id: &str) -> Self {
        Self::not_found(format!("No image found with ID {id}"))
    }

    /// Creates a 405 error with an `Allow` header.
    pub fn method_not_allowed(allow: &'static str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "")
            .with_header(header::ALLOW, HeaderValue::from_static(allow))
    }

    /// Adds a response header.
    #[must_use]
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Sets the details that are logged but not shown to the client.
    #[must_use]
    pub fn with_cause(mut self, cause: impl ToString) -> Self {
        self.cause = cause.to_string();
        self
    }

    /// Converts an invalid range request for image data of `length` bytes.
    pub(crate) fn from_range(error: RangeError, length: u64) -> Self {
        match error {
            RangeError::Several => Self::bad_request(error.to_string()),
            RangeError::Unsatisfiable => {
                Self::new(StatusCode::RANGE_NOT_SATISFIABLE, error.to_string())
                    .with_header(header::CONTENT_RANGE, range::unsatisfied_range(length))
            }
        }
    }

    /// Builds the response, choosing the body format from the request's `Accept` header.
    pub fn render(self, accept: Option<&HeaderValue>) -> Response {
        let (content_type, body) = match (&self.problem, preferred_format(accept)) {
            (Some(problem), _) => ("application/problem+json", problem.to_string()),
            (None, ErrorFormat::Plain) => {
                ("text/plain; charset=UTF-8", render_plain_text_error(&self))
            }
            (None, ErrorFormat::Html) => ("text/html; charset=UTF-8", render_html_error(&self)),
            (None, ErrorFormat::Json) => ("application/json", render_json_error(&self)),
        };
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        for (name, value) in self.headers {
            headers.append(name, value);
        }
        response
    }
}

/// The format of an error body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorFormat {
    /// An error body in plain text (`text/plain`).
    Plain,
    /// An error body in HTML (`text/html`).
    Html,
    /// An error body in JSON (`application/json`).
    Json,
}

/// Chooses the error format from `Accept`. HTML wins a tie with JSON. Plain text is used if neither is accepted or the
/// header is missing.
pub fn preferred_format(accept: Option<&HeaderValue>) -> ErrorFormat {
    let Some(accept) = accept.and_then(|value| value.to_str().ok()) else {
        return ErrorFormat::Plain;
    };
    let html = accept_header_quality(accept, "text", "html");
    let json = accept_header_quality(accept, "application", "json");
    if html > 0 && html >= json {
        ErrorFormat::Html
    } else if json > 0 {
        ErrorFormat::Json
    } else {
        ErrorFormat::Plain
    }
}

/// Returns the quality that `accept` gives a media type, in thousandths. The most specific matching range applies (RFC
/// 9110 12.5.1).
fn accept_header_quality(accept: &str, kind: &str, subtype: &str) -> u32 {
    let mut best = (0, 0);
    for range in accept.split(',') {
        let mut parts = range.split(';');
        let name = parts.next().unwrap_or_default().trim();
        let exactness = match name.split_once('/') {
            Some((k, s)) if k.eq_ignore_ascii_case(kind) && s.eq_ignore_ascii_case(subtype) => 3,
            Some((k, "*")) if k.eq_ignore_ascii_case(kind) => 2,
            Some(("*", "*")) => 1,
            _ => continue,
        };
        let weight = parts
            .filter_map(|parameter| parameter.trim().strip_prefix("q="))
            .find_map(|q| q.trim().parse::<f32>().ok())
            .map_or(1000, |q| (q.clamp(0.0, 1.0) * 1000.0) as u32);
        if exactness > best.0 {
            best = (exactness, weight);
        }
    }
    best.1
}

/// Formats a status as, for example, `404 Not Found`.
fn format_http_status(status: StatusCode) -> String {
    format!("{} {}", status.as_u16(), status_reason(status))
}

fn status_reason(status: StatusCode) -> &'static str {
    status.canonical_reason().unwrap_or("Error")
}

/// Maximum number of characters of a message to show. A message may echo client input, which can be as long as a
/// request body, and six times that after HTML escaping.
const MAX_MESSAGE_CHARS: usize = 1024;

/// Returns the error's message, truncated, or a default text for its status if the message is empty.
fn client_error_message(error: &HttpError) -> &str {
    let message = error.message.as_str();
    if !message.is_empty() {
        let end = message.char_indices().nth(MAX_MESSAGE_CHARS);
        return end.map_or(message, |(end, _)| &message[..end]);
    }
    match error.status {
        StatusCode::UNAUTHORIZED => {
            "This server could not verify that you are authorized to \
            access the document you requested."
        }
        StatusCode::FORBIDDEN => "You are not authorized to complete this action.",
        StatusCode::NOT_FOUND => "The resource could not be found.",
        StatusCode::METHOD_NOT_ALLOWED => "The method is not allowed for this resource.",
        StatusCode::NOT_IMPLEMENTED => "The method is not implemented.",
        StatusCode::INTERNAL_SERVER_ERROR => {
            "The server has either erred or is incapable of \
            performing the requested operation."
        }
        status => status_reason(status),
    }
}

fn render_plain_text_error(error: &HttpError) -> String {
    let status = format_http_status(error.status);
    format!("{status}\n\n{}\n\n   ", client_error_message(error))
}

fn render_html_error(error: &HttpError) -> String {
    let status = format_http_status(error.status);
    format!(
        "<html>\n <head>\n  <title>{status}</title>\n </head>\n <body>\n  <h1>{status}</h1>\n  \
         {}<br /><br />\n\n\n </body>\n</html>",
        escape_html(client_error_message(error))
    )
}

fn render_json_error(error: &HttpError) -> String {
    serde_json::json!({
        "message": client_error_message(error),
        "code": format_http_status(error.status),
        "title": status_reason(error.status),
    })
    .to_string()
}

fn escape_html(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#x27;"),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_for_accept(accept: &'static str) -> ErrorFormat {
        preferred_format(Some(&HeaderValue::from_static(accept)))
    }

    #[test]
    fn error_format_follows_accept_header() {
        assert_eq!(preferred_format(None), ErrorFormat::Plain);
        assert_eq!(format_for_accept(""), ErrorFormat::Plain);
        assert_eq!(format_for_accept("*/*"), ErrorFormat::Html);
        assert_eq!(format_for_accept("text/html"), ErrorFormat::Html);
        assert_eq!(
            format_for_accept("text/*;q=0.5, application/json"),
            ErrorFormat::Json
        );
        assert_eq!(format_for_accept("application/json"), ErrorFormat::Json);
        assert_eq!(
            format_for_accept("application/json, */*"),
            ErrorFormat::Html
        );
        assert_eq!(
            format_for_accept("application/json, */*;q=0.8"),
            ErrorFormat::Json
        );
        assert_eq!(format_for_accept("text/plain"), ErrorFormat::Plain);
        assert_eq!(format_for_accept("text/html;q=0, */*"), ErrorFormat::Json);
        assert_eq!(
            format_for_accept("image/png;q=x, TEXT/HTML"),
            ErrorFormat::Html
        );
    }

    #[test]
    fn html_errors_escape_client_input() {
        let error = HttpError::bad_request("<script>alert('x & \"y\"')</script>");
        let body = render_html_error(&error);
        assert!(!body.contains("<script>"), "{body}");
        assert!(body.contains("&lt;script&gt;alert(&#x27;x &amp; &quot;y&quot;&#x27;)"));
    }

    #[test]
    fn error_message_length_is_bounded() {
        let error = HttpError::bad_request("é".repeat(1 << 20));
        assert_eq!(client_error_message(&error), "é".repeat(MAX_MESSAGE_CHARS));
    }

    #[test]
    fn json_errors_have_standard_fields() {
        let error = HttpError::no_image("x\"y");
        let value: serde_json::Value = serde_json::from_str(&render_json_error(&error)).unwrap();
        assert_eq!(value["code"], "404 Not Found");
        assert_eq!(value["title"], "Not Found");
        assert_eq!(value["message"], "No image found with ID x\"y");
    }

    #[test]
    fn errors_carry_status_specific_headers() {
        let response = HttpError::method_not_allowed("GET, POST").render(None);
        assert_eq!(response.status(), 405);
        assert_eq!(response.headers()[header::ALLOW], "GET, POST");
        let response = HttpError::unavailable("").render(None);
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[header::RETRY_AFTER], "2");
    }
}
