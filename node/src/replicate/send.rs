//! The data of one image on its way to the target: all of it, the chunks that are missing there, or the rest of an upload
//! in parts. No image becomes active with other bytes: the request does not come to its end unless the data is the
//! source's, or the target is told what to compare it with.

use std::{io, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use glimpse_cache::{CHUNK_SIZE, chunk_len};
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
    parts::{CURRENT, is_open},
    reading::Reading,
    record::Record,
    tries::Manner,
};
use crate::{
    client::transfer::{Broken, Hashes, STALL},
    data::{
        delta::{self, Entry},
        upload::Expected,
    },
};

/// Bytes that pass the meter at once, and pieces that wait for the connection.
const PIECE: usize = 256 << 10;
const QUEUE: usize = 4;

/// Bytes a second that a target is trusted to store. It reads nothing while it copies chunks that it has, and may say
/// nothing while it hands a whole image to its store.
const SLOWEST_TARGET: u64 = 4 << 20;

const DATA: &str = "application/octet-stream";

/// One transfer.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a dyn Source,
    pub(super) target: &'a Endpoint,
    pub(super) meter: &'a Meter,
    pub(super) image: &'a Record,
    pub(super) manner: Manner,
}

/// The body of the request; `None` is its end.
type Out = mpsc::Sender<Option<Bytes>>;

impl Transfer<'_> {
    /// All of it, compared with the hashes of the source before the last piece goes.
    pub(super) async fn whole(&self) -> Result<(), Broken> {
        let mut request = self.request(Method::PUT, "/file", DATA);
        if let Some(size) = self.image.size() {
            request = request.header(header::CONTENT_LENGTH, size);
        }
        let (out, body) = mpsc::channel(QUEUE);
        verdict(self.exchange(request, body, self.write_whole(&out)).await?).await
    }

    /// By these entries; the target compares each chunk with its name.
    pub(super) async fn delta(&self, entries: &[Entry]) -> Result<(), Broken> {
        let request = self.request(Method::PUT, "/glimpse/v1/delta", DATA);
        let (out, body) = mpsc::channel(QUEUE);
        let writing = self.write_delta(&out, entries, 0);
        verdict(self.exchange(request, body, writing).await?).await
    }

    /// What an upload in parts lacks from this byte on: by the entries of the whole, or bare where there are none. The
    /// target compares the whole with these hashes, whoever has sent its beginning.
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
                // The upload is gone, or takes no more in one request.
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
        // The target ends it by itself where this does not.
        drop(self.target.cancel_parts(self.image.id).await);
        Err(match from {
            0 => Broken::Refused(cause),
            // What was there before may be to blame.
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

    /// Sends so many bytes of the source.
    async fn copy(&self, from: &mut Reading<'_>, out: &Out, mut left: u64) -> Result<(), Broken> {
        while left > 0 {
            let piece = from.next(left).await?.ok_or_else(too_short)?;
            left -= piece.len() as u64;
            self.pass(out, piece).await?;
        }
        Ok(())
    }

    /// Sends image data.
    async fn pass(&self, out: &Out, mut data: Bytes) -> Result<(), Broken> {
        while !data.is_empty() {
            let piece = data.split_to(PIECE.min(data.len()));
            self.meter.pass(piece.len()).await;
            self.put(out, Some(piece)).await?;
        }
        Ok(())
    }

    async fn put(&self, out: &Out, piece: Option<Bytes>) -> Result<(), Broken> {
        // Where the request is over, its answer says why.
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

    /// Sends the request while its body is written.
    async fn exchange(
        &self,
        request: RequestBuilder,
        body: mpsc::Receiver<Option<Bytes>>,
        writing: impl Future<Output = Result<(), Broken>>,
    ) -> Result<Response, Broken> {
        let body = stream::try_unfold(body, |mut body| async move {
            // Without its end a body must not look whole.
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

/// What the answer to an upload means.
async fn verdict(response: Response) -> Result<(), Broken> {
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let broken = timeout(STALL, Broken::of(response))
        .await
        .unwrap_or_else(|_| silent());
    Err(match status {
        // The token has expired, or the target is not as it was seen: the next try looks anew.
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
