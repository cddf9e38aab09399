//! One look at one stored copy, slice by slice. It goes past the cache, which would answer for the store.

use std::sync::Arc;

use futures_util::TryStreamExt as _;
use glimpse_registry::image::{Image, Location};
use glimpse_store::{Stat, Store, StoreError};

use super::decide::Defect;
use crate::data::hashes::{Algorithm, Digests, Hashers};

/// What a look has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Seen {
    /// All that the record says of the data holds.
    Sound,
    /// With words for the log.
    Defect(Defect, String),
}

/// A look that is under way.
pub(super) struct Look {
    pub(super) image: Arc<Image>,
    pub(super) location: Location,
    /// Bytes that were read.
    pub(super) offset: u64,
    store: Arc<dyn Store>,
    /// From the first slice on.
    reading: Option<(Stat, Hashers)>,
}

impl Look {
    pub(super) fn new(image: Arc<Image>, location: Location, store: Arc<dyn Store>) -> Self {
        Self {
            image,
            location,
            offset: 0,
            store,
            reading: None,
        }
    }

    /// Reads so many bytes more; `None`: there are more still.
    pub(super) async fn advance(&mut self, slice: u64) -> Option<Seen> {
        self.read(slice).await.unwrap_or_else(|error| {
            let defect = match &error {
                StoreError::NotFound => Defect::Missing,
                StoreError::Damaged(_) => Defect::Corrupt,
                StoreError::Unavailable(_)
                | StoreError::Denied(_)
                | StoreError::BadLocation
                | StoreError::Unsupported(_)
                | StoreError::Exists
                | StoreError::InUse
                | StoreError::Full
                | StoreError::KeptFree => Defect::Unreadable,
            };
            Some(Seen::Defect(defect, error.to_string()))
        })
    }

    async fn read(&mut self, slice: u64) -> Result<Option<Seen>, StoreError> {
        let (image, url) = (&self.image, &self.location.url);
        let (stat, hashers) = match self.reading.take() {
            Some(reading) => reading,
            None => {
                let stat = self.store.stat(url).await?;
                if let Some(size) = image.size.filter(|size| *size != stat.size) {
                    let words = format!("{} bytes instead of {size}", stat.size);
                    return Ok(Some(Seen::Defect(Defect::WrongSize, words)));
                }
                if image.manifest.is_none() && algorithm(image).is_none() {
                    return Ok(Some(Seen::Sound));
                }
                let hashers = Hashers::start(algorithm(image), None);
                (stat, hashers.map_err(StoreError::unavailable)?)
            }
        };
        let range = self.offset..stat.size.min(self.offset.saturating_add(slice));
        let mut pieces = match &stat.parts {
            Some(data) => self.store.get_part(url, range.clone(), data).await?,
            None => self.store.get(url, range.clone()).await?,
        };
        while let Some(piece) = pieces.try_next().await? {
            self.offset += piece.len() as u64;
            hashers
                .update(&piece)
                .await
                .map_err(StoreError::unavailable)?;
        }
        if self.offset == range.end && range.end < stat.size {
            self.reading = Some((stat, hashers));
            return Ok(None);
        }
        let digests = hashers.finish().await.map_err(StoreError::unavailable)?;
        Ok(Some(match agrees(image, &digests) {
            true => Seen::Sound,
            false => Seen::Defect(Defect::Corrupt, "its hash is not the image's".to_owned()),
        }))
    }
}

/// The recorded hash, if this program knows its algorithm.
fn os_hash(image: &Image) -> Option<(Algorithm, &str)> {
    let algorithm = Algorithm::parse(image.os_hash_algo.as_deref()?)?;
    Some((algorithm, image.os_hash_value.as_deref()?))
}

/// Which of the API's hashes is computed. None beside a manifest, whose name proves every byte at a tenth of the cost.
fn algorithm(image: &Image) -> Option<Algorithm> {
    let md5 = image.checksum.as_ref().map(|_| Algorithm::Md5);
    let best = os_hash(image).map(|(algorithm, _)| algorithm).or(md5);
    best.filter(|_| image.manifest.is_none())
}

fn agrees(image: &Image, digests: &Digests) -> bool {
    match (image.manifest, os_hash(image), &image.checksum) {
        (Some(manifest), ..) => digests.manifest.encode().0.0 == manifest.name,
        (None, Some((_, hash)), _) => hash.eq_ignore_ascii_case(&digests.hash),
        (None, None, md5) => md5.iter().all(|md5| md5.eq_ignore_ascii_case(&digests.md5)),
    }
}
