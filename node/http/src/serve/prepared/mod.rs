//! Prepared reads: responding to a request that a connection repeats, without hyper.
//!
//! A booting guest sends the same request many times, and changes only `Range`. When a connection repeats a GET, the
//! service may offer a [`PreparedRead`] with its response. Once hyper has sent that response, the connection's task
//! takes the stream back (`handover`) and lends it to the prepared read as a [`PreparedConnection`]. That compares
//! each request with the original one, and copies each response's head from the original response (`templates`). A
//! connection keeps its last few prepared reads, so it may alternate between them. The first request that none of them
//! responds to goes to a new hyper connection on the same stream.

mod connection;
mod handover;
mod templates;

use std::{io, pin::Pin};

pub use self::connection::PreparedConnection;
pub use self::templates::{RepeatedRequest, ResponseParts};
use self::templates::{RequestTemplate, ResponseTemplate};
pub(super) use self::{connection::Offers, handover::Handover};

/// Maximum number of prepared reads that a connection keeps, and of paths whose repetitions it counts.
const MAX_READS: usize = 4;

/// Size of the buffer for incoming requests, in bytes. A longer request is parsed by hyper and is never prepared.
const READ_BUFFER: usize = 8 << 10;

/// The part of a service that responds to repetitions of one request.
pub trait PreparedRead: Send {
    /// Responds to the connection's requests for as long as it can. If [`PreparedConnection::next_request`] has
    /// returned a request that has no response when this returns, that request goes to the service as usual and this
    /// read is dropped. Otherwise it may be called again. An error closes the connection.
    fn serve<'a>(
        &'a mut self,
        connection: PreparedConnection<'a>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>>;
}

/// A prepared read, with the request and the response that it repeats.
pub(super) struct Offer {
    read: Box<dyn PreparedRead>,
    request: RequestTemplate,
    response: ResponseTemplate,
}
