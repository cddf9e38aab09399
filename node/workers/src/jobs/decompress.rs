//! Expands compressed data and archives on a blocking thread, piece by piece.
//!
//! This module limits the expansion ratio, the number of layers and their memory. The caller limits time and size, and
//! stops the thread by dropping the receiver.

mod archive;
mod codec;
mod content;
mod selector;

use std::{
    cell::Cell,
    fs::File,
    io::{self, Cursor, Read},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, mpsc},
};

pub(super) use self::{codec::Codec, content::Content};
use self::{
    codec::{Decoder, Memory},
    content::MAGIC_BYTES,
};
use super::{JobFailure, job_failure};

const PIECE_BYTES: u64 = 1 << 20;
const MAX_QUEUED_PIECES: usize = 2;
/// The expansion ratio limit applies only above this output size, because a small disk may be nearly all zeros.
const RATIO_FREE_BYTES: u64 = 64 << 20;
/// Maximum nesting of compression and archives. This is enough for a compressed disk in a compressed tar archive.
const MAX_LAYERS: usize = 3;

/// Lets one file at a time have several large decoders. Every other file has at most one, and two small ones.
static SEVERAL_LARGE_DECODERS: Semaphore = Semaphore::const_new(1);
/// The same for the content codings of downloads. It is separate, so that no file waits for a slow server.
static SEVERAL_LARGE_CODINGS: Semaphore = Semaphore::const_new(1);

/// Receives data piece by piece from the thread that reads or decompresses it. An error is the last item, and is a
/// message for the user.
pub(super) type Pieces = mpsc::Receiver<Result<Bytes, JobFailure>>;
/// The body of an HTTP response. An error is a message for the user.
pub(super) type Body<'a> = BoxStream<'a, Result<Bytes, JobFailure>>;

/// Reads a file on a blocking thread without decompressing it.
pub(super) fn stream_file(path: PathBuf) -> Pieces {
    spawn_decoder(Arc::default(), 0, u64::MAX, move |worker| {
        worker.send_all(&mut File::open(path)?)
    })
}

/// Removes every layer of compression and archiving from a file of `size` bytes. A `max_ratio` of 0 means no limit.
/// An archive fails at once if it declares a disk of more than `max_size` bytes.
pub(super) fn decompress_file(path: PathBuf, size: u64, max_ratio: u64, max_size: u64) -> Pieces {
    spawn_decoder(
        Arc::new(AtomicU64::new(size)),
        max_ratio,
        max_size,
        move |worker| {
            match worker.unpack_file(&path, Memory::Small) {
                Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {}
                outcome => return outcome,
            }

            // A decoder's limit cannot be raised while it runs, so start again.
            let _permit = Handle::current().block_on(async {
                tokio::select! {
                    permit = SEVERAL_LARGE_DECODERS.acquire() => permit.map_err(io::Error::other),
                    () = worker.sender.closed() => Err(io::Error::from(io::ErrorKind::BrokenPipe)),
                }
            })?;
            worker.unpack_file(&path, Memory::Large)
        },
    )
}

/// Decodes an HTTP body's `Content-Encoding`. Each codec's output is limited to `max_ratio` times the bytes received.
pub(super) fn decode_content_encoding<'a>(
    body: Body<'a>,
    codecs: &[Codec],
    max_ratio: u64,
) -> Body<'a> {
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    let mut body: Body<'a> = body
        .inspect_ok(move |piece| {
            counter.fetch_add(piece.len() as u64, Ordering::Relaxed);
        })
        .boxed();

    // A body cannot be read again, so the limits are chosen before it is known what the data needs.
    let is_nested = codecs
        .iter()
        .filter(|codec| codec.has_large_window())
        .count()
        > 1;
    let permit = is_nested.then(|| SEVERAL_LARGE_CODINGS.try_acquire());
    let memory = match &permit {
        None | Some(Ok(_)) => Memory::Large,
        Some(Err(_)) => Memory::Small,
    };
    for codec in codecs {
        body = decompress_body_layer(body, *codec, memory, Arc::clone(&received), max_ratio);
    }
    stream::poll_fn(move |context| {
        let _permit = &permit;
        body.poll_next_unpin(context)
    })
    .boxed()
}

