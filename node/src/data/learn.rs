//! What is learned of data that others hold (an `http` location): its size before it is taken, and what
//! its first whole read tells, recorded: its manifest, which from then on proves every chunk, so that an
//! origin whose data changes later is found out (OSSN-0065, OSSN-0090).
//!
//! Where a task added the location (`jobs/locate.rs`), the hashes are recorded as well.

use glimpse_cache::CHUNK_SIZE;
use glimpse_registry::{
    Error as RegistryError, View,
    command::ImageData,
    image::{Image, ManifestRef},
    outcome::Rejection,
    task::Source,
};

use super::{
    hashes::{Algorithm, Digests},
    manifests::ManifestError,
};
use crate::{
    app::{App, NamedStore},
    outbound::{Refused, shown},
};

/// How often a change starts over because the image was changed by others.
const ATTEMPTS: usize = 16;

/// Whether a location may be fetched. That of a configured server leads nowhere else.
pub async fn filter(app: &App, store: &NamedStore, url: &str) -> Result<(), Refused> {
    match store.store.capabilities().one_server {
        true => Ok(()),
        false => app.outbound.check(url).await,
    }
}

/// Bytes of what is at a URL that users may name; never 0. `None`: it cannot be had, which has one
/// answer, whatever the cause (OSSN-0078).
pub async fn size_at(app: &App, store: &NamedStore, url: &str) -> Option<u64> {
    let cause = match filter(app, store, url).await {
        Err(refusal) => refusal.0.to_owned(),
        Ok(()) => match store.store.stat(url).await {
            Ok(stat) if stat.size > 0 && stat.size <= app.config.limits.image_size_cap => {
                return Some(stat.size);
            }
            Ok(stat) => format!("{} bytes", stat.size),
            Err(error) => error.to_string(),
        },
    };
    tracing::info!(
        store = store.name,
        url = shown(url),
        cause,
        "a location is refused"
    );
    None
}

/// Records what the data at `url` was found to be, if the image is still the one that was read.
pub(super) async fn record(
    app: &App,
    read: &Image,
    url: &str,
    digests: &Digests,
    algorithm: Algorithm,
) -> Result<(), ManifestError> {
    let failed = |error: RegistryError| ManifestError::Task(format!("recording it: {error}"));
    let (name, _) = digests.manifest.encode();
    let reference = ManifestRef {
        name: name.0,
        length: digests.manifest.length(),
        chunk_size: CHUNK_SIZE,
    };
    let of = |image: &Image| {
        let hash = (image.os_hash_algo.clone(), image.os_hash_value.clone());
        (image.size, image.checksum.clone(), hash)
    };
    for _ in 0..ATTEMPTS {
        let view = app.registry.read().await.map_err(failed)?;
        let image = view.image(read.id).map_err(failed)?;
        let now = image.ok_or(ManifestError::Lost)?;
        if let Some(manifest) = now.manifest {
            return match manifest == reference {
                true => Ok(()),
                false => Err(ManifestError::Differs),
            };
        }
        if of(&now) != of(read) || !now.copies().any(|copy| copy.url == url) {
            return Err(ManifestError::Lost);
        }
        let mut data = ImageData::of(&now);
        data.manifest = Some(reference);
        if app.config.locations.do_secure_hash && is_being_added(&view, &now).map_err(failed)? {
            if digests.md5.is_empty() {
                // Begun before the task, when nobody needed hashes.
                return Err(ManifestError::Busy);
            }
            data.checksum = Some(digests.md5.clone());
            data.os_hash_algo = Some(algorithm.as_str().to_owned());
            data.os_hash_value = Some(digests.hash.clone());
        }
        let attributes = now.attributes.clone();
        let set = app
            .registry
            .set_data(now.id, now.version, attributes, data, None);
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

/// Whether a task holds the image that adds a location to it.
fn is_being_added(view: &View, image: &Image) -> Result<bool, RegistryError> {
    let Some(holder) = image.import.as_ref().and_then(|import| import.task) else {
        return Ok(false);
    };
    let adds = |source| matches!(source, Source::Location { .. });
    Ok(view
        .task(holder)?
        .is_some_and(|task| adds(task.made.plan.source)))
}
