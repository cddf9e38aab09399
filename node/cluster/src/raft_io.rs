//! A thread that only sends and receives Raft messages. On the threads that serve transfers, a heartbeat can wait for
//! longer than an election timeout when the CPUs are overloaded.

use std::{
    cell::Cell,
    io::{self, IoSlice},
    os::fd::AsFd as _,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    runtime::{Builder, Runtime},
};
use tokio_util::task::AbortOnDropHandle;

thread_local! {
    static IS_RAFT_THREAD: Cell<bool> = const { Cell::new(false) };
}

static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("raft-io")
        .on_thread_start(|| IS_RAFT_THREAD.set(true))
        .enable_all()
        .build()
});

/// Runs `task` on that thread, or on the caller's runtime if the thread could not be started.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(match &*RUNTIME {
        Ok(runtime) => runtime.spawn(task),
        Err(_) => glimpse_base::concurrency::spawn(task),
    })
}

/// An accepted socket, whose purpose is not known yet. Only the runtime that a socket is registered with notices new
/// data, so the socket moves to the Raft thread when that first reads it.
pub(crate) struct MovableSocket {
    socket: TcpStream,
    has_moved: bool,
}

impl MovableSocket {
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            has_moved: false,
        }
    }
}

impl AsyncRead for MovableSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_moved && IS_RAFT_THREAD.get() {
            let duplicate = self.socket.as_fd().try_clone_to_owned()?;
            self.socket = TcpStream::from_std(duplicate.into())?;
            self.has_moved = true;
        }
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, sync::mpsc, time::Duration};

    use tokio::{io::AsyncReadExt as _, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn messages_arrive_while_accepting_runtime_is_blocked() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut socket = MovableSocket::new(listener.accept().await.unwrap().0);
        let (sender, received) = mpsc::channel();
        let _reading = spawn(async move { sender.send(socket.read_u8().await.unwrap()) });

        peer.write_all(&[7]).unwrap();
        // This blocks the only thread of the test's runtime.
        assert_eq!(received.recv_timeout(Duration::from_secs(60)), Ok(7));
    }
}
