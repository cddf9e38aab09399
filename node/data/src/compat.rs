//! Deprecated constructors that keep code written for release 8c8fe7e compiling. They take the whole `App` and get the
//! `DataPlane` from it through `AsRef`.

use std::{ops::Range, sync::Arc};

use glimpse_cache::ChunkName;
use glimpse_http::slots::Slot;
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::image::ImageId;
use glimpse_store::StoreError;

use crate::{
    download::{
        ChunkBody,
        locations::{Locations, ReadLocation},
        source::ChunkSource,
        trusted::TrustedBody,
    },
    manifests::pass_progress::ChunkDigests,
    plane::DataPlane,
};

impl ChunkBody {
    /// Creates a response body that serves an image range chunk by chunk, using the data plane of `app`.
    #[deprecated = "use `from_plane`"]
    pub fn new(
        app: Arc<impl AsRef<Arc<DataPlane>>>,
        names: ChunkDigests,
        locations: Arc<Locations>,
        chunks: Arc<ChunkUse>,
        range: Range<u64>,
        slot: Slot,
    ) -> Self {
        let plane = Arc::clone((*app).as_ref());
        Self::from_plane(plane, names, locations, chunks, range, slot)
    }
}

impl ChunkSource {
    /// Creates the source from which the cache fetches a chunk, using the data plane of `app`.
    #[deprecated = "use `from_plane`"]
    pub fn new(
        app: Arc<impl AsRef<Arc<DataPlane>>>,
        locations: Arc<Locations>,
        name: ChunkName,
        offset: u64,
    ) -> Self {
        Self::from_plane(Arc::clone((*app).as_ref()), locations, name, offset)
    }

    /// Creates the source from which the cache fetches a chunk for another node, using the data plane of `app`.
    #[deprecated = "use `for_peer`"]
    pub fn for_another(
        app: Arc<impl AsRef<Arc<DataPlane>>>,
        locations: Arc<Locations>,
        name: ChunkName,
        offset: u64,
    ) -> Self {
        Self::for_peer(Arc::clone((*app).as_ref()), locations, name, offset)
    }
}

impl TrustedBody {
    /// Creates a response body that streams a byte range directly from a store, using the data plane of `app`.
    #[deprecated = "use `open`"]
    pub async fn begin(
        app: Arc<impl AsRef<Arc<DataPlane>>>,
        image: ImageId,
        place: &ReadLocation,
        range: Range<u64>,
        chunks: Arc<ChunkUse>,
    ) -> Result<Self, StoreError> {
        Self::open(Arc::clone((*app).as_ref()), image, place, range, chunks).await
    }
}
