//! The data of one image on its way to the target: all of it, or the chunks that are missing there. Either way the
//! request does not come to its end unless the data is the source's, so that no image becomes active with other bytes.

use std::{io, time::Duration};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use glimpse_cache::{CHUNK_SIZE, chunk_len};
use http::{Method, StatusCode, header};
use reqwest::{Body, RequestBuilder};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    Pieces, Source,
    endpoint::{Endpoint, path},
    meter::Meter,
    record::Record,
};
use crate::{
    client::transfer::{Attempts, Broken, Hashes, STALL},
    data::delta::Entry,
};

/// Bytes that pass the meter at once, and pieces that wait for the connection.
const PIECE: usize = 256 << 10;
const QUEUE: usize = 4;

/// Bytes a second that a target is trusted to store. It reads nothing while it copies chunks that it has, and may say
/// nothing while it hands a whole image to its store.
const SLOWEST_TARGET: u64 = 4 << 20;

/// One transfer.
pub(super) struct Transfer<'a> {
    pub(super) source: &'a dyn Source,
    pub(super) target: &'a Endpoint,
    pub(super) meter: &'a Meter,
    pub(super) image: &'a Record,
    /// A source that is cut is asked again for so long.
    pub(super) retry_for: Duration,
}

/// The body of the request; `None` is its end.
type Out = mpsc::Sender<Option<Bytes>>;

impl Transfer<'_> {
    /// All of it, compared with the hashes of the source before the last piece goes.
    pub(super) async fn whole(&self) -> Result<(), Broken> {
        let mut request = self.request("/file");
        if let Some(size) = self.image.size() {
            request = request.header(header::CONTENT_LENGTH, size);
        }
        let (out, body) = mpsc::channel(QUEUE);
        self.exchange(request, body, self.write_whole(&out)).await
    }

    /// By these entries; the target compares each chunk with its name.
    pub(super) async fn delta(&self, entries: &[Entry], size: u64) -> Result<(), Broken> {
        let request = self.request("/glimpse/v1/delta");
        let (out, body) = mpsc::channel(QUEUE);
        self.exchange(request, body, self.write_delta(&out, entries, size))
            .await
    }

    async fn write_whole(&self, out: &Out) -> Result<(), Broken> {
        let mut hashes = Hashes::start(&self.image.image).map_err(Broken::Refused)?;
        let mut pieces = Reading::new(self, 0, None);
        let (size, mut last) = (self.image.size(), Bytes::new());
        while let Some(piece) = pieces.next().await? {
            hashes.update(&piece).await.map_err(Broken::Refused)?;
            if size.is_some_and(|size| hashes.at > size) {
                return Err(Broken::Refused(
                    "the source has more data than it says".to_owned(),
                ));
            }
            if !piece.is_empty() {
                self.pass(out, std::mem::replace(&mut last, piece)).await?;
            }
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

    async fn write_delta(&self, out: &Out, entries: &[Entry], size: u64) -> Result<(), Broken> {
        let is_sent = |entry: &Entry| matches!(entry, Entry::Sent(_));
        let offset = |index: u32| (u64::from(index) * u64::from(CHUNK_SIZE)).min(size);
        let runs = Vec::from_iter(entries.chunk_by(|a, b| is_sent(a) == is_sent(b)));
        let mut index = 0;
        for run in runs {
            let end = index + run.len() as u32;
            if !run.iter().any(is_sent) {
                let encoded = Vec::from_iter(run.iter().flat_map(|entry| entry.encode()));
                self.put(out, Some(encoded.into())).await?;
                index = end;
                continue;
            }
            let mut pieces = Reading::new(self, offset(index), Some(offset(end)));
            let mut piece = Bytes::new();
            for entry in run {
                self.put(out, Some(entry.encode())).await?;
                let mut left = chunk_len(size, index) as usize;
                while left > 0 {
                    if piece.is_empty() {
                        piece = pieces.next().await?.ok_or_else(too_short)?;
                    }
                    let part = piece.split_to(left.min(piece.len()));
                    left -= part.len();
                    self.pass(out, part).await?;
                }
                index += 1;
            }
        }
        self.put(out, None).await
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

    fn request(&self, below: &str) -> RequestBuilder {
        let request = self
            .target
            .0
            .request(Method::PUT, &path(self.image.id, below));
        let request = request.header(header::CONTENT_TYPE, "application/octet-stream");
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
    ) -> Result<(), Broken> {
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
        let response = tokio::select! {
            biased;
            response = request.body(Body::wrap_stream(body)).send() => response.map_err(Broken::cut)?,
            broken = broken => return Err(broken),
        };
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
}

/// A range of the source's data. It goes on at the byte where it was cut, and the target sees only a pause.
struct Reading<'a> {
    transfer: &'a Transfer<'a>,
    at: u64,
    end: Option<u64>,
    pieces: Option<Pieces>,
}

impl<'a> Reading<'a> {
    fn new(transfer: &'a Transfer<'a>, at: u64, end: Option<u64>) -> Self {
        Self {
            transfer,
            at,
            end,
            pieces: None,
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Broken> {
        let mut attempts = None;
        loop {
            match self.attempt().await {
                Ok(piece) => return Ok(piece),
                Err(broken) => {
                    let attempts =
                        attempts.get_or_insert_with(|| Attempts::within(self.transfer.retry_for));
                    attempts.again(broken).await?;
                }
            }
        }
    }

    async fn attempt(&mut self) -> Result<Option<Bytes>, Broken> {
        let Transfer { source, image, .. } = self.transfer;
        let mut pieces = match self.pieces.take() {
            Some(pieces) => pieces,
            None => source.read(image, self.at, self.end).await?,
        };
        let piece = pieces.try_next().await?;
        self.at += piece.as_ref().map_or(0, Bytes::len) as u64;
        self.pieces = Some(pieces);
        Ok(piece)
    }
}

fn too_short() -> Broken {
    Broken::Cut("the source has given less data than it says".to_owned())
}

fn silent() -> Broken {
    Broken::Cut("the target neither takes data nor answers".to_owned())
}
