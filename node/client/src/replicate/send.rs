//! Uploads one image's data to the target: in full, as a delta of missing chunks, or as the rest of a resumable upload.
//!
//! An image must never become active with wrong data. Either the request is only completed after the data has been
//! verified against the source's hashes, or the target is given digests to verify it with.

use std::{io, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use glimpse_cache::{CHUNK_SIZE, chunk_len};
use glimpse_protocol::{
    delta::{self, Entry},
    expected::Expected,
};
use http::{Method, StatusCode, header};
use reqwest::{Body, RequestBuilder, Response};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    Source,
    endpoint::{Endpoint, path},
    meter::Meter,
    range_reader::Reading,
    record::Record,
    resumable::{CURRENT, is_open},
    retry::Manner,
};
use crate::transfer::{Broken, Hashes, STALL};

/// Maximum size in bytes of a piece passed to the rate limiter. The next constant is the number of pieces queued for
/// the connection.
const PIECE: usize = 256 << 10;
const QUEUE: usize = 4;

/// The slowest rate, in bytes per second, at which a target is assumed to store data. It extends the timeout, because a
/// target reads nothing while it copies chunks that it already has, and may be silent while it writes a whole image to
/// its store.
const SLOWEST_TARGET: u64 = 4 << 20;

const DATA: &str = "application/octet-stream";

/// The upload of one image's data.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a dyn Source,
    pub(super) target: &'a Endpoint,
    pub(super) meter: &'a Meter,
    pub(super) image: &'a Record,
    pub(super) manner: Manner,
}

/// The sender for a request body. `None` marks the end of the body.
type Out = mpsc::Sender<Option<Bytes>>;

