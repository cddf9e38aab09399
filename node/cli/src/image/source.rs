//! Reads, hashes and sends upload data one buffer at a time.

use std::{io::SeekFrom, ops::Range, path::Path};

use bytes::Bytes;
use glimpse_base::sparse;
use glimpse_client::transfer::{Hashes, TransferError, busy_server_timeout, read_piece};
use glimpse_format::{detect_compression, detect_virtual_disk_format};
use glimpse_protocol::delta::DeltaEntry;
use http::header;
use indicatif::ProgressBar;
use reqwest::{Body, RequestBuilder, Response};
use serde_json::Value;
use tokio::{fs::File, io::AsyncSeekExt as _, sync::mpsc};
use tokio_util::sync::CancellationToken;

use super::{data::duplicate_stdio_as_file, mislabeled::declares_plain_disk};
use crate::{
    output::{CommandError, print_message},
    progress,
};

/// The length of a chunk of zeros in a delta.
const CHUNK_BYTES: u64 = 1 << 20;

/// How a request body carries the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Plain,
    /// A delta that leaves out chunks of zeros. The input must be a regular file.
    Delta,
}

/// The input of an upload, with its running hashes and its progress bar.
pub(super) struct UploadSource {
    file: File,
    /// The size, if the input is a regular file. Other inputs are read once, from their current position to the end.
    pub(super) size: Option<u64>,
    /// Whether the first read should warn if the data is not a raw disk.
    expects_raw: bool,
    /// Whether the first read should warn if the data is compressed or an archive.
    pub(super) expects_uncompressed: bool,
    /// Whether a read has found the end of an input of unknown size.
    has_ended: bool,
    pub(super) hashes: Hashes,
    pub(super) bar: ProgressBar,
}

/// Opens a file or standard input. Also returns the size of a regular file; the metadata of a device does not give one.
pub(super) async fn open_file_or_stdin(path: &Path) -> Result<(File, Option<u64>), CommandError> {
    if is_stdin(path) {
        let file =
            duplicate_stdio_as_file(std::io::stdin()).map_err(|cause| format!("stdin: {cause}"))?;
        return Ok((file, None));
    }
    let failed = |cause| format!("{}: {cause}", path.display());
    let file = File::open(path).await.map_err(failed)?;
    let metadata = file.metadata().await.map_err(failed)?;
    if metadata.is_dir() {
        return Err(format!("{}: it is a directory", path.display()).into());
    }
    Ok((file, metadata.is_file().then_some(metadata.len())))
}

impl UploadSource {
    pub(super) fn new(file: File, size: Option<u64>, image: &Value) -> Result<Self, CommandError> {
        Ok(Self {
            file,
            size,
            expects_raw: image["disk_format"] == "raw",
            expects_uncompressed: declares_plain_disk(image),
            has_ended: false,
            hashes: Hashes::start(image)?,
            bar: progress::byte_progress_bar(size),
        })
    }

    /// Sends a request with a range of the input as its body. All earlier bytes must already be hashed. The server may
    /// respond before it has received the whole body.
    pub(super) async fn send_range(
        &mut self,
        mut request: RequestBuilder,
        range: Range<u64>,
        encoding: Encoding,
    ) -> Result<Response, TransferError> {
        if self.size.is_some() && encoding == Encoding::Plain {
            request = request.header(header::CONTENT_LENGTH, range.end - range.start);
        }

        let (pieces, receiver) = mpsc::channel(1);
        let body = futures_util::stream::unfold(receiver, |mut receiver| async {
            let piece: std::io::Result<Bytes> = receiver.recv().await?;
            Some((piece, receiver))
        });
        let mut response = std::pin::pin!(request.body(Body::wrap_stream(body)).send());

        let bar = self.bar.clone();
        let timeout = busy_server_timeout(self.size.unwrap_or(bar.position()));
        let stop = CancellationToken::new();
        let mut pump = std::pin::pin!(self.feed_request_body(range, encoding, pieces, &stop));
        let mut pumping = true;
        let response = loop {
            let before = bar.position();
            tokio::select! {
                response = &mut response => break response.map_err(TransferError::interrupted),
                pumped = &mut pump, if pumping => {
                    pumped?;
                    pumping = false;
                }
                () = tokio::time::sleep(timeout) => {
                    if bar.position() == before {
                        let cause = format!("no response for {} s", timeout.as_secs());
                        break Err(TransferError::Cut(cause));
                    }
                }
            }
        };

        if pumping {
            // Ask `pump` to stop and wait for it. Dropping it could leave a buffer partly hashed.
            stop.cancel();
            drop(pump.await);
        }
        response
    }

