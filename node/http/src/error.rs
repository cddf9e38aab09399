//! The single place where errors are mapped to HTTP status codes and response bodies.

use axum::{body::Body, response::Response};
use glimpse_protocol::{attribute::AttributeError, list_query::BadQuery};
use glimpse_registry::{Error as RegistryError, outcome::Rejection};
use glimpse_replication::Unavailable;
use glimpse_store::StoreError;
use http::{HeaderName, HeaderValue, StatusCode, header};

use crate::range::{self, RangeError};

/// The `Retry-After` value for 503 responses. It is long enough for an election to finish or a full queue to drain, and
/// short enough that a waiting user barely notices.
pub const RETRY_AFTER_SECONDS: u32 = 2;

/// An error response. `message` is shown to the client, and is escaped when rendered as HTML.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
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

/// An error whose HTTP response may name the image that the request was about.
pub trait ImageError {
    /// Returns the response for the image with this id.
    fn for_image(self, id: &str) -> ApiError;
}

impl ApiError {
    /// Creates the 412 error for a request whose preconditions, such as `If-Match`, do not hold for the current record.
    pub fn record_changed() -> Self {
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            "The record has changed and does not match the request's preconditions. Fetch it again and retry.",
        )
    }

    /// Converts the error of a failed upload to the image `id`.
    pub fn from_upload(error: impl ImageError, id: &str) -> Self {
        error.for_image(id)
    }

    /// The released name of [`Self::from_upload`].
    #[deprecated = "use `from_upload`"]
    pub fn of_upload(error: impl ImageError, id: &str) -> Self {
        Self::from_upload(error, id)
    }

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

    /// Creates a 413 error.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, message)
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

    /// Converts a registry error. If the registry rejected a change of the image's status, the HTTP status is
    /// `refused`: callers pass 409 for an upload, 403 for deactivation or reactivation, and 400 for a delete.
    pub fn from_status_change(error: RegistryError, refused: StatusCode) -> Self {
        let is_status_change = matches!(
            error,
            RegistryError::Rejected(Rejection::ForbiddenMove { .. })
        );
        let mut converted = Self::from(error);
        if is_status_change {
            converted.status = refused;
        }
        converted
    }

    /// The released name of [`Self::from_status_change`].
    #[deprecated = "use `from_status_change`"]
    pub fn moving(error: RegistryError, refused: StatusCode) -> Self {
        Self::from_status_change(error, refused)
    }

    /// Converts an invalid range request for image data of `length` bytes.
    pub fn from_range(error: RangeError, length: u64) -> Self {
        match error {
            RangeError::Several => Self::bad_request(error.to_string()),
            RangeError::Unsatisfiable => {
                Self::new(StatusCode::RANGE_NOT_SATISFIABLE, error.to_string())
                    .with_header(header::CONTENT_RANGE, range::unsatisfied_range(length))
            }
        }
    }

    /// The released name of [`Self::from_range`].
    #[deprecated = "use `from_range`"]
    pub fn of_range(error: RangeError, length: u64) -> Self {
        Self::from_range(error, length)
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

impl From<RegistryError> for ApiError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Rejected(rejection) => rejection.into(),
            RegistryError::Unavailable(Unavailable::TooLarge { .. }) => {
                Self::too_large(error.to_string())
            }
            RegistryError::Unavailable(
                Unavailable::Overloaded
                | Unavailable::NoLeader
                | Unavailable::Full
                | Unavailable::Timeout
                | Unavailable::Stopped(_),
            ) => Self::unavailable(error.to_string()),
            RegistryError::Unavailable(Unavailable::Away(cause)) => {
                Self::unavailable("The database is unavailable; try again later").with_cause(cause)
            }
            RegistryError::Fault(fault) => {
                tracing::error!(error = %fault, "the registry failed");
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "")
            }
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let status = match &rejection {
            Rejection::ImageNotFound
            | Rejection::MemberNotFound
            | Rejection::TagNotFound
            | Rejection::TaskNotFound
            | Rejection::NamespaceNotFound
            | Rejection::DefinitionNotFound => StatusCode::NOT_FOUND,
            // Handlers retry a version conflict themselves unless the request has a precondition, so respond with 412.
            Rejection::VersionConflict { .. } => return Self::record_changed(),
            Rejection::IdTaken
            | Rejection::ForbiddenMove { .. }
            | Rejection::UploadAlive
            | Rejection::ImportLocked
            | Rejection::TaskEnded
            | Rejection::TaskLost
            | Rejection::TaskCancelled
            | Rejection::StoreLeaving(_)
            | Rejection::NodeNotFound
            | Rejection::NodeNameTaken
            | Rejection::NodeRemoved
            | Rejection::NodeHasOtherDisk
            | Rejection::DutyHeld
            | Rejection::NodeTooOld
            | Rejection::Collides(_)
            | Rejection::NamespaceExists
            | Rejection::DefinitionExists { .. }
            | Rejection::MemberExists => StatusCode::CONFLICT,
            Rejection::Protected
            | Rejection::FormatsFrozen
            | Rejection::NotShared
            | Rejection::LastLocation
            | Rejection::NamespaceProtected => StatusCode::FORBIDDEN,
            Rejection::FormatsUnset | Rejection::StoreHolds(_) | Rejection::Unstorable(_) => {
                StatusCode::BAD_REQUEST
            }
            Rejection::TooManyTasks => return Self::busy("tasks"),
            Rejection::StorageQuota { .. } | Rejection::CountQuota { .. } => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            Rejection::UploadLost => StatusCode::GONE,
            Rejection::Closed => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, rejection.to_string())
    }
}

