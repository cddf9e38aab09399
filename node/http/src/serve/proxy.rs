//! Reads the PROXY protocol header, version 1 or 2, in which a load balancer names the client of a connection.
//!
//! Exactly the header is taken from the socket. TLS and HTTP then get the plain `TcpStream` without a buffer in front
//! of it, so cached data is still sent straight from its files.

use std::{io, net::SocketAddr};

use proxy_header::{Error as ParseError, ParseConfig, ProxyHeader};
use tokio::{io::AsyncReadExt as _, net::TcpStream};

/// Number of bytes that are inspected at once. A header without extensions is shorter.
const PEEK_BYTES: usize = 256;

/// Why a proxy's connection has no usable header.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error(
        "the address is in api.proxy_protocol_sources, but the connection does not begin with a valid header"
    )]
    Invalid,
    #[error("the header exceeds limits.header_size")]
    TooLarge,
    #[error("no complete header arrived within limits.header_timeout")]
    TimedOut,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Consumes the header and returns the client that it names. For `LOCAL` and `UNKNOWN`, which health checks send, the
/// client is `proxy` itself. Returns `None` if the proxy closes the connection without sending anything.
pub(super) async fn read_proxied_client_address(
    stream: &mut TcpStream,
    proxy: SocketAddr,
    max_bytes: usize,
) -> Result<Option<SocketAddr>, HeaderError> {
    let config = ParseConfig {
        include_tlvs: false,
        ..ParseConfig::default()
    };
    let mut received = Vec::new();
    loop {
        let consumed = received.len();
        if consumed >= max_bytes {
            return Err(HeaderError::TooLarge);
        }
        received.resize(max_bytes.min(consumed + PEEK_BYTES), 0);
        match stream.peek(&mut received[consumed..]).await? {
            0 if consumed == 0 => return Ok(None),
            0 => return Err(HeaderError::Invalid),
            count => received.truncate(consumed + count),
        }
        let (source, end) = match ProxyHeader::parse(&received, config) {
            Ok((header, end)) => {
                let addresses = header.proxied_address();
                (Some(addresses.map_or(proxy, |both| both.source)), end)
            }
            Err(ParseError::BufferTooShort) => (None, received.len()),
            Err(_) => return Err(HeaderError::Invalid),
        };
        let part = received.get_mut(consumed..end);
        stream.read_exact(part.ok_or(HeaderError::Invalid)?).await?;
        if source.is_some() {
            return Ok(source);
        }
    }
}
