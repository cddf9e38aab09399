//! Sends file data to a socket without copying, in large batches. sendfile(2) moves 64 KiB at a time and wakes the
//! client after each. splice(2) moves as much as a pipe holds, and a pipe can be larger than that.

use std::{
    cell::RefCell,
    fs::File,
    io::{self, ErrorKind},
    os::fd::{AsFd, OwnedFd},
};

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

/// The amount that sendfile(2) moves at once. Up to this size, sendfile is used because it needs one system call
/// instead of two.
const MAX_SENDFILE_BYTES: usize = 64 << 10;

/// Number of file descriptors that each thread keeps open for splicing.
pub(super) const FILES_PER_THREAD: usize = 3;

/// Capacity of each pipe in bytes. It is the most that the kernel allows an unprivileged user by default
/// (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;

thread_local! {
    /// This thread's empty pipe, if one could be created. Code that takes it must put it back only if it is empty
    /// again, because leftover bytes would be sent to the next client.
    static PIPE: RefCell<Option<Pipe>> = RefCell::new(
        Pipe::open()
            .inspect_err(|error| {
                tracing::info!(%error, "cannot create a pipe; this thread sends cached data 64 KiB at a time");
            })
            .ok(),
    );
}

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// `/dev/null`, into which the pipe is emptied when the socket accepts only part of its bytes.
    dev_null: File,
}

/// Sends up to `len` bytes of `file`, starting at `offset`, to a non-blocking socket. Returns the number sent, which is
/// 0 if the file has no data at that offset. Fails with `WouldBlock` if the socket currently accepts none.
pub(super) fn send_file_range(
    socket: impl AsFd,
    file: &File,
    mut offset: u64,
    len: usize,
) -> io::Result<usize> {
    let pipe = (len > MAX_SENDFILE_BYTES).then(|| PIPE.take()).flatten();
    let Some(pipe) = pipe else {
        return Ok(rustix::fs::sendfile(socket, file, Some(&mut offset), len)?);
    };
    let blocking = SpliceFlags::empty();
    let nonblocking = SpliceFlags::NONBLOCK;
    let buffered = splice(file, Some(&mut offset), &pipe.writer, None, len, blocking)?;
    let sent = match buffered {
        0 => Ok(0),
        _ => splice(&pipe.reader, None, socket, None, buffered, nonblocking),
    };
    pipe.drop_bytes(buffered - sent.unwrap_or(0))?;
    PIPE.replace(Some(pipe));
    Ok(sent?)
}

impl Pipe {
    fn open() -> io::Result<Self> {
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
        // This fails if the user already has too much pipe memory (`fs.pipe-user-pages-soft`).
        fcntl_setpipe_size(&writer, PIPE_BYTES)?;
        let dev_null = File::options().write(true).open("/dev/null")?;
        Ok(Self {
            reader,
            writer,
            dev_null,
        })
    }

    fn drop_bytes(&self, mut count: usize) -> io::Result<()> {
        let flags = SpliceFlags::empty();
        while count > 0 {
            match splice(&self.reader, None, &self.dev_null, None, count, flags)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                dropped => count -= dropped,
            }
        }
        Ok(())
    }
}
