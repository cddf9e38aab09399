//! Prepared reads: responding to a request that a connection repeats, without hyper.
//!
//! A booting guest sends the same request many times, and changes only `Range`. When a connection repeats a GET, the
//! service may offer a [`PreparedRead`] with its response. Once hyper has sent that response, the connection's task
//! takes the stream back (`handover`) and lends it to the prepared read as a [`PreparedConnection`]. That compares
//! each request with the original one, and copies each response's head from the original response (`templates`). The
//! first request that the prepared read does not respond to goes to a new hyper connection on the same stream.

mod connection;
mod handover;
mod templates;

use std::{io, pin::Pin};

pub use self::connection::PreparedConnection;
pub(super) use self::handover::Handover;
pub use self::templates::{RepeatedRequest, ResponseParts};
use self::templates::{RequestTemplate, ResponseTemplate};

/// The part of a service that responds to repetitions of one request.
pub trait PreparedRead: Send {
    /// Responds to the connection's requests for as long as it can. A request that has no response when this returns
    /// goes to the service as usual. An error closes the connection.
    fn serve(
        self: Box<Self>,
        connection: &mut PreparedConnection,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>>;
}

/// A prepared read, with the request and the response that it repeats.
pub(super) struct Offer {
    read: Box<dyn PreparedRead>,
    request: RequestTemplate,
    response: ResponseTemplate,
}