/// Converts the error of a write to a store. Failed reads never get here, because downloads try another location and
/// report only that the data is unavailable. `NotFound` therefore means that the store's directory is gone: a 500.
impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let message = error.to_string();
        match error {
            StoreError::Exists | StoreError::InUse => Self::conflict(message),
            StoreError::Full | StoreError::KeptFree => Self::too_large(message),
            StoreError::Denied(_) | StoreError::Unavailable(_) => Self::unavailable(message),
            StoreError::Unsupported(_) => Self::new(StatusCode::GONE, message),
            StoreError::BadLocation => Self::bad_request(message),
            StoreError::NotFound | StoreError::Damaged(_) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
            }
        }
    }
}

impl From<AttributeError> for ApiError {
    fn from(invalid: AttributeError) -> Self {
        let status = match &invalid {
            AttributeError::ReadOnly(_)
            | AttributeError::Reserved(_)
            | AttributeError::FormatsFrozen(_)
            | AttributeError::NotRemovable(_) => StatusCode::FORBIDDEN,
            AttributeError::Schema { .. }
            | AttributeError::KeyLength(_)
            | AttributeError::WideCharacter => StatusCode::BAD_REQUEST,
            AttributeError::Present(_) | AttributeError::Absent(_) => StatusCode::CONFLICT,
            AttributeError::Quota { .. } | AttributeError::Length { .. } => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
        };
        Self::new(status, invalid.to_string())
    }
}

impl From<BadQuery> for ApiError {
    fn from(bad: BadQuery) -> Self {
        Self::bad_request(bad.to_string())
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
fn client_error_message(error: &ApiError) -> &str {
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

fn render_plain_text_error(error: &ApiError) -> String {
    let status = format_http_status(error.status);
    format!("{status}\n\n{}\n\n   ", client_error_message(error))
}

fn render_html_error(error: &ApiError) -> String {
    let status = format_http_status(error.status);
    format!(
        "<html>\n <head>\n  <title>{status}</title>\n </head>\n <body>\n  <h1>{status}</h1>\n  \
         {}<br /><br />\n\n\n </body>\n</html>",
        escape_html(client_error_message(error))
    )
}

fn render_json_error(error: &ApiError) -> String {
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
        let error = ApiError::bad_request("<script>alert('x & \"y\"')</script>");
        let body = render_html_error(&error);
        assert!(!body.contains("<script>"), "{body}");
        assert!(body.contains("&lt;script&gt;alert(&#x27;x &amp; &quot;y&quot;&#x27;)"));
    }

    #[test]
    fn error_message_length_is_bounded() {
        let error = ApiError::bad_request("é".repeat(1 << 20));
        assert_eq!(client_error_message(&error), "é".repeat(MAX_MESSAGE_CHARS));
    }

    #[test]
    fn json_errors_have_standard_fields() {
        let error = ApiError::no_image("x\"y");
        let value: serde_json::Value = serde_json::from_str(&render_json_error(&error)).unwrap();
        assert_eq!(value["code"], "404 Not Found");
        assert_eq!(value["title"], "Not Found");
        assert_eq!(value["message"], "No image found with ID x\"y");
    }

    #[test]
    fn errors_carry_status_specific_headers() {
        let response = ApiError::method_not_allowed("GET, POST").render(None);
        assert_eq!(response.status(), 405);
        assert_eq!(response.headers()[header::ALLOW], "GET, POST");
        let response =
            ApiError::from(RegistryError::Unavailable(Unavailable::NoLeader)).render(None);
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[header::RETRY_AFTER], "2");
    }

    #[test]
    fn refused_transition_uses_given_http_status() {
        use glimpse_registry::status::Status;
        let refusal = || {
            RegistryError::Rejected(Rejection::ForbiddenMove {
                from: Status::Queued,
                to: Status::Deactivated,
            })
        };
        assert_eq!(ApiError::from(refusal()).status, 409);
        assert_eq!(
            ApiError::from_status_change(refusal(), StatusCode::FORBIDDEN).status,
            403
        );
        let other = RegistryError::Rejected(Rejection::ImageNotFound);
        assert_eq!(
            ApiError::from_status_change(other, StatusCode::FORBIDDEN).status,
            404
        );
    }
}