    /// Feeds a byte range of the input into the request body, until the range ends or the body's receiver closes.
    /// Hashes any bytes that are not hashed yet.
    async fn feed_request_body(
        &mut self,
        range: Range<u64>,
        encoding: Encoding,
        pieces: mpsc::Sender<std::io::Result<Bytes>>,
        stop: &CancellationToken,
    ) -> Result<(), TransferError> {
        let mut at = range.start;
        self.seek(at).await?;
        while at < range.end {
            let piece = match encoding {
                Encoding::Plain => self.read(range.end - at).await?,
                Encoding::Delta => self.read_rest_of_chunk(at, range.end).await?,
            };
            if piece.is_empty() {
                self.has_ended = true;
                return Ok(());
            }
            let hashed_bytes = usize::try_from(self.hashes.offset - at).unwrap_or(usize::MAX);
            if hashed_bytes < piece.len() {
                self.hashes.update(&piece.slice(hashed_bytes..)).await?;
            }
            at += piece.len() as u64;
            for part in encode(piece, encoding) {
                let sent = stop.run_until_cancelled(pieces.send(Ok(part))).await;
                if !matches!(sent, Some(Ok(()))) {
                    return Ok(());
                }
            }
            self.bar.set_position(at);
        }
        Ok(())
    }

    /// Reads from `at` to the end of its chunk, or to `end`. A hole is not read, because that fills the page cache.
    async fn read_rest_of_chunk(&mut self, at: u64, end: u64) -> Result<Bytes, TransferError> {
        let length = (CHUNK_BYTES - at % CHUNK_BYTES).min(end - at);
        // The first chunk is always read for its format, and the last one to notice a truncated file.
        let is_inner = at > 0 && at + length < end;
        if is_inner && sparse::next_data(&self.file, at).is_none_or(|found| found >= at + length) {
            return Ok(sparse::zeros(length as usize));
        }
        self.seek(at).await?;
        self.read(length).await
    }

    pub(super) async fn has_holes(&self) -> bool {
        let metadata = self.file.metadata().await;
        metadata.is_ok_and(|file| sparse::hole_bytes(&file) >= CHUNK_BYTES)
    }

    pub(super) fn is_read_to_end(&self) -> bool {
        self.has_ended || self.size == Some(self.hashes.offset)
    }

    /// Advances the hashes to offset `to` by reading the input.
    pub(super) async fn hash_up_to(&mut self, to: u64) -> Result<(), TransferError> {
        self.seek(self.hashes.offset).await?;
        while self.hashes.offset < to {
            let piece = self.read(to - self.hashes.offset).await?;
            self.hashes.update(&piece).await?;
            self.bar.set_position(self.hashes.offset);
        }
        Ok(())
    }

    async fn seek(&mut self, to: u64) -> Result<(), TransferError> {
        if self.size.is_some() {
            let position = self.file.seek(SeekFrom::Start(to)).await;
            position.map_err(input_read_error)?;
        }
        Ok(())
    }

    /// Reads the next buffer, which is empty at the end of the input. Fails if a regular file ends before its expected
    /// size.
    async fn read(&mut self, max_bytes: u64) -> Result<Bytes, TransferError> {
        let mut piece = read_piece(&mut self.file).await.map_err(input_read_error)?;
        if std::mem::take(&mut self.expects_raw)
            && let Some(format) = detect_virtual_disk_format(&piece)
        {
            print_message(&format!(
                "warning: the data is {format}, but the image's disk format is raw, so it will not boot"
            ));
        }
        if std::mem::take(&mut self.expects_uncompressed)
            && let Some(format) = detect_compression(&piece)
        {
            print_message(&format!(
                "warning: the data is a compressed file or an archive ({format}), so it will not boot as a disk; \
                 expand it first, or use `glimpse image import --file` if the server has image_decompression"
            ));
        }

        piece.truncate(usize::try_from(max_bytes).unwrap_or(usize::MAX));
        if self.size.is_some() && piece.is_empty() {
            let cause = "the file was truncated during the upload";
            return Err(TransferError::refused(cause));
        }
        Ok(piece)
    }
}

/// Returns the parts of the body for `piece`. In a delta, the piece must lie within one chunk.
fn encode(piece: Bytes, encoding: Encoding) -> Vec<Bytes> {
    let length = piece.len() as u64;
    match encoding {
        Encoding::Plain => vec![piece],
        Encoding::Delta if length == CHUNK_BYTES && sparse::is_zero(&piece) => {
            vec![DeltaEntry::Zeros.encode()]
        }
        Encoding::Delta => vec![DeltaEntry::Raw(length).encode(), piece],
    }
}

pub(super) fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn input_read_error(cause: std::io::Error) -> TransferError {
    TransferError::Refused(format!("the data cannot be read: {cause}"))
}

/// Adds the header that selects the store of an upload.
pub(super) fn with_store_header(request: RequestBuilder, store: Option<&str>) -> RequestBuilder {
    match store {
        Some(store) => request.header("x-image-meta-store", store.as_bytes()),
        None => request,
    }
}
