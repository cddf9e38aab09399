//! Per-connection information for the access log: the client's address, and why the connection was lost. Every request
//! carries it as an extension. It also lets a handler send interim (1xx) responses, and learn that its client has left.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::oneshot;

/// How often a waiting request checks whether its client has left.
const PRESENCE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The client of one connection. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client(Arc<Connection>);

#[derive(Debug)]
struct Connection {
    address: IpAddr,
    /// The address as text, formatted once because every request logs it.
    address_text: String,
    opened: Instant,
    certificate: OnceLock<Vec<u8>>,
    /// True if the connection timed out because the client accepted no data.
    slow: AtomicBool,
    /// True if data to be sent could not be read from disk.
    unreadable: AtomicBool,
    /// True once the listener aborts the connections whose time to finish has ended.
    aborted: Arc<AtomicBool>,
    interim: Mutex<Option<Interim>>,
    /// True if an interim response is pending. It is an atomic because it is checked for every write.
    has_interim: AtomicBool,
    /// True once a request has had to wait, or was refused a place in a queue.
    has_queued: AtomicBool,
    /// True if the next flush must check whether the client has left.
    needs_presence_check: AtomicBool,
    /// The result of the last such check.
    has_left: AtomicBool,
}

/// An interim (1xx) response that is waiting to be sent.
#[derive(Debug)]
pub(super) struct Interim {
    /// The bytes that have not been written yet.
    pub(super) head: Bytes,
    /// Dropped once the response has been sent, which wakes the handler.
    _sent: oneshot::Sender<()>,
}

impl Client {
    pub(super) fn new(address: SocketAddr, aborted: Arc<AtomicBool>) -> Self {
        let address = address.ip().to_canonical();
        Self(Arc::new(Connection {
            address,
            address_text: address.to_string(),
            opened: Instant::now(),
            certificate: OnceLock::new(),
            slow: AtomicBool::new(false),
            unreadable: AtomicBool::new(false),
            aborted,
            interim: Mutex::default(),
            has_interim: AtomicBool::new(false),
            has_queued: AtomicBool::new(false),
            needs_presence_check: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
        }))
    }

    /// Returns when the connection was accepted, which is before its TLS handshake.
    pub fn opened(&self) -> Instant {
        self.0.opened
    }

    pub(super) fn set_certificate(&self, certificate: &[u8]) {
        self.0.certificate.get_or_init(|| certificate.to_vec());
    }

    /// Returns the certificate or raw public key that the client presented in the TLS handshake.
    pub fn certificate(&self) -> Option<&[u8]> {
        self.0.certificate.get().map(Vec::as_slice)
    }

    /// Sends an interim response, which hyper does not support. `head` is the status line and the headers, including
    /// the final empty line. The handler must await this before it returns its response, so that nothing else is being
    /// written at the same time.
    pub async fn send_interim(&self, head: String) {
        let (_sent, sent) = oneshot::channel();
        let head = head.into();
        *self.0.interim.lock() = Some(Interim { head, _sent });
        self.0.has_interim.store(true, Ordering::Release);
        // hyper's next flush writes the interim response. It does not always flush after polling the handler, so yield
        // to make it poll the connection, and flush, once more.
        tokio::task::yield_now().await;
        // No value is ever sent. Dropping the sender signals completion.
        drop(sent.await);
    }

    /// Takes the pending interim response, if there is one.
    pub(super) fn take_interim_response(&self) -> Option<Interim> {
        let is_pending = self.0.has_interim.load(Ordering::Acquire);
        is_pending.then(|| self.0.interim.lock().take()).flatten()
    }

    /// Puts back the unsent rest of an interim response. `None` means that it was sent completely.
    pub(super) fn requeue_interim_response(&self, left: Option<Interim>) {
        self.0.has_interim.store(left.is_some(), Ordering::Release);
        *self.0.interim.lock() = left;
    }

    pub(super) fn set_has_queued(&self) {
        self.0.has_queued.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_queued(&self) -> bool {
        self.0.has_queued.load(Ordering::Relaxed)
    }

    /// Waits until the client has closed or lost its connection. hyper does not notice that while the request has a
    /// body that is not being read. Only the connection's own task may call this.
    pub(crate) async fn wait_until_left(&self) {
        while !self.0.has_left.load(Ordering::Relaxed) {
            tokio::time::sleep(PRESENCE_CHECK_INTERVAL).await;
            // hyper owns the socket, so the check is part of its next flush, like an interim response.
            self.0.needs_presence_check.store(true, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }

    pub(super) fn needs_presence_check(&self) -> bool {
        self.0.needs_presence_check.load(Ordering::Relaxed)
    }

    pub(super) fn finish_presence_check(&self, has_left: bool) {
        self.0.needs_presence_check.store(false, Ordering::Relaxed);
        self.0.has_left.store(has_left, Ordering::Relaxed);
    }

    /// Returns the peer's address, which is the client's own or that of a proxy in front of this node.
    pub fn address(&self) -> IpAddr {
        self.0.address
    }

    /// Returns the peer's address as text.
    pub fn address_text(&self) -> &str {
        &self.0.address_text
    }

    /// Returns the reason why a response was not completed:
    /// - `broken`: the disk failed while data was being sent from it.
    /// - `slow`: the client accepted no data for `limits.slow_client_timeout`, or became unreachable.
    /// - `drained`: this node shut down.
    /// - `left`: any other case, in which the client is assumed to have disconnected.
    pub(crate) fn disconnect_reason(&self) -> &'static str {
        if self.0.unreadable.load(Ordering::Relaxed) {
            "broken"
        } else if self.0.slow.load(Ordering::Relaxed) {
            "slow"
        } else if self.0.aborted.load(Ordering::Relaxed) {
            "drained"
        } else {
            "left"
        }
    }

    /// Records what a socket error reveals about why the connection was lost.
    pub(super) fn record_disconnect_cause(&self, error: &io::Error) {
        // `TCP_USER_TIMEOUT` produces this error.
        if error.kind() == io::ErrorKind::TimedOut {
            self.0.slow.store(true, Ordering::Relaxed);
        }
        // Sockets never return EIO or an unexpected EOF on their own, so these come from the cache file being sent.
        let is_disk_error = Errno::from_io_error(error) == Some(Errno::IO);
        if is_disk_error || error.kind() == io::ErrorKind::UnexpectedEof {
            self.0.unreadable.store(true, Ordering::Relaxed);
            tracing::error!(%error, "cannot send cached data: reading its file failed");
        }
    }
}

/// Returns a client at `address` whose connection has not been lost.
#[cfg(test)]
pub(crate) fn client(address: &str) -> Client {
    Client::new(address.parse().unwrap(), Arc::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_errors_determine_disconnect_reason() {
        for (error, why) in [
            (io::ErrorKind::TimedOut.into(), "slow"),
            (Errno::IO.into(), "broken"),
            (io::ErrorKind::UnexpectedEof.into(), "broken"),
            (io::Error::from(Errno::PIPE), "left"),
            (Errno::CONNRESET.into(), "left"),
        ] {
            let client = client("192.0.2.1:1");
            client.record_disconnect_cause(&error);
            assert_eq!(client.disconnect_reason(), why, "{error}");
        }
    }
}
