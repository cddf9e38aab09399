//! Vectored writes in which large memory-mapped buffers are sent directly from their files. The kernel then uses the
//! file's pages as they are, whereas an ordinary write would copy them.

use std::{
    fs::File,
    io::{self, ErrorKind, IoSlice},
    mem::MaybeUninit,
    os::fd::AsFd,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use glimpse_cache::Mappings;
use rustix::{
    io::Errno,
    net::{SendAncillaryBuffer, SendFlags, sendmsg},
};
use tokio::io::AsyncWrite;

use super::splice;

/// Minimum size of a mapped buffer that is sent from its file. Copying a smaller one costs less than a separate system
/// call.
const MIN_FILE_SEND_BYTES: usize = 32 << 10;

/// Returns true if [`send_slices_zero_copy`] would send any of the slices from a file. It looks up each slice's file again, which
/// is cheaper than passing it a list of the results.
pub(super) fn has_file_backed_slices(mappings: &Mappings, slices: &[IoSlice<'_>]) -> bool {
    slices
        .iter()
        .any(|slice| find_backing_file(mappings, slice).is_some())
}

/// Returns the file and offset from which a slice should be sent, or `None` if it should be sent from memory.
fn find_backing_file(mappings: &Mappings, slice: &[u8]) -> Option<(Arc<File>, u64)> {
    (slice.len() >= MIN_FILE_SEND_BYTES).then(|| mappings.file_of(slice))?
}

/// Maximum number of bytes that are encrypted for one write, which is also the most that a stalled TLS connection
/// holds. Seven full TLS records fit into two of the kernel's 64 KiB segments; eight would start a third.
pub const TLS_WRITE_BYTES: usize = 7 * (16 << 10);

/// Writes a prefix of `slices` to a stream that must read the bytes itself, such as TLS, and returns the number
/// written. Data that is mapped from disk is read from its file, so that a disk failure is an error instead of a signal
/// that kills the process.
pub(super) fn poll_write_avoiding_mmap_reads(
    mut stream: Pin<&mut impl AsyncWrite>,
    mappings: &Mappings,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    // Wait until the stream's buffer is empty. It then accepts a whole write, so records are full and no byte is read
    // from a file twice.
    ready!(stream.as_mut().poll_flush(context))?;
    let mapped = |slice: &IoSlice<'_>| mappings.file_to_read(slice);
    let from = slices.iter().position(|slice| !slice.is_empty());
    let slices = &slices[from.unwrap_or(0)..];
    let Some((file, offset)) = slices.first().and_then(mapped) else {
        let end = slices.iter().position(|slice| mapped(slice).is_some());
        return stream.poll_write_vectored(context, &slices[..end.unwrap_or(slices.len())]);
    };
    poll_copy_from_file(stream, context, &file, offset, slices[0].len())
}

/// Writes at most `len` bytes of `file` to the stream. It is never inlined, because every write of the caller would
/// then have to touch the pages of this large stack frame.
#[inline(never)]
fn poll_copy_from_file(
    stream: Pin<&mut impl AsyncWrite>,
    context: &mut Context<'_>,
    file: &File,
    offset: u64,
    len: usize,
) -> Poll<io::Result<usize>> {
    let mut buffer = [MaybeUninit::<u8>::uninit(); TLS_WRITE_BYTES];
    let (data, _) = rustix::io::pread(file, &mut buffer[..len.min(TLS_WRITE_BYTES)], offset)?;
    if data.is_empty() {
        // The file is shorter than its mapping, so it has been truncated.
        return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
    }
    stream.poll_write(context, data)
}

/// Writes a prefix of `slices` to a non-blocking socket, and returns the number of bytes written. Fails with
/// `WouldBlock` if the socket currently accepts none.
pub(super) fn send_slices_zero_copy(
    socket: impl AsFd,
    mappings: &Mappings,
    slices: &[IoSlice<'_>],
) -> io::Result<usize> {
    let mut sent = 0;
    let mut rest = slices;
    while let Some((first, after)) = rest.split_first() {
        let (wanted, result) = match find_backing_file(mappings, first) {
            Some((file, offset)) => {
                rest = after;
                let wanted = first.len();
                let result = match splice::send_file_range(&socket, &file, offset, wanted) {
                    // The file is shorter than its mapping, so it has been truncated.
                    Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
                    other => other,
                };
                (wanted, result)
            }
            None => {
                let in_memory = |slice: &IoSlice<'_>| find_backing_file(mappings, slice).is_none();
                let end = rest.iter().position(|slice| !in_memory(slice));
                let (memory, after) = rest.split_at(end.unwrap_or(rest.len()));
                rest = after;
                // `MSG_MORE` holds the headers back until the first bytes of the body follow.
                let mut flags = SendFlags::NOSIGNAL;
                flags.set(SendFlags::MORE, !rest.is_empty());
                let wanted = memory.iter().map(|slice| slice.len()).sum();
                let mut nothing = SendAncillaryBuffer::default();
                let result = sendmsg(&socket, memory, &mut nothing, flags);
                (wanted, result.map_err(io::Error::from))
            }
        };

        match result {
            Ok(count) => {
                sent += count;
                if count < wanted {
                    break;
                }
            }
            // Some bytes were sent before the error, so return their count. The next write reports the error.
            Err(_) if sent > 0 => break,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INTR) => {
                rest = slices;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(sent)
}
