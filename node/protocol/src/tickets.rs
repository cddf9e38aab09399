//! The header and the limit of invalidation tickets.
//!
//! A node gives an edge a ticket with each authorization, and later reports which tickets a change has revoked.

use http::HeaderName;

/// The header that requests a ticket (with the value `?1`) and carries it in the response.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-ticket");

/// Maximum number of tickets per stream. It is not configurable, because edges rely on it.
pub const MAX_TICKETS: usize = 1024;
