//! The data that the entries of a delta come to. Chunks of other images are read as a download of the caller would.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkName, ChunkRef, chunk_len};
use glimpse_registry::image::{ImageId, Location};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use tokio::sync::oneshot;

use super::downloadable;
use crate::{
    api::{error::ApiError, image_data::download_slot},
    app::App,
    auth::Context,
    data::{
        delta::{Entry, Holder},
        download::ChunkBody,
        locations::Locations,
        manifests::Known,
        places::{Class, Reader},
        reading::Names,
    },
    stores::projects::entrust_holders,
};

pub(super) struct Expansion {
    app: Arc<App>,
    context: Arc<Context>,
    headers: HeaderMap,
    entries: Body,
    /// Has come of them, and is not used yet.
    unread: Bytes,
    size: u64,
    /// Of the next entry.
    index: u32,
    sent: Option<Sent>,
    /// The image that was named last.
    holder: Option<(ImageId, Arc<Known>, Arc<Locations>)>,
}

/// A chunk whose bytes are coming. They are passed on as they come, so that a slow line is not taken for a dead one.
struct Sent {
    name: ChunkName,
    hasher: blake3::Hasher,
    left: usize,
}

impl Expansion {
    /// Of an image of this size.
    pub(super) fn new(
        app: Arc<App>,
        context: Arc<Context>,
        headers: HeaderMap,
        entries: Body,
        size: u64,
    ) -> Self {
        Self {
            app,
            context,
            headers,
            entries,
            unread: Bytes::new(),
            size,
            index: 0,
            sent: None,
            holder: None,
        }
    }

    /// The data, and where it is told why that broke.
    pub(super) fn into_body(self) -> (Body, oneshot::Receiver<ApiError>) {
        let (tell, told) = oneshot::channel();
        let pieces = stream::try_unfold((self, tell), |(mut this, tell)| async move {
            match this.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, (this, tell)))),
                Err(error) => {
                    let cause = std::io::Error::other(error.message.clone());
                    drop(tell.send(error));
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
        let length = chunk_len(self.size, self.index);
        if length == 0 {
            return match self.read(1).await? {
                None => Ok(None),
                Some(_) => Err(malformed("goes on behind the last chunk")),
            };
        }
        self.index = self.index.saturating_add(1);
        let piece = match self.entry().await? {
            Entry::Zeros => Cache::zeros(length as usize),
            Entry::Held(name, holder) => self.held(name, holder, length).await?,
            Entry::Sent(name) => {
                let (hasher, left) = (blake3::Hasher::new(), length as usize);
                self.more_of(Sent { name, hasher, left }).await?
            }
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
        let piece = self.need(sent.left).await?;
        sent.hasher.update(&piece);
        sent.left -= piece.len();
        if sent.left > 0 {
            self.sent = Some(sent);
        } else if sent.hasher.finalize() != sent.name.0 {
            return Err(malformed("has a chunk that is not what its name says"));
        }
        Ok(piece)
    }

    async fn held(&mut self, name: ChunkName, at: Holder, length: u32) -> Result<Bytes, ApiError> {
        let Holder { image, index } = at;
        // One answer, whether the image is not there, not the caller's to read, or another.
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
        let mut body = ChunkBody::new(app, names, locations, Arc::default(), range, slot).of_part();
        let unreadable = |error| unreadable(image, error);
        body.first().await.map_err(unreadable)?;
        Ok(body.collect().await.map_err(unreadable)?.to_bytes())
    }

    /// One byte or more, `most` at most.
    async fn need(&mut self, most: usize) -> Result<Bytes, ApiError> {
        let piece = self.read(most).await?;
        piece.ok_or_else(|| malformed("ends before the last chunk does"))
    }

    /// The same; `None`: the end.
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

/// What an image is read by; `None`: not by this caller.
async fn open(
    app: &Arc<App>,
    context: &Arc<Context>,
    headers: &HeaderMap,
    id: ImageId,
) -> Result<Option<(ImageId, Arc<Known>, Arc<Locations>)>, ApiError> {
    let image = match downloadable(app, context, &id.to_string()).await {
        Ok(Some(image)) => image,
        Err(error) if error.status.is_server_error() => return Err(error),
        Ok(None) | Err(_) => return Ok(None),
    };
    // Who runs the server of a read-only location would learn what others upload, and could hold that up.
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

/// The client learns which image to do without.
fn unreadable(image: ImageId, cause: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("image {image} cannot be read now: {cause}"))
}

fn malformed(what: &str) -> ApiError {
    ApiError::bad_request(format!("the delta {what}"))
}