fn decompress_body_layer(
    mut body: Body<'_>,
    codec: Codec,
    memory: Memory,
    received: Arc<AtomicU64>,
    max_ratio: u64,
) -> Body<'_> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_PIECES);
    let mut output = spawn_decoder(received, max_ratio, u64::MAX, move |worker| {
        let input = ChannelReader {
            receiver,
            piece: Bytes::new(),
        };
        worker.send_all(&mut Decoder::new(codec, memory, input)?)
    });
    // Feeds the body to the decoder thread. Resolves to the body's error, if there is one.
    let feed = async move {
        loop {
            let piece = match body.next().await? {
                Ok(piece) => piece,
                Err(error) => return Some(Err::<Bytes, JobFailure>(error)),
            };
            sender.send(piece).await.ok()?;
        }
    };
    let errors = stream::once(feed).filter_map(future::ready);
    let pieces = stream::poll_fn(move |context| output.poll_recv(context));
    stream::select(errors, pieces).boxed()
}

fn spawn_decoder(
    input_bytes: Arc<AtomicU64>,
    max_ratio: u64,
    max_size: u64,
    work: impl FnOnce(&DecompressThread) -> io::Result<()> + Send + 'static,
) -> Pieces {
    let (sender, pieces) = mpsc::channel(MAX_QUEUED_PIECES);
    let worker = DecompressThread {
        sender,
        input_bytes,
        max_ratio,
        max_size,
        sent_bytes: Cell::new(0),
    };
    glimpse_base::concurrency::spawn_blocking(move || {
        // Turn a decoder's panic into an error, or the closed channel would look like the end of the data.
        let outcome = catch_unwind(AssertUnwindSafe(|| work(&worker)));
        if let Err(error) = outcome.unwrap_or_else(|_| Err(io::Error::other("the decoder failed")))
        {
            worker
                .sender
                .blocking_send(Err(io_error_to_job_failure(&error)))
                .ok();
        }
    });
    pieces
}

/// The state of the thread that produces [`Pieces`].
struct DecompressThread {
    sender: mpsc::Sender<Result<Bytes, JobFailure>>,
    /// The size of the compressed file, or the number of bytes received so far.
    input_bytes: Arc<AtomicU64>,
    max_ratio: u64,
    /// The largest size that an archive may declare for its disk.
    max_size: u64,
    sent_bytes: Cell<u64>,
}

impl DecompressThread {
    /// Sends the disk inside a file to the receiver. `inner_memory` limits the decoders inside a large one.
    fn unpack_file(&self, path: &Path, inner_memory: Memory) -> io::Result<()> {
        let mut file = File::open(path)?;
        let head = read_at_most(&mut file, MAGIC_BYTES)?;
        if Content::from_magic(&head) == Content::Zip {
            // The archive's own decoder may have a window of 128 MiB.
            return archive::extract_disk_from_zip(&file, &mut |disk, size| {
                self.check_declared_size(size)?;
                self.unpack_nested_layers(disk, 1, inner_memory, inner_memory)
            });
        }
        let mut input = Cursor::new(head).chain(file);
        self.unpack_nested_layers(&mut input, 0, Memory::Large, inner_memory)
    }

    /// Decompresses or unarchives `input` and sends the disk inside it to the receiver. `layers` counts the layers of
    /// compression and archiving that were already removed to get `input`, and `memory` is what they have left.
    fn unpack_nested_layers(
        &self,
        input: &mut dyn Read,
        layers: usize,
        memory: Memory,
        inner_memory: Memory,
    ) -> io::Result<()> {
        let mut input = self.limit_expansion_ratio(input);
        let head = read_at_most(&mut input, MAGIC_BYTES)?;
        let content = Content::from_magic(&head);
        let mut input = Cursor::new(head).chain(input);

        match content {
            Content::Plain | Content::BootFile => self.send_all(&mut input),
            Content::Unsupported(name) => Err(user_facing_io_error(format!(
                "The data is compressed with {name}, which image_decompression cannot expand."
            ))),
            Content::Zip => Err(user_facing_io_error(
                "A zip archive inside compressed data or another archive cannot be expanded.",
            )),
            Content::Compressed(_) | Content::Tar if layers >= MAX_LAYERS => {
                Err(user_facing_io_error(format!(
                    "The data has more than {MAX_LAYERS} layers of compression and archives."
                )))
            }
            Content::Compressed(codec) => {
                let left = if codec.has_large_window() {
                    inner_memory
                } else {
                    memory
                };
                self.unpack_nested_layers(
                    &mut Decoder::new(codec, memory, input)?,
                    layers + 1,
                    left,
                    inner_memory,
                )
            }
            Content::Tar => archive::extract_disk_from_tar(&mut input, &mut |disk, size| {
                self.check_declared_size(size)?;
                self.unpack_nested_layers(disk, layers + 1, memory, inner_memory)
            }),
        }
    }

