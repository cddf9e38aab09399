//! Hand-written HTTP over a TCP socket, for requests that a proper client would not send: no headers at all, half a
//! request, or an extremely slow body.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// How long to wait for the server to send data or close the connection.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// A raw TCP connection to an HTTP server.
pub struct RawConnection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl RawConnection {
    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).await.expect("a connection");
        Self {
            stream,
            received: Vec::new(),
        }
    }

    /// Sends the bytes. Returns false if the server has closed the connection.
    pub async fn send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        self.stream.write_all(bytes.as_ref()).await.is_ok() && self.stream.flush().await.is_ok()
    }

    /// Shuts down the sending half of the connection.
    pub async fn shutdown_write(&mut self) {
        // The server may already have closed the connection.
        self.stream.shutdown().await.ok();
    }

    /// Reads a response's status line and headers. Returns `None` if the connection closes first.
    pub async fn read_head(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self
                .received
                .windows(4)
                .position(|four| four == b"\r\n\r\n")
            {
                let rest = self.received.split_off(end + 4);
                let head = std::mem::replace(&mut self.received, rest);
                return Some(String::from_utf8_lossy(&head).into_owned());
            }
            if !self.read_some().await {
                return None;
            }
        }
    }

    /// Reads a response's status line and headers, and returns its status code.
    pub async fn read_status(&mut self) -> u16 {
        let head = self.read_head().await.expect("a response");
        assert!(head.starts_with("HTTP/1.1 "), "{head}");
        head[9..12].parse().expect("a status")
    }

    /// Reads exactly `length` bytes of the body.
    pub async fn read_body(&mut self, length: usize) -> Vec<u8> {
        while self.received.len() < length {
            assert!(self.read_some().await, "the body ended early");
        }
        let rest = self.received.split_off(length);
        std::mem::replace(&mut self.received, rest)
    }

    /// Reads until the server closes the connection and returns all bytes not yet consumed.
    pub async fn read_to_end(&mut self) -> Vec<u8> {
        while self.read_some().await {}
        std::mem::take(&mut self.received)
    }

    /// Waits for the server to close the connection and returns true. Panics if a read times out.
    pub async fn wait_for_close(&mut self) -> bool {
        while self.read_some().await {}
        true
    }

    /// Pauses briefly and then reads a little, like a slow but well-behaved client. Returns false once the server has
    /// closed the connection.
    pub async fn read_slowly(&mut self) -> bool {
        tokio::time::sleep(Duration::from_millis(50)).await;
        self.read_some().await
    }

    async fn read_some(&mut self) -> bool {
        let mut buffer = [0; 16 * 1024];
        match timeout(READ_TIMEOUT, self.stream.read(&mut buffer)).await {
            Err(_) => panic!("the server neither answered nor closed within {READ_TIMEOUT:?}"),
            Ok(Ok(0) | Err(_)) => false,
            Ok(Ok(count)) => {
                self.received.extend_from_slice(&buffer[..count]);
                true
            }
        }
    }
}

/// Sends `request` verbatim and reads until the server closes the connection. Returns the status code, the lower-cased
/// status line and headers, and the body.
pub async fn exchange(address: &str, request: &str) -> (u16, String, Vec<u8>) {
    let mut connection = RawConnection::connect(address).await;
    connection.send(request).await;
    let head = connection.read_head().await.expect("an answer");
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|word| word.parse().ok())
        .expect("a status");
    (status, head.to_lowercase(), connection.read_to_end().await)
}