impl Transfer<'_> {
    /// Uploads all of the data. The last piece is held back until the data has been verified against the source's
    /// hashes.
    pub(super) async fn whole(&self) -> Result<(), Broken> {
        let mut request = self.request(Method::PUT, "/file", DATA);
        if let Some(size) = self.image.size() {
            request = request.header(header::CONTENT_LENGTH, size);
        }
        let (out, body) = mpsc::channel(QUEUE);
        verdict(self.exchange(request, body, self.write_whole(&out)).await?).await
    }

    /// Uploads the data as a delta made of `entries`. The target verifies each chunk against its digest.
    pub(super) async fn delta(&self, entries: &[Entry]) -> Result<(), Broken> {
        let request = self.request(Method::PUT, "/glimpse/v1/delta", DATA);
        let (out, body) = mpsc::channel(QUEUE);
        let writing = self.write_delta(&out, entries, 0);
        verdict(self.exchange(request, body, writing).await?).await
    }

    /// Completes a resumable upload from offset `from`. `entries` describe the whole image; if there are none, the raw
    /// bytes are sent. The target verifies the whole image against `hashes`, regardless of which client sent the
    /// beginning.
    pub(super) async fn rest(
        &self,
        entries: &[Entry],
        from: u64,
        hashes: &Expected,
    ) -> Result<(), Broken> {
        let request = self
            .request(Method::PATCH, CURRENT, delta::MEDIA_TYPE)
            .header("upload-offset", from)
            .header("upload-complete", "?1")
            .header(Expected::HEADER, hashes.to_string());
        let (out, body) = mpsc::channel(QUEUE);
        let writing = self.write_delta(&out, entries, from);
        let broken = match self.exchange(request, body, writing).await {
            Ok(response) => {
                // Retry if the upload is gone, or if the target only refused more data in this request.
                let goes_on = response.status() == StatusCode::NOT_FOUND
                    || response.status() == StatusCode::PAYLOAD_TOO_LARGE
                        && is_open(response.headers());
                match verdict(response).await {
                    Ok(()) => return Ok(()),
                    Err(broken) if goes_on => Broken::Cut(broken.cause()),
                    Err(broken) => broken,
                }
            }
            Err(broken) => broken,
        };
        let Broken::Refused(cause) = broken else {
            return Err(broken);
        };
        // If cancelling fails, the target eventually ends the upload itself.
        drop(self.target.cancel_parts(self.image.id).await);
        Err(match from {
            0 => Broken::Refused(cause),
            // The data uploaded earlier may be at fault, so allow a retry.
            _ => Broken::Cut(cause),
        })
    }

    async fn write_whole(&self, out: &Out) -> Result<(), Broken> {
        let mut hashes = Hashes::start(&self.image.image).map_err(Broken::Refused)?;
        let mut pieces = self.reading(0, None);
        let (size, mut last) = (self.image.size(), Bytes::new());
        while let Some(piece) = pieces.next(u64::MAX).await? {
            hashes.update(&piece).await.map_err(Broken::Refused)?;
            if size.is_some_and(|size| hashes.at > size) {
                return Err(Broken::Refused(
                    "the source has more data than it says".to_owned(),
                ));
            }
            self.pass(out, std::mem::replace(&mut last, piece)).await?;
        }
        if size.is_some_and(|size| hashes.at < size) {
            return Err(too_short());
        }
        hashes
            .verify(&self.image.image)
            .await
            .map_err(Broken::Refused)?;
        self.pass(out, last).await?;
        self.put(out, None).await
    }

    async fn write_delta(&self, out: &Out, entries: &[Entry], from: u64) -> Result<(), Broken> {
        let (size, chunk) = (self.image.size().unwrap_or_default(), u64::from(CHUNK_SIZE));
        let is_sent = |entry: &Entry| matches!(entry, Entry::Sent(_));
        let offset = |index: u32| (u64::from(index) * chunk).min(size);
        let mut index = u32::try_from(from.div_ceil(chunk)).unwrap_or(u32::MAX);
        let entries = entries.get(index as usize..).unwrap_or_default();
        let bare_end = (!entries.is_empty()).then(|| offset(index));
        let bare = bare_end.unwrap_or(size).saturating_sub(from);
        if bare > 0 {
            self.put(out, Some(Entry::Bare(bare).encode())).await?;
            let mut pieces = self.reading(from, bare_end);
            self.copy(&mut pieces, out, bare).await?;
        }
        for run in Vec::from_iter(entries.chunk_by(|a, b| is_sent(a) == is_sent(b))) {
            let end = index + run.len() as u32;
            if run.iter().any(is_sent) {
                let mut pieces = self.reading(offset(index), Some(offset(end)));
                for (entry, index) in run.iter().zip(index..) {
                    self.put(out, Some(entry.encode())).await?;
                    let length = chunk_len(size, index).into();
                    self.copy(&mut pieces, out, length).await?;
                }
            } else {
                let encoded = Vec::from_iter(run.iter().flat_map(|entry| entry.encode()));
                self.put(out, Some(encoded.into())).await?;
            }
            index = end;
        }
        self.put(out, None).await
    }

    fn reading(&self, at: u64, end: Option<u64>) -> Reading<'_> {
        Reading::new(self.source, self.image, self.manner, at, end)
    }

    /// Sends `left` bytes from the source.
    async fn copy(&self, from: &mut Reading<'_>, out: &Out, mut left: u64) -> Result<(), Broken> {
        while left > 0 {
            let piece = from.next(left).await?.ok_or_else(too_short)?;
            left -= piece.len() as u64;
            self.pass(out, piece).await?;
        }
        Ok(())
    }

    /// Sends image data, subject to the rate limit.
    async fn pass(&self, out: &Out, mut data: Bytes) -> Result<(), Broken> {
        while !data.is_empty() {
            let piece = data.split_to(PIECE.min(data.len()));
            self.meter.pass(piece.len()).await;
            self.put(out, Some(piece)).await?;
        }
        Ok(())
    }

    async fn put(&self, out: &Out, piece: Option<Bytes>) -> Result<(), Broken> {
        // Ignore a closed channel: the request has ended, and its response gives the reason.
        let sent = timeout(self.patience(), out.send(piece)).await;
        sent.map(drop).map_err(|_| silent())
    }

    fn patience(&self) -> Duration {
        STALL + Duration::from_secs(self.image.size().unwrap_or_default() / SLOWEST_TARGET)
    }

    fn request(&self, method: Method, below: &str, media_type: &str) -> RequestBuilder {
        let request = self.target.0.request(method, &path(self.image.id, below));
        let request = request.header(header::CONTENT_TYPE, media_type);
        match self.image.size() {
            Some(size) => request.header("x-openstack-image-size", size),
            None => request,
        }
    }

    /// Sends the request while `writing` produces its body.
    async fn exchange(
        &self,
        request: RequestBuilder,
        body: mpsc::Receiver<Option<Bytes>>,
        writing: impl Future<Output = Result<(), Broken>>,
    ) -> Result<Response, Broken> {
        let body = stream::try_unfold(body, |mut body| async move {
            // A body without its end marker must fail, so that it does not look complete.
            let piece = body
                .recv()
                .await
                .ok_or_else(|| io::Error::other("broken off"))?;
            Ok::<_, io::Error>(piece.map(|piece| (piece, body)))
        });
        let broken = async {
            if let Err(broken) = writing.await {
                return broken;
            }
            sleep(self.patience()).await;
            silent()
        };
        tokio::select! {
            biased;
            response = request.body(Body::wrap_stream(body)).send() => response.map_err(Broken::cut),
            broken = broken => Err(broken),
        }
    }
}

/// Converts the response to an upload into success, a retryable error or a permanent error.
async fn verdict(response: Response) -> Result<(), Broken> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let broken = timeout(STALL, Broken::of(response))
        .await
        .unwrap_or_else(|_| silent());
    Err(match status {
        // The token has expired or the target's state has changed. A retry reads the state again.
        StatusCode::UNAUTHORIZED | StatusCode::CONFLICT => Broken::Cut(broken.cause()),
        _ => broken,
    })
}

fn too_short() -> Broken {
    Broken::Cut("the source has given less data than it says".to_owned())
}

fn silent() -> Broken {
    Broken::Cut("the target neither takes data nor answers".to_owned())
}
