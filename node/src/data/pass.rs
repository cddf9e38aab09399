//! One pass over an image's data: its manifest comes of it, and its chunks stay in the cache, so that whoever
//! needed the one does not read the other again.
//!
//! What a store holds is believed only if all agrees with the record: the length, the MD5, the
//! configured hash, and the name of the manifest that comes out, which by itself already proves
//! every chunk. What came without a manifest is judged as an upload is, and `learn` records what was found.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, BoxStream, FuturesOrdered},
};
use glimpse_cache::{CHUNK_SIZE, ChunkRef, Keep, Manifest, ManifestName};
use glimpse_registry::{
    image::{Image, ManifestRef},
    status::Status,
};
use glimpse_store::{Stat, StoreError};
use tokio::time::Instant;

use super::{
    borrow,
    gather::Gather,
    hashes::{Algorithm, Digests, Pair},
    learn,
    locations::{Locations, Place},
    manifests::{Known, ManifestError},
    once, ranges,
    reading::Reading,
    upload,
};
use crate::{
    app::App,
    format::{Inspector, Rules},
    outbound::shown,
};

/// How often a long pass says how far it is.
const SAY_EVERY: std::time::Duration = std::time::Duration::from_secs(5);

/// Chunks that are being named and written at once.
const KEPT_AT_ONCE: usize = 4;

/// See the module.
pub(super) struct Pass {
    pub(super) app: Arc<App>,
    pub(super) image: Arc<Image>,
    /// Of the manifest that is lost; `None`: there was none yet.
    pub(super) reference: Option<ManifestRef>,
    /// Who reads along.
    pub(super) reading: Arc<Reading>,
}

impl Pass {
    /// Waits for its turn, and tries each location.
    pub(super) async fn run(&self) -> Result<Arc<Known>, ManifestError> {
        let Self {
            app,
            image,
            reference,
            reading,
        } = self;
        let locations = Locations::of(image, &app.stores, &[]);
        if reference.is_none()
            && !locations.are_near()
            && let Some(known) = once::readings::follow(app, image, reading).await
        {
            keep_manifest(app, image, &known.manifest).await;
            return Ok(known);
        }
        let manifests = &app.data.manifests;
        let permits = match reference {
            Some(_) => &manifests.rebuilds.permits,
            None => &manifests.rebuilds.learning,
        };
        let permit = permits.acquire().await;
        // An image with equal data may have been first.
        if let Some(known) = reference.and_then(|reference| manifests.in_memory(&reference)) {
            return known;
        }
        if let Some(reference) = *reference
            && let Some(manifest) = borrow::from_others(app, image, reference).await
        {
            drop(permit);
            return Ok(manifests.insert(ManifestName(reference.name), manifest));
        }
        let length = reading.length();
        match reference {
            Some(_) => tracing::warn!(
                image.id = %image.id,
                bytes = length,
                "the manifest is lost or damaged; computing it from the data"
            ),
            None => tracing::info!(
                image.id = %image.id,
                bytes = length,
                "the data came without a manifest; computing it"
            ),
        }
        let algorithm = algorithm(image, app.config.api.hashing_algorithm);
        // Whether all that was read whole was not the image's.
        let mut differs = !locations.is_empty();
        let mut away = false;
        for place in locations.iter() {
            let url = place.url.as_str();
            let read = match place.store.stat(url).await {
                Ok(stat) if stat.size == length => {
                    self.read(&locations, place, &stat, algorithm).await
                }
                Ok(Stat { size, .. }) => Err(format!("{size} bytes instead of {length}")),
                Err(error) => {
                    away |= matches!(error, StoreError::Unavailable(_));
                    Err(error.to_string())
                }
            };
            let failure = match read {
                Ok(Some(digests)) if agrees(image, *reference, length, &digests, algorithm) => {
                    // First: a node that sees it in the record asks for it, and would read all of the data again.
                    keep_manifest(app, image, &digests.manifest).await;
                    if reference.is_none() {
                        learn::record(app, image, url, &digests, algorithm).await?;
                    }
                    let (name, _) = digests.manifest.encode();
                    return Ok(manifests.insert(name, digests.manifest));
                }
                Ok(Some(_)) => "the data is not the image's".to_owned(),
                Ok(None) => "the data is unsafe".to_owned(),
                Err(failure) => {
                    differs = false;
                    failure
                }
            };
            tracing::error!(
                image.id = %image.id,
                store = place.name,
                location = shown(url),
                failure,
                "no manifest from this location"
            );
        }
        Err(match (differs, away) {
            (true, _) => ManifestError::Differs,
            (false, true) => ManifestError::Away,
            (false, false) => ManifestError::Lost,
        })
    }

