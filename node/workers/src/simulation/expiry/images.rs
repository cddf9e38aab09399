//! The clients' commands, and a model of how long each object must stay by the true time.

use std::time::Duration;

use bytes::Bytes;
use glimpse_base::{ImageId, timestamp};
use glimpse_data::records::holds::Hold;
use glimpse_model::{
    image::{Location, ManifestRef},
    status::Status,
};
use glimpse_registry::{
    Registry,
    command::ImageData,
    testing::{attributes, image_id},
};
use tokio::time::Instant;

use super::node::{DAY, HOLD_TTL, KEEP_DELETED, Node, QUARANTINE, STORE, Site};

const DATA: &[u8] = b"data";

/// An object may stay until the first pass that begins this long after its time.
const MAX_LAG: Duration = Duration::from_secs(60);

struct ModelImage {
    id: ImageId,
    /// `None` while the image is active.
    retained_until: Option<Instant>,
    held_until: Instant,
}

#[derive(Default)]
pub(super) struct Images {
    images: Vec<ModelImage>,
    /// The key of each quarantined object, and the earliest end of its quarantine. The latest is a day after that.
    quarantined: Vec<(String, Instant)>,
}

impl Images {
    /// Creates an active image with a copy on each of `holders`.
    pub(super) async fn upload(&mut self, site: &Site, holders: &[Node]) {
        let id = image_id(self.images.len() as u128 + 1);
        let registry = &holders[0].storage.registry;
        let image = registry.create_image(id, attributes()).await.unwrap();
        let copies = Vec::from_iter(holders.iter().map(|node| {
            let url = site.disks[&node.id].insert(&id.to_string(), Bytes::from_static(DATA));
            node.storage.stores.by_name[STORE].location(url)
        }));
        let data = ImageData {
            status: Status::Active,
            size: Some(DATA.len() as u64),
            locations: Vec::from_iter(Location::of_copies(&copies)),
            ..ImageData::from_image(&image)
        };
        registry
            .set_data(id, image.version, attributes(), data, None)
            .await
            .unwrap();
        self.images.push(ModelImage {
            id,
            retained_until: None,
            held_until: Instant::now(),
        });
    }

    pub(super) fn quarantine(&mut self, site: &Site, node: &Node) {
        let id = image_id(1000 + self.quarantined.len() as u128);
        let now = timestamp::text(node.storage.registry.clock());
        let key = format!("{id}-quarantine-{}", &now[..10]);
        site.disks[&node.id].insert(&key, Bytes::from_static(DATA));
        self.quarantined.push((key, Instant::now() + QUARANTINE));
    }

    /// Deletes some images, half of them with a hold. Restores some, mostly just as their retention ends.
    pub(super) async fn delete_and_restore(&mut self, site: &Site, registry: &Registry) {
        for image in &mut self.images {
            let now = Instant::now();
            if let Some(until) = image.retained_until {
                let is_ending = (until..until + DAY / 4).contains(&now);
                if site.one_in(if is_ending { 3 } else { 40 }) {
                    match registry.restore_image(image.id).await {
                        Ok(()) => image.retained_until = None,
                        Err(error) => assert!(now > until, "a retained image is lost: {error}"),
                    }
                }
            } else if site.one_in(4) {
                if site.one_in(2) {
                    let manifest = ManifestRef {
                        name: [0; 32],
                        length: DATA.len() as u64,
                        chunk_size: 1 << 20,
                    };
                    let mut hold = Hold::shared(None, image.id, manifest);
                    hold.extend(registry, HOLD_TTL).await.unwrap();
                    image.held_until = now + HOLD_TTL;
                }
                registry.delay_delete(image.id, None).await.unwrap();
                image.retained_until = Some(now + KEEP_DELETED);
            }
        }
    }

    pub(super) fn assert_nothing_went_early(&self, site: &Site, members: &[Node]) {
        let now = Instant::now();
        // Removing a node protects only the images that have a record, so other objects may be on a removed disk.
        let exists = |key: &str| site.disks.values().any(|disk| disk.contains(key));
        for image in &self.images {
            let key = image.id.to_string();
            if image.retained_until.is_none_or(|until| now < until) {
                assert!(has_record(members, image.id), "{key} was purged early");
                assert!(has_object(site, members, &key), "{key} has lost its data");
            }
            assert!(
                now >= image.held_until || exists(&key),
                "the hold on {key} ended early"
            );
        }
        for (key, until) in &self.quarantined {
            assert!(now >= *until || exists(key), "{key} was deleted early");
        }
    }

    /// Checks that a pass which began at `pass` has left no record whose retention had ended.
    pub(super) fn assert_records_are_purged(&self, members: &[Node], pass: Instant) {
        for image in &self.images {
            let is_due = image
                .retained_until
                .is_some_and(|until| until + MAX_LAG < pass);
            assert!(
                !is_due || !has_record(members, image.id),
                "{} was not purged",
                image.id
            );
        }
    }

    /// Checks that a pass which began at `pass` has left no object that was due.
    pub(super) fn assert_objects_are_deleted(&self, site: &Site, members: &[Node], pass: Instant) {
        let images = self.images.iter().filter_map(|image| {
            Some((
                image.id.to_string(),
                image.retained_until?.max(image.held_until),
            ))
        });
        let quarantined = self
            .quarantined
            .iter()
            .map(|(key, until)| (key.clone(), *until + DAY));
        for (key, until) in images.chain(quarantined) {
            let is_due = until + MAX_LAG < pass;
            assert!(
                !is_due || !has_object(site, members, &key),
                "{key} was not deleted"
            );
        }
    }
}

fn has_record(members: &[Node], id: ImageId) -> bool {
    members[0]
        .storage
        .registry
        .image_local(id)
        .unwrap()
        .is_some()
}

fn has_object(site: &Site, members: &[Node], key: &str) -> bool {
    members
        .iter()
        .any(|node| site.disks[&node.id].contains(key))
}
