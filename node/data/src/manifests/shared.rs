//! Keeps manifests in the database, because unconnected nodes cannot ask each other for them.
//!
//! The internal record `manifest/DIGEST` is a `Header`. The records `manifest-part/DIGEST/N` have the encoded manifest
//! in Base64. The header is written first and removed last, so it leads to every part. A reader verifies the digest, and
//! computes the manifest from the data if a part is missing or wrong. A failure here therefore only costs time.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::try_join_all;
use glimpse_base::Timestamp;
use glimpse_cache::{Manifest, ManifestName};
use glimpse_registry::{Error, Registry, View, note::Note};
use serde::{Deserialize, Serialize};

use crate::{
    plane::DataPlane,
    records::table::{MANIFEST_PARTS, MANIFESTS},
};

/// The version of the records. Those of any other version are neither read nor removed.
const VERSION: u32 = 1;

/// An image of up to this many bytes is read so quickly that its manifest is not worth the writes.
const SMALL_IMAGE: u64 = 8 << 20;

/// The size of a part, which covers 1 GiB of an image. In Base64 it is below every `registry.max_command_size`.
const PART_BYTES: usize = 32 << 10;

/// The number of records that are written at once, so that they can share a transaction.
const CONCURRENT_WRITES: usize = 32;

#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    version: u32,
    parts: u16,
    written_at: Timestamp,
}

fn header_note(name: ManifestName) -> Note<Header> {
    MANIFESTS.note(hex::encode(name.0))
}

fn part_key(name: ManifestName, number: u16) -> String {
    format!(
        "{}{}/{number}",
        MANIFEST_PARTS.prefix(),
        hex::encode(name.0)
    )
}

/// Writes a manifest to the database if other nodes need it there. A failure is only logged.
pub(crate) async fn publish(plane: &DataPlane, manifest: &Manifest) {
    if plane.is_unconnected()
        && manifest.length() > SMALL_IMAGE
        // The future is boxed, so that it does not enlarge the future of every upload.
        && let Err(error) = Box::pin(write(&plane.registry, manifest)).await
    {
        tracing::warn!(%error, "cannot write a manifest to the database; other nodes will compute it from the data");
    }
}

async fn write(registry: &Registry, manifest: &Manifest) -> Result<(), Error> {
    let (name, body) = manifest.encode();
    // Only an image of about 64 TiB has more parts. Each node then computes its manifest.
    let Ok(parts) = u16::try_from(body.len().div_ceil(PART_BYTES)) else {
        return Ok(());
    };
    let header = Header {
        version: VERSION,
        parts,
        written_at: registry.shared_clock(),
    };
    header_note(name).put(registry, &header).await?;

    let mut records = Vec::new();
    for (number, part) in (0..parts).zip(body.chunks(PART_BYTES)) {
        records.push((part_key(name, number), Some(STANDARD.encode(part))));
    }
    put_all(registry, &records).await
}

/// Writes the records that have a value, and removes the others.
async fn put_all(registry: &Registry, records: &[(String, Option<String>)]) -> Result<(), Error> {
    for group in records.chunks(CONCURRENT_WRITES) {
        let mut writes = Vec::new();
        for (key, value) in group {
            writes.push(registry.put_note(key, value.clone()));
        }
        try_join_all(writes).await?;
    }
    Ok(())
}

/// Returns the manifest if the registry has it intact. Blocks.
pub(super) fn read(view: &View, name: ManifestName) -> Option<Manifest> {
    let header = header_note(name).get(view).ok()??;
    if header.version != VERSION {
        return None;
    }
    let mut body = Vec::new();
    for number in 0..header.parts {
        let part = view.note(&part_key(name, number)).ok()??;
        body.extend(STANDARD.decode(part).ok()?);
    }
    Manifest::decode(name, body).ok()
}

/// Lists up to `limit` digests greater than `after`, in order, each with the time from its last write until `now`.
pub fn list(
    view: &View,
    after: Option<ManifestName>,
    limit: usize,
    now: Timestamp,
) -> Result<Vec<(ManifestName, Duration)>, Error> {
    let from = hex::encode(after.map_or([0; 32], |name| name.0));
    let mut found = Vec::new();
    for note in view.notes(MANIFESTS.prefix(), &from)? {
        if found.len() == limit {
            break;
        }
        let (digest, json) = note?;
        let mut name = ManifestName([0; 32]);
        if hex::decode_to_slice(digest, &mut name.0).is_ok()
            && Some(name) != after
            && let Ok(header) = serde_json::from_str::<Header>(&json)
            && header.version == VERSION
        {
            found.push((name, now.since(header.written_at)));
        }
    }
    Ok(found)
}

/// Removes manifests from the registry.
pub async fn remove(registry: &Registry, names: &[ManifestName]) -> Result<(), Error> {
    let (mut parts, mut headers) = (Vec::new(), Vec::new());
    for &name in names {
        let note = header_note(name);
        // Another node may have removed it already.
        let Some(header) = note.get(&registry.read_local())? else {
            continue;
        };
        parts.extend((0..header.parts).map(|number| (part_key(name, number), None)));
        headers.push((note.key().to_owned(), None));
    }
    put_all(registry, &parts).await?;
    put_all(registry, &headers).await
}

#[cfg(test)]
mod tests {
    use glimpse_cache::{CHUNK_SIZE, ChunkName, ChunkRef};

    use super::*;
    use crate::testing::Fixture;

    /// Returns a manifest of three parts.
    fn large_manifest() -> Manifest {
        let mut manifest = Manifest::default();
        for number in 0..2500_u32 {
            let chunk = ChunkRef::Data(ChunkName(*blake3::hash(&number.to_le_bytes()).as_bytes()));
            manifest.append(chunk, CHUNK_SIZE).unwrap();
        }
        manifest
    }

    #[tokio::test]
    async fn manifest_is_read_only_while_intact_and_is_removed_completely() {
        let fixture = Fixture::open();
        let registry = &fixture.services.registry;
        let manifest = large_manifest();
        let (name, _) = manifest.encode();
        write(registry, &manifest).await.unwrap();

        let view = registry.read_local();
        assert_eq!(view.notes_under("manifest-part/", 9).unwrap().len(), 3);
        assert_eq!(read(&view, name), Some(manifest));
        let now = registry.shared_clock();
        assert_eq!(list(&view, None, 9, now).unwrap()[0].0, name);
        assert!(list(&view, Some(name), 9, now).unwrap().is_empty());
        drop(view);

        let key = part_key(name, 1);
        for damaged in [Some("AAAA".to_owned()), Some("?".to_owned()), None] {
            registry.put_note(&key, damaged).await.unwrap();
            assert_eq!(read(&registry.read_local(), name), None);
        }

        remove(registry, &[name]).await.unwrap();
        let left = registry.read_local().notes_under("manifest", 9).unwrap();
        assert!(left.is_empty(), "{left:?}");
    }
}
