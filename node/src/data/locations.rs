//! Where an image lies: its locations in the order in which they are asked, the preferred stores first, then by weight;
//! those of stores that are away or were just late come last, but for copies that are known to be defective.

use std::{borrow::Cow, sync::Arc};

use glimpse_cache::Keep;
use glimpse_registry::image::{Image, ImageId, Location, Version};
use glimpse_store::Store;
use tokio::sync::OwnedSemaphorePermit;

use super::places::{self, Places, Reader};
use crate::{
    app::{NamedStore, Stores},
    stores::Health,
};

/// One of them.
#[derive(Clone)]
pub struct Place {
    /// The name of the store.
    pub name: String,
    /// The store, or the part of it that is asked.
    pub store: Arc<dyn Store>,
    /// The location.
    pub url: String,
    /// Which tiers of the cache get what is there.
    pub keep: Keep,
    /// Of the store.
    pub health: Arc<Health>,
    /// What is there goes out as it is.
    trusted: bool,
}

/// The locations of one image in the order in which they are asked.
#[derive(Clone)]
pub struct Locations {
    pub(super) image: ImageId,
    /// Of the record that names them.
    pub(super) version: Version,
    pub(super) list: Vec<Place>,
    /// Of the store that is asked first, for chunks that this node reads, and that another one reads for it.
    pub(super) places: Option<(Arc<Places>, Arc<Places>)>,
    /// Who wants it.
    pub(super) reader: Reader,
    /// It lies in a store where others put data: its owner among the nodes may have read all of it.
    pub(super) was_learned: bool,
}

impl Locations {
    /// Orders them; locations in stores that are not configured here are left out.
    pub fn of(image: &Image, stores: &Stores, prefer: &[String]) -> Self {
        let copies = match image.locations.iter().all(Location::is_one_copy) {
            true => Cow::Borrowed(image.locations.as_slice()),
            false => image.copies().collect(),
        };
        let mut list: Vec<_> = copies
            .iter()
            .filter_map(|location| Some((location, stores.get(&location.store)?)))
            .collect();
        // Stable: equal ones stay in the order of the record.
        list.sort_by_cached_key(|(location, store)| {
            let preferred = prefer.iter().position(|name| *name == location.store);
            (
                location.defect().is_some(),
                store.health.is_doubtful(),
                preferred.unwrap_or(usize::MAX),
                std::cmp::Reverse(store.weight),
                store.distance_to(location),
            )
        });
        let places = list.first();
        let places = places.map(|(_, s)| (Arc::clone(&s.reads), Arc::clone(&s.reads_elsewhere)));
        let was_learned = list
            .iter()
            .any(|(_, named)| named.store.capabilities().is_remote());
        let place = |(location, named): (&Location, &NamedStore)| {
            let place = |store, keep| Place {
                name: named.name.clone(),
                store,
                url: location.url.clone(),
                keep,
                health: Arc::clone(&named.health),
                trusted: named.trusted && keep == named.keep,
            };
            // Where this node has something of that name that is not it.
            let away = named.away(location);
            let away = away.map(|store| place(store, Keep::Both));
            let first = place(named.of(location), named.keep_of(location));
            std::iter::once(first).chain(away)
        };
        // Last whoever has it at that URL: the record may be older than the disks, as after a restore.
        let several = image.locations.iter().filter(|at| !at.is_one_copy());
        let anywhere = several.filter_map(|at| Some((at, stores.get(&at.store)?)));
        let list = list.into_iter().chain(anywhere).flat_map(place).collect();
        Self {
            image: image.id,
            version: image.version,
            list,
            places,
            reader: Reader::default(),
            was_learned,
        }
    }

    /// The same for this reader.
    pub fn wanted_by(self, reader: Reader) -> Self {
        Self { reader, ..self }
    }

    /// Who wants it.
    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// The image.
    pub fn image(&self) -> ImageId {
        self.image
    }

    /// Each one.
    pub fn iter(&self) -> impl Iterator<Item = &Place> {
        self.list.iter()
    }

    /// Which tiers of the cache get what is at the first.
    pub fn keep(&self) -> Keep {
        self.list
            .first()
            .map(|place| place.keep)
            .unwrap_or_default()
    }

    /// Whether the first is a store on a disk of this node, which is as good as the pool: nothing of it needs to be
    /// fetched.
    pub fn are_near(&self) -> bool {
        self.near().is_some()
    }

    /// The first, if it is such a store.
    pub fn near(&self) -> Option<&Place> {
        self.list.first().filter(|place| place.keep == Keep::Again)
    }

    /// The first alone.
    pub fn first(mut self) -> Self {
        self.list.truncate(1);
        self
    }

    /// The first, if its data needs no proof.
    pub fn trusted(&self) -> Option<&Place> {
        self.list.first().filter(|place| place.trusted)
    }

    /// Waits until this node may read a chunk of the first.
    pub(super) async fn place(&self) -> Option<places::Place> {
        let (places, _) = self.places.as_ref()?;
        Some(places.take(&self.reader).await)
    }

    /// Room for a chunk of the first that nobody has asked for yet; `None`: there is none now.
    pub(super) fn room_ahead(&self) -> Option<OwnedSemaphorePermit> {
        self.places.as_ref()?.0.room_ahead()
    }

    /// Whether no store that is configured here has the data.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}
