//! Sends file data to a socket without copying, in large batches. sendfile(2) moves 64 KiB at a time and wakes the
//! client after each. splice(2) moves as much as a pipe holds, and a pipe can be larger than that.

use std::{
    cell::OnceCell,
    fs::File,
    io::{self, ErrorKind},
    os::fd::{AsFd, OwnedFd},
    sync::LazyLock,
    thread,
};

use parking_lot::Mutex;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

/// The amount that sendfile(2) moves at once. Up to this size, sendfile is used because it needs one system call
/// instead of two.
const MAX_SENDFILE_BYTES: usize = 64 << 10;

/// These take half of what Linux allows a user for all pipes by default (`fs.pipe-user-pages-soft`).
const MAX_PIPES: usize = 32;

/// Capacity of each pipe in bytes. It is the most that the kernel allows an unprivileged user by default
/// (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;

/// A pipe that is created at its first use, or `None` if that has failed.
type LazyPipe = OnceCell<Option<Pipe>>;

/// The pipes of all threads. Each must be empty when it is unlocked, because leftover bytes would be sent to the next
/// client. No thread waits for one.
static PIPES: LazyLock<Box<[Mutex<LazyPipe>]>> = LazyLock::new(|| {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (0..cores.min(MAX_PIPES))
        .map(|_| Mutex::default())
        .collect()
});

/// Returns the most file descriptors that stay open for splicing.
pub(super) fn max_open_files() -> usize {
    3 * PIPES.len()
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
    if len > MAX_SENDFILE_BYTES
        && let Some(mut place) = PIPES.iter().find_map(Mutex::try_lock)
        && let Some(pipe) = place.get_or_init(open_pipe_or_log)
    {
        let blocking = SpliceFlags::empty();
        let nonblocking = SpliceFlags::NONBLOCK;
        let buffered = splice(file, Some(&mut offset), &pipe.writer, None, len, blocking)?;
        let sent = match buffered {
            0 => Ok(0),
            _ => splice(&pipe.reader, None, socket, None, buffered, nonblocking),
        };
        if let Err(error) = pipe.drop_bytes(buffered - sent.unwrap_or(0)) {
            place.take();
            return Err(error);
        }
        return Ok(sent?);
    }
    Ok(rustix::fs::sendfile(socket, file, Some(&mut offset), len)?)
}

fn open_pipe_or_log() -> Option<Pipe> {
    let opened = Pipe::open().inspect_err(|error| {
        tracing::info!(%error, "cannot create a pipe; some cached data is sent 64 KiB at a time");
    });
    opened.ok()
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

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        os::unix::{fs::FileExt as _, net::UnixStream},
    };

    use super::*;

    #[test]
    fn threads_outnumbering_the_pipes_send_only_their_own_bytes() {
        const LENGTH: usize = PIPE_BYTES / 2;
        thread::scope(|scope| {
            for number in 0..2 * MAX_PIPES as u8 {
                scope.spawn(move || {
                    let file = tempfile::tempfile().unwrap();
                    file.write_all_at(&vec![number; LENGTH], 0).unwrap();
                    let (socket, mut client) = UnixStream::pair().unwrap();
                    socket.set_nonblocking(true).unwrap();

                    // The socket takes only a part of a pipe's bytes each time.
                    let mut offset = 0;
                    while offset < LENGTH {
                        let sent = send_file_range(&socket, &file, offset as u64, LENGTH - offset);
                        let mut received = vec![0; sent.unwrap()];
                        client.read_exact(&mut received).unwrap();
                        assert!(!received.is_empty() && received == vec![number; received.len()]);
                        offset += received.len();
                    }
                });
            }
        });
    }
}
