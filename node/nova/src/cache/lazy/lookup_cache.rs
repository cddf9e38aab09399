//! Keeps what lookups have fetched and the chunk cache does not hold, so that the first open need not fetch it again.

use std::{collections::HashMap, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::future::try_join_all;
use glimpse_base::concurrency::spawn;
use glimpse_edge::data::{Image, Reader, VerifiedBy};
use parking_lot::Mutex;

use crate::mount::layout::ImageName;

/// The size of the kept tables at which they are dropped. The usual image has less than 3 MiB.
const MAX_TABLE_BYTES: usize = 32 << 20;

/// Limits on one request for tables.
const MAX_REQUEST_BYTES: u64 = 1 << 20;
const MAX_REQUEST_TABLES: u64 = 64;

/// The qcow2 tables of recent lookups, and the boot set of the latest.
#[derive(Default)]
pub(in crate::cache) struct LookupCache {
    tables: Mutex<HashMap<(ImageName, Range<u64>), Bytes>>,
    boot_set: Arc<Mutex<Option<NamedBootSet>>>,
}

type NamedBootSet = (ImageName, Vec<Range<u64>>);

impl LookupCache {
    /// Returns the tables at `ranges` of an image, and gets those that are not kept with `fetch`.
    pub(super) async fn tables<E, F: Future<Output = Result<Vec<Bytes>, E>>>(
        &self,
        image: &Image,
        ranges: Vec<Range<u64>>,
        fetch: impl Fn(Vec<Range<u64>>) -> F,
    ) -> Result<Vec<Bytes>, E> {
        let name = ImageName::new(image.id, &image.tag);
        if let Some(tables) = self.kept_tables(name, &ranges) {
            return Ok(tables);
        }

        // Data that is not verified yet may turn out to be wrong.
        let is_verified = has_verified_chunks(image);
        let table_bytes = ranges.first().map_or(0, |range| range.end - range.start);
        let per_request = (MAX_REQUEST_BYTES / table_bytes.max(1)).clamp(1, MAX_REQUEST_TABLES);
        let mut requests = Vec::new();
        for group in ranges.chunks(per_request as usize) {
            requests.push(fetch(group.to_vec()));
        }
        let tables = try_join_all(requests).await?.concat();

        if is_verified {
            self.keep_tables(name, ranges, &tables);
        }
        Ok(tables)
    }

    fn kept_tables(&self, name: ImageName, ranges: &[Range<u64>]) -> Option<Vec<Bytes>> {
        let kept = self.tables.lock();
        ranges
            .iter()
            .map(|range| kept.get(&(name, range.clone())).cloned())
            .collect()
    }

    fn keep_tables(&self, name: ImageName, ranges: Vec<Range<u64>>, tables: &[Bytes]) {
        let mut kept = self.tables.lock();
        if kept.values().map(Bytes::len).sum::<usize>() > MAX_TABLE_BYTES {
            kept.clear();
        }
        for (range, table) in ranges.into_iter().zip(tables) {
            // The table may be a slice that keeps a whole chunk in memory.
            kept.insert((name, range), Bytes::copy_from_slice(table));
        }
    }

    /// Asks for the image's boot set in the background.
    pub(super) fn request_boot_set(&self, reader: Reader) {
        let latest = Arc::clone(&self.boot_set);
        spawn(async move {
            let set = reader.fetch_boot_set().await;
            *latest.lock() = Some((ImageName::new(reader.image.id, &reader.image.tag), set));
        });
    }

    /// Returns the image's boot set, if that has arrived and no other since.
    pub(super) fn take_boot_set(&self, name: ImageName) -> Option<Vec<Range<u64>>> {
        let taken = self.boot_set.lock().take_if(|(other, _)| *other == name);
        taken.map(|(_, set)| set)
    }
}

/// Returns true if the image has a manifest, against which any part of it can be verified.
pub(super) fn has_verified_chunks(image: &Image) -> bool {
    matches!(image.verification_and_etag(), Some((VerifiedBy::Chunks, _)))
}
