//! A simulated operator who gives up copies at random moments, also while they are being repaired.
//!
//! The operator deletes images from a store, and removes nodes with `--lose-data`. An image may be lost only if the
//! command has named it.

use std::collections::BTreeSet;

use glimpse_base::ImageId;
use glimpse_data::copies::{
    proof::check_location_is_removable, sole_data::find_images_only_on_node,
};
use glimpse_model::image::Image;
use glimpse_registry::command::ImageData;
use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, IteratorRandom as _},
};

use super::{
    clients::Clients,
    oracle::LatestState,
    sim_storage::{Disk, LOCAL, SERVER, StorageState},
};
use crate::simulation::world::pause;

/// Returns the disks that have an object of the image's size. A command cannot see damage that keeps the size.
fn disks_with_whole_object(state: &StorageState, image: &Image) -> BTreeSet<Disk> {
    let mut disks = state.disks_of(image.id);
    disks.retain(|disk| Some(state.objects[&(image.id, *disk)].data.len() as u64) == image.size);
    disks
}

impl Clients {
    pub(super) async fn run_operator_commands(self) {
        let mut rng = self.sim_storage.fork_rng();
        while self.shared.is_open() {
            pause(&mut rng, 1000).await;
            if rng.random_bool(0.7) {
                self.remove_node(&mut rng).await;
            } else {
                self.delete_from_server(&mut rng).await;
            }
        }
    }

    /// Returns the images whose only whole object is a recorded copy on `disk`.
    fn images_only_on_disk(&self, disk: Disk) -> Option<BTreeSet<ImageId>> {
        let known = LatestState::capture(&self.shared)?;
        let state = self.sim_storage.lock();
        let mut images = known.view.images_from(0, usize::MAX).ok()?;
        images.retain(|image| {
            image
                .copies()
                .any(|copy| known.disk_of(&copy) == Some(disk))
                && disks_with_whole_object(&state, image) == [disk].into()
        });
        Some(images.iter().map(|image| image.id).collect())
    }

    async fn remove_node(&self, rng: &mut StdRng) -> Option<()> {
        let members = LatestState::capture(&self.shared)?.roster.members;
        let node = members.choose(rng)?;
        let disk = Disk::Local(node.raft_id);
        let before = self.images_only_on_disk(disk)?;
        let storage = &self.storage;
        let named = find_images_only_on_node(&storage.registry, &storage.stores, &node.name).await;
        let named = named.ok()?;
        for id in before.intersection(&self.images_only_on_disk(disk)?) {
            assert!(
                named.contains(id),
                "removing {} would lose {id} without naming it",
                node.name
            );
        }
        let mut state = self.sim_storage.lock();
        state.operator_commands += 1;
        if rng.random_bool(0.05) {
            state.node_to_remove = Some(node.raft_id);
        }
        Some(())
    }

    /// Deletes the server's copy of an image that is also on the nodes' disks. The oracle checks the reaper's deletion.
    async fn delete_from_server(&self, rng: &mut StdRng) -> Option<()> {
        let registry = &self.storage.registry;
        let images = registry
            .read()
            .await
            .ok()?
            .images_from(0, usize::MAX)
            .ok()?;
        let is_in_both =
            |image: &&_| Image::is_at_rest(image) && image.is_in(SERVER) && image.is_in(LOCAL);
        let image = images
            .iter()
            .map(|image| &**image)
            .filter(is_in_both)
            .choose(rng)?;
        let mut data = ImageData::from_image(image);
        let position = data.locations.iter().position(|at| at.store == SERVER)?;
        let removed = data.locations.remove(position);
        let stores = &self.storage.stores;
        let proof = check_location_is_removable(stores, data.size, &data.locations, &removed).await;
        self.sim_storage.lock().operator_commands += 1;
        proof.ok().filter(|()| self.shared.is_open())?;
        let attributes = image.attributes.clone();
        let set = registry.set_data(image.id, image.version, attributes, data, None);
        set.await.ok().map(drop)
    }
}
