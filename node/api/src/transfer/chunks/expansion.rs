//! Expands the entries of a delta upload into image data. Chunks that refer to other images are read as if the caller
//! were downloading those images.

use std::{ops::Range, sync::Arc};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use glimpse_auth::Context;
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkName, ChunkRef};
use glimpse_data::{
    download::{ChunkBody, locations::Locations, open::download_slot},
    manifests::{Known, pass_progress::Names},
    stores::{
        projects::entrust_holders,
        read_limiter::{Class, Reader},
    },
    upload::drain,
};
use glimpse_http::error::ApiError;
use glimpse_protocol::delta::{Entry, Holder};
use glimpse_registry::image::{ImageId, Location};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use tokio::sync::oneshot;

use super::downloadable;
use crate::state::ApiState;

pub(crate) struct Expansion {
    app: Arc<ApiState>,
    context: Arc<Context>,
    headers: HeaderMap,
    entries: Body,
    /// Bytes received from `entries` but not yet consumed.
    unread: Bytes,
    /// The byte range of the image that no entry has covered yet.
    rest: Range<u64>,
    sent: Option<Sent>,
    /// The most recently referenced source image.
    holder: Option<(ImageId, Arc<Known>, Arc<Locations>)>,
}

/// An entry whose inline data is still arriving. The data is forwarded as it arrives, so that a slow connection is not
/// mistaken for a dead one.
struct Sent {
    /// The expected chunk digest and the running hash. `None` for raw bytes, which have no digest.
    proof: Option<(ChunkName, blake3::Hasher)>,
    left: u64,
}

impl Expansion {
    /// Creates an expansion that produces the byte range `rest`, which runs to the end of the image.
    pub(crate) fn new(
        app: Arc<ApiState>,
        context: Arc<Context>,
        headers: HeaderMap,
        entries: Body,
        rest: Range<u64>,
    ) -> Self {
        Self {
            app,
            context,
            headers,
            entries,
            unread: Bytes::new(),
            rest,
            sent: None,
            holder: None,
        }
    }

