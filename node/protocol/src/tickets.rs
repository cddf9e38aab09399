//! The protocol constants for tickets, by which an edge learns that an authorization it cached may have become invalid.
//!
//! A node gives an edge a ticket with each authorization, and later reports which tickets a change has revoked.

use http::HeaderName;

/// The header that requests a ticket (with the value `?1`) and carries it in the response.
pub const HEADER: HeaderName = HeaderName::from_static("glimpse-ticket");

/// Maximum number of tickets that an edge may submit for one event stream. Edges rely on it, so it is not configurable.
pub const MAX_TICKETS: usize = 1024;