    /// Reads an object of the right length; `None`: it must not be kept.
    async fn read(
        &self,
        locations: &Locations,
        place: &Place,
        stat: &Stat,
        algorithm: Algorithm,
    ) -> Result<Option<Digests>, String> {
        let length = self.reading.length();
        if let Some(data) = &stat.parts {
            let parts = ranges::read(locations, place, length, data);
            let failure = match self.take(place, parts, algorithm).await {
                Err(failure) if self.is_needed() => failure,
                read => return read,
            };
            // It was changed meanwhile, say, or the server gives fewer at once than it has to.
            tracing::info!(
                image.id = %self.image.id,
                store = place.name,
                location = shown(&place.url),
                failure,
                "reading the data by several ranges at once failed; all is read again in one stream"
            );
        }
        let whole = match length {
            0 => stream::empty().boxed(),
            _ => {
                let stream = place.store.get(&place.url, 0..length).await;
                stream.map_err(|e| e.to_string())?
            }
        };
        self.take(place, whole, algorithm).await
    }

    /// Takes in all of an object. Its chunks go into the cache as they come, and are told to who reads along.
    async fn take(
        &self,
        place: &Place,
        mut stream: BoxStream<'_, Result<Bytes, StoreError>>,
        algorithm: Algorithm,
    ) -> Result<Option<Digests>, String> {
        let image = &self.image;
        // What came by its URL was never judged.
        let unknown = self.reference.is_none();
        let mut judged = unknown.then(|| Inspector::new(safety(image, &self.app)));
        // Nothing to compare them with, and nobody to record them for: the names of the chunks will do.
        let wanted =
            image.checksum.is_some() || image.os_hash_value.is_some() || image.import.is_some();
        let hashes = wanted.then(|| Pair::start(algorithm)).transpose();
        let hashes = hashes.map_err(|e| e.to_string())?;
        let (mut found, mut kept) = (Manifest::default(), FuturesOrdered::new());
        let (mut cut, mut ended) = (Cut::default(), false);
        let mut said = Instant::now();
        loop {
            tokio::select! {
                Some(chunk) = kept.next() => {
                    let (chunk, len) = chunk?;
                    self.reading.note(found.chunk_count(), chunk, len);
                    found.append(chunk, len).ok_or("more chunks than can be counted")?;
                }
                piece = stream.next(), if !ended && kept.len() < KEPT_AT_ONCE => {
                    let Some(piece) = piece else {
                        ended = true;
                        kept.extend(cut.rest().map(|chunk| self.keep(chunk, place.keep)));
                        continue;
                    };
                    let mut piece = piece.map_err(|e| e.to_string())?;
                    if judged.as_mut().is_some_and(|j| j.update(&piece).is_err()) {
                        return Ok(None);
                    }
                    if let Some(hashes) = &hashes {
                        hashes.update(&piece).await.map_err(|e| e.to_string())?;
                    }
                    while !piece.is_empty() {
                        kept.extend(cut.fill(&mut piece).map(|chunk| self.keep(chunk, place.keep)));
                    }
                    if said.elapsed() >= SAY_EVERY {
                        self.say(found.length())?;
                        said = Instant::now();
                    }
                }
                else => break,
            }
        }
        if judged.is_some_and(|judged| judged.finish().is_err()) {
            return Ok(None);
        }
        let (md5, hash) = match hashes {
            Some(hashes) => hashes.finish().await.map_err(|e| e.to_string())?,
            None => Default::default(),
        };
        Ok(Some(Digests {
            md5: hex::encode(md5),
            hash: hex::encode(hash),
            signed: Vec::new(),
            manifest: found,
        }))
    }

    /// Has the cache take a chunk, from now on.
    fn keep(
        &self,
        (pieces, len): (Vec<Bytes>, u32),
        keep: Keep,
    ) -> impl Future<Output = Result<(ChunkRef, u32), String>> + use<> {
        let kept = self.app.cache.keep(pieces, keep);
        async move { Ok((kept.await.map_err(|error| error.to_string())?, len)) }
    }

    /// Says how far it is; an error where nobody needs it any more.
    fn say(&self, done: u64) -> Result<(), String> {
        let (id, length) = (self.image.id, self.reading.length());
        tracing::info!(image.id = %id, done, of = length, "computing the manifest");
        match self.is_needed() {
            true => Ok(()),
            false => Err("the image was deleted or needs it no more".to_owned()),
        }
    }

    fn is_needed(&self) -> bool {
        let now = self.app.registry.read_local().image(self.image.id);
        !now.is_ok_and(|now| now.is_none_or(|now| now.status == Status::Queued))
    }
}

/// Cuts a stream into chunks.
#[derive(Default)]
struct Cut(Gather);

impl Cut {
    /// Takes from the front of `data` what the chunk under way lacks. The chunk and its length, once it
    /// is whole.
    fn fill(&mut self, data: &mut Bytes) -> Option<(Vec<Bytes>, u32)> {
        let room = CHUNK_SIZE as usize - self.0.len();
        self.0.push(data.split_to(room.min(data.len())));
        (self.0.len() == CHUNK_SIZE as usize).then(|| self.take())
    }

    /// What is left at the end.
    fn rest(&mut self) -> Option<(Vec<Bytes>, u32)> {
        (self.0.len() > 0).then(|| self.take())
    }