    /// Sends `input` to the receiver, except for the beginning that an earlier attempt has sent.
    fn send_all(&self, input: &mut dyn Read) -> io::Result<()> {
        let mut input = self.limit_expansion_ratio(input);
        io::copy(
            &mut Read::take(&mut input, self.sent_bytes.get()),
            &mut io::sink(),
        )?;
        loop {
            let piece = read_at_most(&mut input, PIECE_BYTES)?;
            if piece.is_empty() {
                return Ok(());
            }
            self.sent_bytes
                .set(self.sent_bytes.get() + piece.len() as u64);
            let sent = self.sender.blocking_send(Ok(piece.into()));
            sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        }
    }

    /// Fails if a file of an archive cannot fit the limits. The holes of a sparse file take no input, so its size is
    /// all that bounds the time for reading it.
    fn check_declared_size(&self, size: u64) -> io::Result<()> {
        if size > self.max_size {
            return Err(user_facing_io_error(format!(
                "The archive holds a file of {size} bytes, but the size limit and the quotas allow only {}.",
                self.max_size
            )));
        }
        self.check_ratio(size)
    }

    /// Fails if `output_bytes` exceed the expansion ratio limit.
    fn check_ratio(&self, output_bytes: u64) -> io::Result<()> {
        let ratio = self.max_ratio;
        let input_bytes = self.input_bytes.load(Ordering::Relaxed);
        if ratio > 0 && output_bytes > input_bytes.saturating_mul(ratio).max(RATIO_FREE_BYTES) {
            return Err(user_facing_io_error(format!(
                "The compressed data expands too far: more than {ratio} times (import.decompression.max_ratio)."
            )));
        }
        Ok(())
    }

    fn limit_expansion_ratio<R: Read>(&self, inner: R) -> Limited<'_, R> {
        Limited {
            inner,
            worker: self,
            total: 0,
        }
    }
}

/// A reader that fails when its output exceeds the expansion ratio limit, or when the receiver has been dropped. Each
/// layer of compression or archiving has one, because an inner layer can consume any amount of data without producing
/// output.
struct Limited<'a, R> {
    inner: R,
    worker: &'a DecompressThread,
    total: u64,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.worker.sender.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let count = self.inner.read(into)?;
        self.total = self.total.saturating_add(count as u64);
        self.worker.check_ratio(self.total)?;
        Ok(count)
    }
}

/// A blocking reader of the pieces that an async task sends.
struct ChannelReader {
    receiver: mpsc::Receiver<Bytes>,
    piece: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.receiver.blocking_recv() else {
                return Ok(0);
            };
            self.piece = piece;
        }
        let taken = self.piece.split_to(into.len().min(self.piece.len()));
        Read::read(&mut &taken[..], into)
    }
}

fn read_at_most(input: &mut dyn Read, bytes: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(usize::try_from(bytes).unwrap_or(0));
    Read::take(input, bytes).read_to_end(&mut data)?;
    Ok(data)
}

/// Creates an error whose text is a complete message for the user.
fn user_facing_io_error(text: impl Into<String>) -> io::Error {
    io::Error::other(JobFailure::Failed(text.into()))
}

/// Converts an error to a message for the user. The message contains no local paths.
fn io_error_to_job_failure(error: &io::Error) -> JobFailure {
    let inner = error.get_ref();
    let message = if inner.is_some_and(|inner| inner.is::<JobFailure>()) {
        error.to_string()
    } else if error.raw_os_error().is_some() {
        format!("The staged data cannot be read: {}.", error.kind())
    } else if matches!(
        error.kind(),
        io::ErrorKind::Unsupported | io::ErrorKind::OutOfMemory
    ) {
        format!("The compressed data cannot be expanded: {error}.")
    } else {
        format!("The compressed data is damaged: {error}.")
    };
    job_failure(message)
}

#[cfg(test)]
mod tests;
