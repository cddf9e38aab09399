//! Measures how much less than their sizes the images in file stores take on disk. A raw disk is mostly zeros, which a
//! store leaves as holes.
//!
//! Nothing records that, so the node asks for each file once and keeps the answer in memory. It measures only the
//! largest images, where nearly all holes are. Any other copy counts with its size.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use glimpse_base::{ImageId, Timestamp, concurrency::spawn_blocking};
use glimpse_model::{
    image::{Image, Location, Version},
    query::{
        Direction, Filter, ListQuery, MemberFilter, NumberColumn, Scope, SortKey, VisibilityFilter,
    },
};
use glimpse_registry::{Result, View};
use tokio::time::timeout;

use crate::plane::DataPlane;

/// The most images that are measured of each kind: visible, hidden and retained.
const MAX_IMAGES: usize = 5000;

/// The most memory for the records of one kind.
const MAX_RECORD_BYTES: usize = 64 << 20;

/// A smaller image is not worth a call.
const MIN_IMAGE_BYTES: u64 = 1 << 20;

const CONCURRENT_CALLS: usize = 8;

/// How long one report waits. The next one continues with the remaining files.
const TIMEOUT: Duration = Duration::from_secs(2);

/// An image, the version of its record, and the number of one of its copies. A rebuilt copy changes the version.
type CopyKey = (ImageId, Version, usize);

/// The bytes that each measured copy takes on disk.
pub(super) type Measurements = HashMap<CopyKey, u64>;

/// The bytes by which files are smaller on disk than their images' sizes.
#[derive(Default)]
pub(super) struct Holes {
    /// By store, and by the node that has the copies if their locations name one.
    by_place: BTreeMap<(String, Option<String>), u64>,
    /// By owner, with one copy for each store.
    by_project: BTreeMap<Option<String>, u64>,
}

impl Holes {
    /// Returns the holes in a store, or in one node's part of it.
    pub(super) fn in_store(&self, store: &str, node: Option<&str>) -> u64 {
        let parts = self.by_place.iter().filter(|((name, holder), _)| {
            name == store && (node.is_none() || holder.as_deref() == node)
        });
        parts.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    pub(super) fn of_project(&self, id: Option<&str>) -> u64 {
        let holes = self.by_project.get(&id.map(str::to_owned));
        holes.copied().unwrap_or(0)
    }

    fn add_image(&mut self, image: &Image, measured: &Measurements) {
        let mut counted_stores = BTreeSet::new();
        for (key, copy) in keyed_copies(image) {
            let Some(disk_bytes) = measured.get(&key) else {
                continue;
            };
            let holes = image.size.unwrap_or(0).saturating_sub(*disk_bytes);
            let place = (copy.store.clone(), copy.holder().map(str::to_owned));
            let total = self.by_place.entry(place).or_default();
            *total = total.saturating_add(holes);

            if counted_stores.insert(copy.store) {
                let owner = image.attributes.owner.clone();
                let total = self.by_project.entry(owner).or_default();
                *total = total.saturating_add(holes);
            }
        }
    }
}

fn keyed_copies(image: &Image) -> impl Iterator<Item = (CopyKey, Location)> {
    let copies = image.copies().enumerate();
    copies.map(|(number, copy)| ((image.id, image.version, number), copy))
}

/// Returns the holes, or `None` if there was no time to measure all files.
pub(super) async fn measure(plane: &Arc<DataPlane>) -> Option<Holes> {
    let mut stores = plane.stores.by_name.values();
    if stores.all(|named| named.store.kind() != "file") {
        return Some(Holes::default());
    }
    let view = plane.registry.read_local();
    // The report itself fails if the registry cannot be read.
    let images = spawn_blocking(move || largest_images(&view))
        .await
        .ok()?
        .ok()?;

    // Building the table anew drops the copies that are gone.
    let known = plane.data.last_use.disk_bytes.lock().clone();
    let (mut measured, mut calls) = (Measurements::new(), Vec::new());
    for image in &images {
        for (key, copy) in keyed_copies(image) {
            match known.get(&key) {
                Some(bytes) => measured.extend([(key, *bytes)]),
                None => calls.push(measure_copy(plane, key, copy)),
            }
        }
    }

    let mut results = stream::iter(calls).buffer_unordered(CONCURRENT_CALLS);
    let collect = async {
        while let Some(result) = results.next().await {
            measured.extend(result);
        }
    };
    let is_complete = timeout(TIMEOUT, collect).await.is_ok();

    let mut holes = Holes::default();
    for image in &images {
        holes.add_image(image, &measured);
    }
    *plane.data.last_use.disk_bytes.lock() = measured;
    is_complete.then_some(holes)
}

async fn measure_copy(plane: &DataPlane, key: CopyKey, copy: Location) -> Option<(CopyKey, u64)> {
    Some((key, measure_file(plane, key.0, &copy).await?))
}

/// Returns what a copy in a file store takes on disk. Returns `None` for any other copy, and if the file is out of reach.
pub async fn measure_file(plane: &DataPlane, image: ImageId, copy: &Location) -> Option<u64> {
    let named = plane.stores.for_location(image, copy)?;
    let peer = named.peer_with(copy);
    let is_unreachable =
        (named.elsewhere.as_ref().zip(peer)).is_some_and(|(all, node)| all.is_unreachable(node));
    if named.store.kind() != "file" || is_unreachable || named.is_copy_doubtful(peer) {
        return None;
    }
    named
        .driver_for(copy)
        .stat(&copy.url)
        .await
        .ok()?
        .disk_bytes
}

/// Blocks.
fn largest_images(view: &View) -> Result<Vec<Arc<Image>>> {
    let mut images = view.pending_delete_images(Timestamp(u64::MAX), MAX_IMAGES)?;
    for hidden in [false, true] {
        images.extend(view.list(&ListQuery {
            scope: Scope::Admin { project: None },
            visibility: VisibilityFilter::All,
            member: MemberFilter::All,
            hidden,
            filters: vec![Filter::Number(
                NumberColumn::Size,
                MIN_IMAGE_BYTES,
                u64::MAX,
            )],
            sort: vec![(SortKey::Size, Direction::Descending)],
            marker: None,
            limit: MAX_IMAGES,
            weight: MAX_RECORD_BYTES,
        })?);
    }
    Ok(images)
}
