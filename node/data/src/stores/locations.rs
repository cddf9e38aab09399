//! Orders an image's locations for reading.
//!
//! Preferred stores come first, then the rest by weight. Copies whose store or directory is down or has recently
//! stalled come after those, and copies known to be corrupt come last.

use std::{borrow::Cow, sync::Arc};

use glimpse_base::ImageId;
use glimpse_cache::Keep;
use glimpse_cluster::{Cluster, Peer};
use glimpse_model::image::{Image, Location, Version};
use glimpse_store::Store;

use super::{
    Health,
    named::{NamedStore, Stores},
    read_limiter::{self, ReadLimiter, Reader},
};
use crate::{plane::DataPlane, worker_state::SuspectCopy};

/// One location of an image, with the store that serves it.
#[derive(Clone)]
pub struct ReadLocation {
    /// The name of the store.
    pub name: String,
    /// The store's driver. In a cluster, it may be restricted to the nodes that hold this copy.
    pub store: Arc<dyn Store>,
    /// The URL of the object.
    pub url: String,
    /// Which cache tiers keep data read from this location.
    pub keep: Keep,
    /// The health of the store.
    pub health: Arc<Health>,
    /// Whether data from this location is served without verification.
    trusted: bool,
    /// The peer that is asked first. `None` if this node first tries to read the object itself.
    pub(crate) peer: Option<String>,
}

impl ReadLocation {
    /// Reports a missing or corrupt copy to the store auditor, whose regular scan might not reach that copy for weeks.
    pub(crate) fn report_as_suspect(&self, image: ImageId, plane: &DataPlane) {
        let copy = SuspectCopy {
            image,
            store: self.name.clone(),
            holder: self.peer.clone(),
            may_be_restored: false,
        };
        let max_queued = plane.config.workers.store_auditor.max_findings;
        let workers = &plane.data.workers;
        workers.report_suspect_copy(copy, max_queued);
    }
}

/// The locations of one image, in the order they are tried.
#[derive(Clone)]
pub struct Locations {
    /// The ID of the image.
    pub image: ImageId,
    /// Version of the image record that the locations came from.
    pub version: Version,
    /// The locations, with the preferred one first.
    pub list: Vec<ReadLocation>,
    /// The concurrency limiters of the first location's store: one for chunks that this node reads, and one for chunks
    /// that it asks a peer to read.
    pub limiters: Option<(Arc<ReadLimiter>, Arc<ReadLimiter>)>,
    /// The client on whose behalf the data is read.
    pub reader: Reader,
    /// Whether a location is on an external server. If so, the peer that computed the image's manifest has read all of
    /// the data and may still have it cached.
    pub(crate) has_external: bool,
    /// The size of the image in bytes, or 0 if it is unknown.
    size: u64,
    /// How many of the first locations are equally good copies on the disks of peers.
    peer_copies: usize,
    /// Whether the first location is this node's own among several copies.
    pub(crate) is_first_own_copy: bool,
}

impl Locations {
    /// Orders the image's locations, leaving out those for which this node has no store.
    pub fn of(image: &Image, stores: &Stores, prefer: &[String]) -> Self {
        let copies = if image.locations.iter().all(Location::is_one_copy) {
            Cow::Borrowed(image.locations.as_slice())
        } else {
            image.copies().collect()
        };
        let mut list: Vec<_> = copies
            .iter()
            .filter_map(|location| Some((location, stores.for_location(image.id, location)?)))
            .collect();
        // The sort is stable, so ties keep the order of the record.
        list.sort_by_cached_key(|(location, store)| {
            let preferred = prefer.iter().position(|name| *name == location.store);
            (
                location.defect().is_some(),
                store.is_copy_doubtful(store.peer_with(location)),
                preferred.unwrap_or(usize::MAX),
                std::cmp::Reverse(store.weight),
                store.distance_to(location),
            )
        });

        let first = list.first();
        let limiters = first.map(|(_, s)| (Arc::clone(&s.reads), Arc::clone(&s.reads_elsewhere)));
        let has_external = list
            .iter()
            .any(|(_, named)| named.store.capabilities().is_remote());

        let is_first_own_copy =
            first.is_some_and(|(copy, store)| copy.is_exact() && store.distance_to(copy) == 0);
        let peer_copies = list.iter().take_while(|(copy, store)| {
            let distance = store.distance_to(copy);
            distance > 0
                && first.is_some_and(|(first, _)| {
                    first.store == copy.store && store.distance_to(first) == distance
                })
                && copy.defect().is_none()
                && !store.is_copy_doubtful(copy.holder())
        });
        let peer_copies = peer_copies.count();

        let place = |(location, named): (&Location, Cow<'_, NamedStore>)| {
            let place = |store, keep, peer: Option<&str>| ReadLocation {
                peer: peer.map(str::to_owned),
                name: named.name.clone(),
                store,
                url: location.url.clone(),
                keep,
                health: Arc::clone(&named.health),
                trusted: named.trusted && keep == named.keep,
            };
            // Add a fallback that reads from other nodes, in case this node has a different object under the same name.
            let away = named.peer_only_driver(location);
            let away = away.map(|store| place(store, Keep::Both, location.holder()));
            let first = place(
                named.driver_for(location),
                named.keep_of(location),
                named.peer_with(location),
            );
            std::iter::once(first).chain(away)
        };

        // As a last resort, try any node that has an object at the URL. The record may be older than the disks, for
        // example after a restore.
        let several = image.locations.iter().filter(|at| !at.is_one_copy());
        let anywhere = several.filter_map(|at| Some((at, Cow::Borrowed(stores.get(&at.store)?))));
        let list = list.into_iter().chain(anywhere).flat_map(place).collect();

        Self {
            image: image.id,
            version: image.version,
            list,
            limiters,
            reader: Reader::default(),
            has_external,
            size: image.size.unwrap_or(0),
            peer_copies,
            is_first_own_copy,
        }
    }

