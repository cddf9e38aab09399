//! Keeps responses to peers moving while this node's clients fill its link.
//!
//! If the network device's queue refuses a packet of a connection that has none in flight, Linux tries again only after
//! 200 ms or more. Running downloads take all the room in the meantime, so a chunk that a peer's clients wait for can
//! take many seconds. Trying again sooner gives the peers their share. Congestion control still applies.

use std::{io, pin::Pin, task::Context, time::Duration};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::{
    net::TcpStream,
    time::{Sleep, sleep},
};

/// The pause between attempts. A link with room has sent a response by then.
const INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of attempts after the last write. It ends them if the peer has stopped reading.
const MAX_ATTEMPTS: u32 = 1000;
/// A smaller write finds room in a full queue.
const MIN_WRITE_BYTES: usize = 8 << 10;

/// The state of one socket. Whoever waits to read or write the socket must also call [`Self::poll`].
#[derive(Default)]
pub(crate) struct SendRetry {
    timer: Option<Pin<Box<Sleep>>>,
    attempts_left: u32,
}

impl SendRetry {
    /// Records that the socket has accepted `bytes`.
    pub(crate) fn record_write(&mut self, bytes: usize) {
        if bytes >= MIN_WRITE_BYTES {
            self.attempts_left = MAX_ATTEMPTS;
        }
    }

    /// Makes an attempt if one is due, and arranges to wake the task for the next.
    pub(crate) fn poll(&mut self, socket: &TcpStream, context: &mut Context<'_>) {
        while self.attempts_left > 0 {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(INTERVAL)));
            if timer.as_mut().poll(context).is_pending() {
                return;
            }
            self.timer = None;
            self.attempts_left -= 1;

            // Setting this option flushes the socket, even if it was already set (tcp(7)).
            let is_unsent = socket
                .set_nodelay(true)
                .and_then(|()| has_unsent_data(socket));
            if !is_unsent.unwrap_or(false) {
                self.attempts_left = 0;
            }
        }
    }
}

fn has_unsent_data(socket: &TcpStream) -> io::Result<bool> {
    // With a limit of one byte, a socket is writable only if it has sent everything. 0 restores the system's limit.
    SockRef::from(socket).set_tcp_notsent_lowat(1)?;
    let writable = poll(
        &mut [PollFd::new(socket, PollFlags::OUT)],
        Some(&Timespec::default()),
    );
    SockRef::from(socket).set_tcp_notsent_lowat(0)?;
    Ok(writable? == 0)
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, task::Poll};

    use tokio::{io::AsyncReadExt as _, net::TcpListener};

    use super::*;

    /// Waits for the next attempt, and returns whether another will follow.
    async fn attempt(retry: &mut SendRetry, socket: &TcpStream) -> bool {
        let before = retry.attempts_left;
        poll_fn(|context| {
            retry.poll(socket, context);
            if retry.attempts_left == before {
                return Poll::Pending;
            }
            Poll::Ready(retry.attempts_left > 0)
        })
        .await
    }

    #[tokio::test]
    async fn attempt_sends_data_that_the_kernel_holds_back() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        // Corked data waits for the same timer as a refused packet.
        SockRef::from(&socket).set_tcp_cork(true).unwrap();
        let written = SockRef::from(&socket).send(&[0; MIN_WRITE_BYTES]).unwrap();

        let mut retry = SendRetry::default();
        retry.record_write(written);
        assert!(!attempt(&mut retry, &socket).await);
    }

    #[tokio::test]
    async fn attempts_continue_until_everything_is_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        let mut written = 0;
        while let Ok(bytes) = SockRef::from(&socket).send(&[0; MIN_WRITE_BYTES]) {
            written += bytes;
        }

        let mut retry = SendRetry::default();
        retry.record_write(written);
        assert!(attempt(&mut retry, &socket).await);

        peer.read_exact(&mut vec![0; written]).await.unwrap();
        assert!(!attempt(&mut retry, &socket).await);
    }
}
