//! Reads a whole image in the background to compute the hashes or manifest that its record lacks.
//!
//! The data is read in slices and bypasses the cache, since no client has asked for it. Before anything is recorded, it
//! must match every value in the record, and new data (`checks`) must pass the format inspection.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_model::image::Image;
use glimpse_protocol::hashes::{Algorithm, Hashers};
use glimpse_registry::command::ImageData;
use glimpse_store::StoreError;

use super::{
    checks::{is_new_data, recorded_length, strongest_hash},
    inspection::LocationInspector,
    loaded::compute_manifest_reference,
    pass::{choose_hash_algorithm, digests_match_record, save_manifest},
};
use crate::{
    download::locations::{Locations, ReadLocation},
    plane::DataPlane,
};

/// Why the hashes and manifest could not be recorded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A registry operation failed.
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    /// The image record changed while the data was being read.
    #[error("the image record changed during the read")]
    Changed,
    /// The data was rejected, and reading it again would not change that.
    #[error("the image data is {0}")]
    Refused(&'static str),
}

const DATA_MISMATCH: Error = Error::Refused("inconsistent with the image record");
const UNSAFE: Error = Error::Refused("unsafe");

/// A background read of one image that is in progress.
pub struct HashBackfill {
    /// The record of the image being read.
    pub image: Arc<Image>,
    location: ReadLocation,
    pieces: BoxStream<'static, Result<Bytes, StoreError>>,
    algorithm: Algorithm,
    hashers: Hashers,
    /// Checks the disk format for safety. `None` if the image has a manifest or Glance has accepted the data.
    inspector: Option<LocationInspector>,
}

/// Returns how many bytes of the object at `url` are the image's data, or `None` if its size rules it out.
fn length_to_read(plane: &DataPlane, image: &Image, url: &str, object_size: u64) -> Option<u64> {
    if image.size == Some(object_size) {
        return Some(object_size);
    }
    // Glance may have recorded too small a size, or 0. Only a recorded hash can then show which bytes are the image.
    let length = recorded_length(image).unwrap_or(object_size);
    let is_verifiable = strongest_hash(image).is_some() && !is_new_data(plane, image, url);
    (is_verifiable && length <= object_size).then_some(length)
}

impl HashBackfill {
    /// Starts reading from the first location whose object can hold the image.
    pub async fn begin(plane: &DataPlane, image: Arc<Image>) -> Result<Self, Error> {
        let mut failure = Error::Changed;
        let locations = Locations::of(&image, &plane.stores, &[]);
        for candidate in locations.iter() {
            let pieces = match candidate.store.stat(&candidate.url).await {
                Ok(stat) => match length_to_read(plane, &image, &candidate.url, stat.size) {
                    None => {
                        super::wrong_data::record(plane, &image).await;
                        Err(DATA_MISMATCH)
                    }
                    Some(0) => Ok(stream::empty().boxed()),
                    Some(length) => {
                        let pieces = candidate.store.get(&candidate.url, 0..length).await;
                        pieces.map_err(Into::into)
                    }
                },
                Err(error) => Err(error.into()),
            };
            let Ok(pieces) = pieces.map_err(|error| failure = error) else {
                continue;
            };
            let algorithm = choose_hash_algorithm(&image, plane.config.api.hashing_algorithm);
            let needs_inspection =
                image.manifest.is_none() && is_new_data(plane, &image, &candidate.url);
            let inspector =
                needs_inspection.then(|| LocationInspector::for_full_read(&image, &plane.config));
            return Ok(Self {
                location: candidate.clone(),
                pieces,
                algorithm,
                hashers: Hashers::start(Some(algorithm), None).map_err(StoreError::unavailable)?,
                inspector,
                image,
            });
        }
        Err(failure)
    }

    /// Reads about `slice` more bytes, at a lower priority than the store's clients. Returns the number read, which is
    /// smaller at the end of the data.
    pub async fn read(&mut self, plane: &DataPlane, slice: u64) -> Result<u64, Error> {
        let _permit = match plane.stores.get(&self.location.name) {
            Some(named) => Some(named.acquire_background_permit().await),
            None => None,
        };
        let mut bytes = 0;
        while bytes < slice
            && let Some(piece) = self.pieces.try_next().await?
        {
            bytes += piece.len() as u64;
            if let Some(inspector) = &mut self.inspector {
                inspector.update(&piece).map_err(|_| UNSAFE)?;
            }
            let hashed = self.hashers.update(&piece).await;
            hashed.map_err(StoreError::unavailable)?;
        }
        Ok(bytes)
    }

    /// Adds the missing hashes and manifest to the record, provided that the data matches every value already there.
    /// Call it after all data has been read.
    pub async fn record(self, plane: &DataPlane) -> Result<(), Error> {
        if self.inspector.is_some_and(|it| it.finish().is_err()) {
            return Err(UNSAFE);
        }
        let digests = self.hashers.finish().await;
        let digests = digests.map_err(StoreError::unavailable)?;
        let current = plane.registry.read().await?.image(self.image.id)?;
        let has_location =
            |current: &Arc<Image>| current.copies().any(|at| at.url == self.location.url);
        let current = current.filter(has_location).ok_or(Error::Changed)?;
        let length = recorded_length(&current).unwrap_or(digests.manifest.length());
        if !digests_match_record(&current, current.manifest, length, &digests, self.algorithm) {
            super::wrong_data::record(plane, &current).await;
            return Err(DATA_MISMATCH);
        }
        let mut data = ImageData::from_image(&current);
        if data.manifest.is_none() {
            save_manifest(plane, &current, &digests.manifest).await;
            data.manifest = Some(compute_manifest_reference(&digests.manifest));
        }
        // Clients see the hashes, so these wait for `min_age` even if the image was read sooner in order to verify it.
        let min_age = plane.config.workers.updater.min_age;
        let is_old = self.image.updated_at.plus(min_age) <= plane.registry.clock();
        if plane.config.locations.do_secure_hash && is_old {
            data.checksum.get_or_insert(digests.md5);
            if data.os_hash_value.is_none() {
                data.os_hash_algo = Some(self.algorithm.as_str().to_owned());
                data.os_hash_value = Some(digests.hash);
            }
        }
        if data != ImageData::from_image(&current) {
            let registry = &plane.registry;
            let attributes = current.attributes.clone();
            let set = registry.set_data(current.id, current.version, attributes, data, None);
            set.await?;
        }
        Ok(())
    }
}