    fn take(&mut self) -> (Vec<Bytes>, u32) {
        let gathered = std::mem::take(&mut self.0);
        let len = u32::try_from(gathered.len()).unwrap_or(CHUNK_SIZE);
        (gathered.into_pieces(), len)
    }
}

/// Of what is asked of uploads that which keeps their readers safe: the reference does not hold data at
/// locations to its declared format.
pub(super) fn safety(image: &Image, app: &App) -> Rules {
    Rules {
        require_match: false,
        ..upload::rules(image, &app.config)
    }
}

/// The hash to compute: the record's, if it is known here; else the one for data of which it will be
/// recorded.
pub(super) fn algorithm(image: &Image, configured: Algorithm) -> Algorithm {
    let named = image.os_hash_algo.as_deref();
    named.and_then(Algorithm::parse).unwrap_or(configured)
}

/// Whether the data is the image's in every respect.
pub(super) fn agrees(
    image: &Image,
    reference: Option<ManifestRef>,
    length: u64,
    digests: &Digests,
    algorithm: Algorithm,
) -> bool {
    let same = |recorded: &Option<String>, found: &str| {
        recorded
            .as_deref()
            .is_none_or(|recorded| recorded.eq_ignore_ascii_case(found))
    };
    let hash_known = image.os_hash_algo.as_deref() == Some(algorithm.as_str());
    let named = reference.is_none_or(|reference| {
        let (name, _) = digests.manifest.encode();
        name.0 == reference.name
    });
    named
        && digests.manifest.length() == length
        && same(&image.checksum, &digests.md5)
        && (!hash_known || same(&image.os_hash_value, &digests.hash))
}

/// Keeps the body for the next start; one that cannot be kept serves from memory.
pub(super) async fn keep_manifest(app: &App, image: &Image, manifest: &Manifest) {
    let (bodies, manifest) = (Arc::clone(&app.manifests), manifest.clone());
    let kept = tokio::task::spawn_blocking(move || bodies.put(&manifest)).await;
    let failure = match kept {
        Ok(Ok(_)) => {
            tracing::info!(image.id = %image.id, "the manifest is there again");
            return;
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::error!(image.id = %image.id, failure, "the manifest could not be kept");
}

#[cfg(test)]
mod tests {
    use glimpse_cache::{CHUNK_SIZE, ManifestBuilder};
    use glimpse_registry::image::{ImageId, Timestamp, Version, Visibility};

    use super::*;
    use crate::data::tests::rig::attributes;

    fn digests() -> Digests {
        let mut builder = ManifestBuilder::new();
        builder.update(b"data");
        Digests {
            md5: "8d777f385d3dfec8815d20f7496026dc".to_owned(),
            hash: "hash".to_owned(),
            signed: Vec::new(),
            manifest: builder.finish(),
        }
    }

    fn record() -> (Image, ManifestRef) {
        let Digests {
            md5,
            hash,
            manifest,
            ..
        } = digests();
        let reference = ManifestRef {
            name: manifest.encode().0.0,
            length: 4,
            chunk_size: CHUNK_SIZE,
        };
        let image = Image {
            id: ImageId([1; 16]),
            row: 0,
            version: Version::default(),
            status: Status::Active,
            attributes: attributes("owner", Visibility::Shared),
            size: Some(4),
            virtual_size: None,
            checksum: Some(md5),
            os_hash_algo: Some("sha512".to_owned()),
            os_hash_value: Some(hash),
            created_at: Timestamp::default(),
            updated_at: Timestamp::default(),
            locations: Vec::new(),
            manifest: Some(reference),
            upload: None,
            import: None,
        };
        (image, reference)
    }

    #[test]
    fn data_is_believed_only_if_all_that_the_record_says_agrees() {
        let (image, reference) = record();
        assert_eq!(algorithm(&image, Algorithm::Md5), Algorithm::Sha512);
        let agrees = |image: &Image, reference: ManifestRef| {
            let algorithm = algorithm(image, Algorithm::Md5);
            agrees(
                image,
                Some(reference),
                reference.length,
                &digests(),
                algorithm,
            )
        };
        assert!(agrees(&image, reference));
        let other = |change: &dyn Fn(&mut Image, &mut ManifestRef)| {
            let (mut image, mut reference) = record();
            change(&mut image, &mut reference);
            agrees(&image, reference)
        };
        assert!(!other(&|_, reference| reference.name[31] ^= 1));
        assert!(!other(&|_, reference| reference.length = 5));
        assert!(!other(&|image, _| image.checksum = Some("0".repeat(32))));
        assert!(!other(
            &|image, _| image.os_hash_value = Some("other".to_owned())
        ));
        // A hash that this program does not know proves nothing, and the rest is proof enough.
        assert!(other(&|image, _| {
            image.os_hash_algo = Some("blake9".to_owned());
            image.os_hash_value = Some("other".to_owned());
        }));
        assert!(other(&|image, _| {
            image.checksum = None;
            image.os_hash_algo = None;
            image.os_hash_value = None;
        }));
    }
}
