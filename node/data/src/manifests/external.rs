//! Finds and records the size, manifest and hashes of data on an external server, such as an `http` location.
//!
//! The size is checked before the location is accepted, and the manifest is recorded after the first full read. From
//! then on every chunk is verified against the manifest, so a later change at the origin is detected (OSSN-0065,
//! OSSN-0090). If a task added the location (`jobs/locate.rs`), the hashes are recorded as well.

use glimpse_http::outbound::{UrlRejected, redact_url};
use glimpse_model::image::Image;
use glimpse_protocol::hashes::{Algorithm, Digests};
use glimpse_registry::{
    Error as RegistryError, View, command::ImageData, outcome::Rejection, task::Source,
};

use super::loaded::{ManifestError, compute_manifest_reference};
use crate::{plane::DataPlane, stores::named::NamedStore};

/// Maximum number of attempts to update a record that is being changed concurrently.
const MAX_ATTEMPTS: usize = 16;

/// Checks that the URL filter for outgoing requests allows `url`. Stores bound to one configured server are exempt,
/// because their URLs cannot lead anywhere else.
pub async fn check_outbound_filter(
    plane: &DataPlane,
    store: &NamedStore,
    url: &str,
) -> Result<(), UrlRejected> {
    if store.store.capabilities().one_server {
        Ok(())
    } else {
        plane.outbound.check(url).await
    }
}

/// Returns the size in bytes, never 0, of the object at a user-supplied URL. Every failure returns `None`, so that the
/// response does not reveal the cause (OSSN-0078).
pub async fn size_at(plane: &DataPlane, store: &NamedStore, url: &str) -> Option<u64> {
    // An object in one of the operator's stores, such as Nova's snapshot in Ceph, needs no further room.
    let cap = if store.store.kind() == "http" {
        plane.image_size_cap()
    } else {
        plane.config.limits.max_image_size()
    };
    let cause = match check_outbound_filter(plane, store, url).await {
        Err(refusal) => refusal.0.to_owned(),
        Ok(()) => match store.store.stat(url).await {
            Ok(stat) if stat.size > cap => {
                format!(
                    "{} bytes, but limits.image_size_cap allows {cap}",
                    stat.size
                )
            }
            Ok(stat) if stat.size > 0 => return Some(stat.size),
            Ok(stat) => format!("{} bytes", stat.size),
            Err(error) => error.to_string(),
        },
    };
    tracing::info!(
        store = store.name,
        url = redact_url(url),
        cause,
        "rejected a location"
    );
    None
}

/// Writes the manifest computed from `url` to the image's record, with the hashes if a task is adding that location.
/// With `adds_missing_hashes`, it also writes those that the record lacks. `read` is the record from before the
/// computation. Fails if the image's data has changed since.
pub(crate) async fn add_manifest_to_image_record(
    plane: &DataPlane,
    read: &Image,
    url: &str,
    digests: &Digests,
    algorithm: Algorithm,
    adds_missing_hashes: bool,
) -> Result<(), ManifestError> {
    let failed =
        |error: RegistryError| ManifestError::Task(format!("cannot record the manifest: {error}"));
    let reference = compute_manifest_reference(&digests.manifest);
    let size_and_hashes = |image: &Image| {
        let hash = (image.os_hash_algo.clone(), image.os_hash_value.clone());
        (image.size, image.checksum.clone(), hash)
    };

    for _ in 0..MAX_ATTEMPTS {
        let view = plane.registry.read().await.map_err(failed)?;
        let image = view.image(read.id).map_err(failed)?;
        let current = image.ok_or(ManifestError::Lost)?;
        match current.manifest {
            Some(manifest) if manifest != reference => return Err(ManifestError::Differs),
            Some(_) if !adds_missing_hashes => return Ok(()),
            Some(_) | None => {}
        }
        if size_and_hashes(&current) != size_and_hashes(read)
            || !current.copies().any(|copy| copy.url == url)
        {
            return Err(ManifestError::Lost);
        }

        let mut data = ImageData::from_image(&current);
        data.manifest = Some(reference);
        if plane.config.locations.do_secure_hash
            && is_location_being_added(&view, &current).map_err(failed)?
        {
            if digests.md5.is_empty() {
                // The image's hashes were not computed, because the task that adds the location did not exist when the
                // read began. Fail, so that a retry reads the data again and hashes it.
                return Err(ManifestError::Busy);
            }
            data.checksum = Some(digests.md5.clone());
            data.os_hash_algo = Some(algorithm.as_str().to_owned());
            data.os_hash_value = Some(digests.hash.clone());
        } else if adds_missing_hashes {
            data.checksum.get_or_insert_with(|| digests.md5.clone());
            if data.os_hash_value.is_none() {
                data.os_hash_algo = Some(algorithm.as_str().to_owned());
                data.os_hash_value = Some(digests.hash.clone());
            }
        }
        if data == ImageData::from_image(&current) {
            return Ok(());
        }

        let registry = &plane.registry;
        let attributes = current.attributes.clone();
        let set = registry.set_data(current.id, current.version, attributes, data, None);
        match set.await {
            Ok(_) => return Ok(()),
            Err(RegistryError::Rejected(Rejection::VersionConflict { .. })) => {}
            Err(RegistryError::Rejected(Rejection::ImageNotFound)) => {
                return Err(ManifestError::Lost);
            }
            Err(error) => return Err(failed(error)),
        }
    }
    Err(ManifestError::Busy)
}

/// Returns whether the image is locked by a task that is adding a location to it.
fn is_location_being_added(view: &View, image: &Image) -> Result<bool, RegistryError> {
    let Some(holder) = image.import.as_ref().and_then(|import| import.task) else {
        return Ok(false);
    };
    let adds = |source| matches!(source, Source::Location { .. });
    Ok(view
        .task(holder)?
        .is_some_and(|task| adds(task.made.plan.source)))
}
