//! The protocol constants for tickets, by which an edge learns that an authorization it cached may have become invalid.
//!
//! A node gives an edge a ticket with each authorization, and later reports which tickets a change has revoked. The
//! other headers here also accompany an authorized download, and serve only edges.

use http::{HeaderName, HeaderValue};

/// The header that requests a ticket (with the value `?1`) and carries it in the response.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-ticket");

/// The header that requests a continuation token (with the value `?1`), carries it in the response, and presents it in
/// a chunk request. The token lets a download continue after the caller's auth token has expired.
pub const CONTINUATION: HeaderName = HeaderName::from_static("glimpse-continuation");

/// The response header that names the caller's project beside a ticket. It is empty for a caller without a project.
pub const PROJECT: HeaderName = HeaderName::from_static("glimpse-project");

/// The response header that tells a caller who requests a ticket whether property protections can hide properties from
/// some callers (`?1`) or not (`?0`).
pub const HIDES_PROPERTIES: HeaderName = HeaderName::from_static("glimpse-hides-properties");

/// Returns the value of a boolean header (RFC 9651).
pub const fn boolean_header_value(value: bool) -> HeaderValue {
    HeaderValue::from_static(if value { "?1" } else { "?0" })
}

/// The header that carries a subscriber key beside a ticket, and presents it in a request for an event stream. Only
/// authenticated callers get the key.
pub const SUBSCRIBER: HeaderName = HeaderName::from_static("glimpse-subscriber");

/// The header with which a node tells an edge, in the response to a health check, that it takes reports from edges.
pub const EDGE_REPORTS: HeaderName = HeaderName::from_static("glimpse-edge-reports");

/// Maximum number of subscriber keys in a request for an event stream. Each has the form `SIGNATURE.PROJECT`.
pub const MAX_SUBSCRIBER_KEYS: usize = 8;

/// Maximum number of tickets that an edge may submit for one event stream. Edges rely on it.
pub const MAX_TICKETS: usize = 1024;
