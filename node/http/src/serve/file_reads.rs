//! A wrapper for TLS streams that reads cached data from the disk cache's files instead of through their memory map.
//!
//! Encryption reads the bytes in user space. If they are mapped from a failing disk, that read raises SIGBUS and kills
//! the process. This stream reads such bytes from their file instead, so that a disk failure is an ordinary error.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use glimpse_cache::Mappings;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::send;

/// Wraps an encrypting stream, and reads memory-mapped data from its file before writing it to that stream.
pub struct FileReads<S> {
    /// The encrypting stream.
    pub stream: S,
    /// The cache's memory mappings. Unset until the cache is open.
    pub mappings: Arc<OnceLock<Mappings>>,
}

impl<S: AsyncRead + Unpin> AsyncRead for FileReads<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FileReads<S> {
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, mappings } = &mut *self;
        match mappings.get() {
            Some(mappings) => {
                send::poll_write_avoiding_mmap_reads(Pin::new(stream), mappings, context, slices)
            }
            None => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    /// Returns true, because hyper would otherwise copy each body into its own buffer. That copy would read the cache's
    /// memory map, which raises SIGBUS if the disk fails.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