    /// Returns the expanded data as a body, and a channel that receives the error if expansion fails.
    pub(crate) fn into_body(self) -> (Body, oneshot::Receiver<ApiError>) {
        let (tell, told) = oneshot::channel();
        let pieces = stream::try_unfold((self, tell), |(mut this, tell)| async move {
            match this.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, (this, tell)))),
                Err(error) => {
                    let cause = std::io::Error::other(error.message.clone());
                    drop(tell.send(error));
                    // Drain the body, or a client that is still sending might never see the error that says which
                    // source image to avoid.
                    drain(&this.app, this.entries);
                    Err(cause)
                }
            }
        });
        (Body::from_stream(pieces), told)
    }

    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        if let Some(sent) = self.sent.take() {
            return self.more_of(sent).await.map(Some);
        }
        if self.rest.is_empty() {
            return match self.read(1).await? {
                None => Ok(None),
                Some(_) => Err(malformed("goes on behind the last chunk")),
            };
        }
        let (entry, chunk) = (self.entry().await?, u64::from(CHUNK_SIZE));
        let most = self.rest.end - self.rest.start;
        let left = match entry {
            Entry::Bare(length) if (1..=most).contains(&length) => length,
            Entry::Bare(_) => return Err(malformed("has bare bytes of a wrong length")),
            Entry::Zeros | Entry::Sent(_) | Entry::Held(..) => {
                if !self.rest.start.is_multiple_of(chunk) {
                    return Err(malformed("has a chunk that begins within another"));
                }
                most.min(chunk)
            }
        };
        self.rest.start += left;
        let piece = match entry {
            Entry::Zeros => Cache::zeros(left as usize),
            Entry::Held(name, holder) => self.held(name, holder, left as u32).await?,
            Entry::Sent(name) => {
                let proof = Some((name, blake3::Hasher::new()));
                self.more_of(Sent { proof, left }).await?
            }
            Entry::Bare(_) => self.more_of(Sent { proof: None, left }).await?,
        };
        Ok(Some(piece))
    }

    async fn entry(&mut self) -> Result<Entry, ApiError> {
        let unknown = || malformed("has an entry of no known kind");
        let first = *self.need(1).await?.first().ok_or_else(unknown)?;
        let length = Entry::rest(first).ok_or_else(unknown)?;
        let mut rest = Vec::with_capacity(length);
        while rest.len() < length {
            rest.extend(self.need(length - rest.len()).await?);
        }
        Entry::decode(first, &rest).ok_or_else(unknown)
    }

    async fn more_of(&mut self, mut sent: Sent) -> Result<Bytes, ApiError> {
        let most = usize::try_from(sent.left).unwrap_or(usize::MAX);
        let piece = self.need(most).await?;
        sent.left -= piece.len() as u64;
        if let Some((name, hasher)) = &mut sent.proof {
            hasher.update(&piece);
            if sent.left == 0 && hasher.finalize() != name.0 {
                return Err(malformed("has a chunk that is not what its name says"));
            }
        }
        self.sent = Some(sent).filter(|sent| sent.left > 0);
        Ok(piece)
    }

    async fn held(&mut self, name: ChunkName, at: Holder, length: u32) -> Result<Bytes, ApiError> {
        let Holder { image, index } = at;
        // Use the same error whether the image is missing, is forbidden to the caller, or has different content.
        let not_held = || ApiError::conflict(format!("image {image} has no such chunk {index}"));
        if self.holder.as_ref().is_none_or(|(id, ..)| *id != image) {
            self.holder = open(&self.app, &self.context, &self.headers, image).await?;
        }
        let (_, known, locations) = self.holder.clone().ok_or_else(not_held)?;
        let manifest = &known.manifest;
        if manifest.chunk_len(index) != length || manifest.chunk(index) != ChunkRef::Data(name) {
            return Err(not_held());
        }
        let start = u64::from(index) * u64::from(CHUNK_SIZE);
        let (app, range) = (Arc::clone(&self.app), start..start + u64::from(length));
        let (names, slot) = (Names::Known(known), download_slot(&app, &self.context)?);
        let mut body = ChunkBody::from_plane(
            Arc::clone(&app.plane),
            names,
            locations,
            Arc::default(),
            range,
            slot,
        )
        .of_part();
        let unreadable = |error| unreadable(image, error);
        body.first().await.map_err(unreadable)?;
        Ok(body.collect().await.map_err(unreadable)?.to_bytes())
    }

    /// Reads between 1 and `most` bytes of the delta. Fails at the end of the body.
    async fn need(&mut self, most: usize) -> Result<Bytes, ApiError> {
        let piece = self.read(most).await?;
        piece.ok_or_else(|| malformed("ends before the last chunk does"))
    }

    /// Reads up to `most` bytes of the delta, or returns `None` at the end of the body.
    async fn read(&mut self, most: usize) -> Result<Option<Bytes>, ApiError> {
        while self.unread.is_empty() {
            let Some(frame) = self.entries.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|_| malformed("was cut off"))?;
            self.unread = frame.into_data().unwrap_or_default();
        }
        Ok(Some(self.unread.split_to(most.min(self.unread.len()))))
    }
}

/// Returns the manifest and locations of a source image, or `None` if this caller cannot use it as a source.
async fn open(
    app: &Arc<ApiState>,
    context: &Arc<Context>,
    headers: &HeaderMap,
    id: ImageId,
) -> Result<Option<(ImageId, Arc<Known>, Arc<Locations>)>, ApiError> {
    let image = match downloadable(app, context, &id.to_string()).await {
        Ok(Some(image)) => image,
        Err(error) if error.status.is_server_error() => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    // Reject sources with a read-only location: the operator of its server could learn what others upload, and could
    // stall their uploads.
    let is_kept_here = |at: &Location| {
        app.stores
            .get(&at.store)
            .is_some_and(|named| named.store.capabilities().writable)
    };
    if !image.locations.iter().all(is_kept_here) {
        return Ok(None);
    }
    if app.stores.has_projects() {
        entrust_holders(app, context, headers, id).await;
    }
    let known = app.data.manifests.of(&image, app).await;
    let known = known.map_err(|error| unreadable(id, error))?;
    let reader = Reader {
        class: Class::Whole,
        project: context.project_id.as_deref().map(Arc::from),
        client: None,
    };
    let locations = Locations::of(&image, &app.stores, &[]).wanted_by(reader);
    Ok(Some((id, known, Arc::new(locations))))
}

/// Builds a 503 that names the unreadable source image, so that the client can retry without it.
fn unreadable(image: ImageId, cause: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("image {image} cannot be read now: {cause}"))
}

fn malformed(what: &str) -> ApiError {
    ApiError::bad_request(format!("the delta {what}"))
}
