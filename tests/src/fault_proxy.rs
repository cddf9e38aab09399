//! A TCP proxy that injects network faults between a client and a server.

use std::{
    io::{Error, ErrorKind},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// A fault that the proxy can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The connection is closed abruptly.
    Cut,
    /// The connection stays open but silently stops forwarding in one direction.
    Stall,
    /// One bit of the data is flipped.
    Flip,
    /// The server appears not to support the `OPTIONS` method. This fault ignores the byte threshold and the fault
    /// count.
    NoOptions,
}

/// A fault-injecting TCP proxy on loopback. It stops when dropped.
pub struct FaultProxy {
    port: u16,
    state: Arc<ProxyState>,
    task: JoinHandle<()>,
}

struct ProxyState {
    fault: Fault,
    after: u64,
    faults_remaining: AtomicUsize,
    bytes_forwarded: AtomicU64,
    open_connections: AtomicUsize,
    /// The total number of forwarded bytes at which all connections pause.
    pause_at: AtomicU64,
    /// A fault for all connections, and the total number of forwarded bytes at which it starts.
    outage: Mutex<Option<(Fault, u64)>>,
}

impl FaultProxy {
    /// Starts a proxy to the server at `address`. It injects the fault `times` times, each time on a connection that
    /// has carried more than `after` bytes in one direction.
    pub async fn start(address: String, fault: Fault, after: u64, times: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let state = Arc::new(ProxyState {
            fault,
            after,
            faults_remaining: AtomicUsize::new(times),
            bytes_forwarded: AtomicU64::new(0),
            open_connections: AtomicUsize::new(0),
            pause_at: AtomicU64::new(u64::MAX),
            outage: Mutex::default(),
        });
        let shared = Arc::clone(&state);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let address = address.clone();
                let state = Arc::clone(&shared);
                tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(&address).await else {
                        return;
                    };
                    state.open_connections.fetch_add(1, Ordering::SeqCst);
                    let (mut from_client, mut to_client) = client.into_split();
                    let (mut from_server, mut to_server) = server.into_split();
                    // The first error in either direction closes both connections.
                    let both = tokio::try_join!(
                        state.forward(&mut from_client, &mut to_server),
                        state.forward(&mut from_server, &mut to_client),
                    );
                    drop(both);
                    state.open_connections.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
        Self { port, state, task }
    }

    /// Returns the proxy's URL, as `http://host:port`.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the total number of bytes forwarded in both directions.
    pub fn bytes_forwarded(&self) -> u64 {
        self.state.bytes_forwarded.load(Ordering::SeqCst)
    }

    /// Returns the number of connections that are being forwarded.
    pub fn open_connections(&self) -> usize {
        self.state.open_connections.load(Ordering::SeqCst)
    }

    /// Forwards `bytes` more bytes, then injects the fault on every connection until [`FaultProxy::end_outage`] is called.
    pub fn fail_after(&self, fault: Fault, bytes: u64) {
        *self.state.outage.lock() = Some((fault, self.bytes_forwarded() + bytes));
    }

    /// Forwards about `bytes` more bytes, then pauses every connection until the next call. A pause loses no data.
    pub fn pause_after(&self, bytes: u64) {
        let total = self.bytes_forwarded().saturating_add(bytes);
        self.state.pause_at.store(total, Ordering::SeqCst);
    }

    /// Ends the outage. Connections that have already failed do not recover.
    pub fn end_outage(&self) {
        *self.state.outage.lock() = None;
    }

    /// Cancels the faults that have yet to be injected.
    pub fn cancel_remaining_faults(&self) {
        self.state.faults_remaining.store(0, Ordering::SeqCst);
    }

    /// Returns the number of faults that have yet to be injected.
    pub fn faults_remaining(&self) -> usize {
        self.state.faults_remaining.load(Ordering::SeqCst)
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ProxyState {
    async fn forward(
        &self,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
    ) -> std::io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        let mut own = 0;
        loop {
            let count = from.read(&mut buffer).await?;
            if count == 0 {
                return to.shutdown().await;
            }
            while self.bytes_forwarded.load(Ordering::SeqCst)
                >= self.pause_at.load(Ordering::SeqCst)
            {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            own += count as u64;
            if self.fault == Fault::NoOptions && buffer.starts_with(b"OPTIONS ") {
                buffer[..7].copy_from_slice(b"UNKNOWN");
            }
            let fails = own > self.after
                && self
                    .faults_remaining
                    .try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                        left.checked_sub(1)
                    })
                    .is_ok();
            let fate = match *self.outage.lock() {
                Some((fault, from)) => (self.bytes_forwarded.load(Ordering::SeqCst) >= from, fault),
                None => (fails, self.fault),
            };
            match fate {
                (true, Fault::Cut) => return Err(Error::from(ErrorKind::ConnectionAborted)),
                (true, Fault::Stall) => std::future::pending().await,
                (true, Fault::Flip) => buffer[0] ^= 1,
                (false, _) | (true, Fault::NoOptions) => {}
            }
            to.write_all(&buffer[..count]).await?;
            self.bytes_forwarded
                .fetch_add(count as u64, Ordering::SeqCst);
        }
    }
}
