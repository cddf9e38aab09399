//! Decides whether data matches an image's record.
//!
//! A location that a client has added through Glimpse is new data, and gets all checks. Any other data was accepted by
//! Glance, under the rules of its time. It is only compared with the record, which may lack hashes or even a size.

use glimpse_cache::ManifestName;
use glimpse_model::{
    image::{Image, Location},
    status::Status,
};
use glimpse_protocol::hashes::{Algorithm, Digests};
use glimpse_store::StoreError;

use super::ManifestError;
use crate::{plane::DataPlane, stores::locations::Locations};

/// Returns whether the data at `url`, which is one of the image's copies, is new.
pub(super) fn is_new_data(plane: &DataPlane, image: &Image, url: &str) -> bool {
    let mut copies = image.copies();
    copies.any(|copy| copy.url == url && is_new_location(plane, image, &copy))
}

/// Returns whether any of the image's locations has new data.
pub(super) fn has_new_data(plane: &DataPlane, image: &Image) -> bool {
    let mut locations = image.locations.iter();
    locations.any(|location| is_new_location(plane, image, location))
}

/// Returns whether Glance has accepted the image's data, and no node has yet compared it with the hash in its record.
pub fn is_unverified_glance_image(plane: &DataPlane, image: &Image) -> bool {
    image.manifest.is_none() && strongest_hash(image).is_some() && !has_new_data(plane, image)
}

fn is_new_location(plane: &DataPlane, image: &Image, location: &Location) -> bool {
    if image.status == Status::Importing || location.is_added_by_client() {
        return true;
    }
    // Releases up to 0.1.2 do not mark the locations that they add. Glance never writes to a replicated registry, so
    // a URL on an external server is most likely such a location there.
    let store = plane.stores.get(&location.store);
    !plane.config.registry.is_database()
        && store.is_some_and(|named| !named.store.capabilities().writable)
}

/// Returns the strongest of the image's recorded hashes that can be computed, with its algorithm.
pub fn strongest_hash(image: &Image) -> Option<(Algorithm, &str)> {
    let algorithm = image.os_hash_algo.as_deref().and_then(Algorithm::parse);
    let secure = algorithm.zip(image.os_hash_value.as_deref());
    let md5 = image.checksum.as_deref().map(|md5| (Algorithm::Md5, md5));
    [secure, md5]
        .into_iter()
        .flatten()
        .find(|(_, value)| !value.is_empty())
}

/// Returns whether `digests`, whose secure hash is of `algorithm`, are those of the image's `length` bytes.
///
/// The record's manifest decides if it has one. Otherwise new data must match all hashes, and other data the strongest.
pub(super) fn matches_record(
    image: &Image,
    is_new: bool,
    length: u64,
    digests: &Digests,
    algorithm: Algorithm,
) -> bool {
    if digests.manifest.length() != length {
        return false;
    }
    if let Some(reference) = image.manifest {
        return digests.manifest.encode().0 == ManifestName(reference.name);
    }
    if is_new {
        let agrees = |recorded: &Option<String>, actual: &str| {
            let recorded = recorded.as_deref().unwrap_or_default();
            recorded.is_empty() || recorded.eq_ignore_ascii_case(actual)
        };
        let is_algorithm_known = image.os_hash_algo.as_deref() == Some(algorithm.as_str());
        return agrees(&image.checksum, &digests.md5)
            && (!is_algorithm_known || agrees(&image.os_hash_value, &digests.hash));
    }
    match strongest_hash(image) {
        // A pass that records hashes computes MD5 beside another hash.
        Some((Algorithm::Md5, md5)) if !digests.md5.is_empty() => {
            md5.eq_ignore_ascii_case(&digests.md5)
        }
        Some((_, hash)) => hash.eq_ignore_ascii_case(&digests.hash),
        None => true,
    }
}

/// Returns the length of the image's data, if the record has it. Glance records 0 for a size that it does not know.
pub fn recorded_length(image: &Image) -> Option<u64> {
    let length = image.manifest.map(|manifest| manifest.length);
    length.or(image.size.filter(|size| *size > 0))
}

/// Returns the length of the image's data from the record, or else from the first store that has the object.
pub(crate) async fn find_length(plane: &DataPlane, image: &Image) -> Result<u64, ManifestError> {
    if let Some(length) = recorded_length(image) {
        return Ok(length);
    }

    let mut failure = ManifestError::Lost;
    let locations = Locations::of(image, &plane.stores, &[]);
    for location in &locations.list {
        match location.store.stat(&location.url).await {
            Ok(stat) => return Ok(stat.size),
            Err(StoreError::Unavailable(_)) => failure = ManifestError::Unreachable,
            Err(_) => {}
        }
    }
    Err(failure)
}