    /// Sets the client on whose behalf the data is read.
    pub fn wanted_by(self, reader: Reader) -> Self {
        Self { reader, ..self }
    }

    /// Iterates over the locations in the order they should be tried.
    pub fn iter(&self) -> impl Iterator<Item = &ReadLocation> {
        self.list.iter()
    }

    /// Returns which cache tiers keep data read from the first location.
    pub fn keep(&self) -> Keep {
        self.list
            .first()
            .map(|place| place.keep)
            .unwrap_or_default()
    }

    /// Returns whether the image's chunks should go straight to the disk tier, which a trusted store's never do.
    pub(crate) fn should_skip_memory_tier(&self, large_image_size: u64) -> bool {
        self.size > large_image_size && self.trusted().is_none()
    }

    /// Returns whether the first location counts as local, meaning that its store is on a local disk or is trusted.
    /// Such data is treated as being as fast as the disk cache and is not prefetched.
    pub fn is_first_local(&self) -> bool {
        self.near().is_some()
    }

    /// Returns the first location if its store is on a local disk or is trusted.
    pub fn near(&self) -> Option<&ReadLocation> {
        self.list
            .first()
            .filter(|place| place.keep == Keep::DiskOnRefetch)
    }

    /// Returns whether this node reads the store itself unless it can follow a peer's fetch (`peers::fetch`). If the
    /// store's server fails here, the chunk's owner may still reach it.
    pub(crate) fn follows_peers(&self, cluster: &Cluster) -> bool {
        let is_on_server = self.list.first().is_some_and(|first| {
            first.store.capabilities().one_server && first.health.check().is_ok()
        });
        self.peer_copies > 0 || is_on_server && !cluster.others(None).is_empty()
    }

    /// Returns true if the first location is a copy on a peer's disk.
    pub(crate) fn is_first_on_peer(&self) -> bool {
        self.peer_copies > 0
    }

    /// Returns the least busy of the peers that hold the best copies.
    pub(crate) fn choose_holder(&self, cluster: &Cluster) -> Option<Peer> {
        let copies = self.list.iter().take(self.peer_copies);
        cluster.choose_holder(&Vec::from_iter(
            copies.filter_map(|copy| copy.peer.as_deref()),
        ))
    }

    /// Drops all locations except the first.
    pub fn first(mut self) -> Self {
        self.list.truncate(1);
        self
    }

    /// Returns the first location if its data is served without verification.
    pub fn trusted(&self) -> Option<&ReadLocation> {
        self.list.first().filter(|place| place.trusted)
    }

    /// Returns the first store's limiter for chunks that this node reads itself.
    pub(crate) fn local_read_limiter(&self) -> Option<&Arc<ReadLimiter>> {
        self.limiters.as_ref().map(|(local, _)| local)
    }

    /// Waits for a permit to read one chunk from the first location's store.
    pub(crate) async fn acquire_permit(&self) -> Option<read_limiter::ReadPermit> {
        Some(self.local_read_limiter()?.take(&self.reader).await)
    }

    /// Returns true if no store configured on this node has the data.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}
