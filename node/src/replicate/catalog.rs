//! Which chunks the target has, and in which of its images: learned from the manifests that it gives this caller.

use std::collections::{HashMap, HashSet};

use futures_util::future::join_all;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_registry::image::ImageId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{endpoint::Endpoint, record::Record};
use crate::{
    client::transfer::Broken,
    data::delta::{Entry, Holder},
};

/// Manifests that are asked for at once.
const AT_ONCE: usize = 8;

/// The record of an image takes about the memory of so many chunks: a target cannot have it filled by a list without end.
const CHUNKS_OF_A_RECORD: usize = 64;

/// An image waits for others that are bringing more than one in so many of its missing chunks.
const WORTH_WAITING: usize = 8;

pub(super) struct Catalog {
    /// Chunks that are remembered at most; those of the newest images first.
    most: usize,
    /// Held while the target is asked.
    asking: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    arrived: Notify,
}

#[derive(Default)]
struct State {
    is_fresh: bool,
    images: HashSet<ImageId>,
    held: HashMap<ChunkName, Holder>,
    /// What each transfer is bringing.
    coming: HashMap<ImageId, HashSet<ChunkName>>,
}

/// The entries of one image, and the promise to bring what they say is sent.
pub(super) struct Delta<'c> {
    catalog: &'c Catalog,
    image: ImageId,
    pub(super) entries: Vec<Entry>,
}

impl Catalog {
    pub(super) fn new(most: usize) -> Self {
        Self {
            most,
            asking: tokio::sync::Mutex::new(()),
            state: Mutex::default(),
            arrived: Notify::new(),
        }
    }

    /// The target is asked what it has before the next delta is made.
    pub(super) fn doubt(&self) {
        self.state.lock().is_fresh = false;
    }

    /// The same, and all that was learned is asked again.
    fn forget(&self) {
        let mut state = self.state.lock();
        (state.is_fresh, state.images, state.held) = Default::default();
    }

    /// The target has an image with these chunks.
    pub(super) fn learn(&self, image: ImageId, manifest: &Manifest) {
        let mut state = self.state.lock();
        state.images.insert(image);
        for index in 0..manifest.chunk_count() {
            if state.held.len() >= self.most {
                break;
            }
            if let ChunkRef::Data(name) = manifest.chunk(index) {
                state.held.entry(name).or_insert(Holder { image, index });
            }
        }
    }

    /// What is to be sent of an image.
    pub(super) async fn delta(
        &self,
        target: &Endpoint,
        image: ImageId,
        manifest: &Manifest,
    ) -> Result<Delta<'_>, Broken> {
        self.refresh(target).await?;
        loop {
            let arrived = self.arrived.notified();
            let entries = self.state.lock().claim(image, manifest);
            match entries {
                Some(entries) => {
                    return Ok(Delta {
                        catalog: self,
                        image,
                        entries,
                    });
                }
                None => arrived.await,
            }
        }
    }

    async fn refresh(&self, target: &Endpoint) -> Result<(), Broken> {
        let _alone = self.asking.lock().await;
        if self.state.lock().is_fresh {
            return Ok(());
        }
        let listed = target.list(self.most.div_ceil(CHUNKS_OF_A_RECORD)).await?;
        // A chunk is known in one image only, and others may have it too.
        if self
            .state
            .lock()
            .images
            .iter()
            .any(|id| !listed.contains_key(id))
        {
            self.forget();
        }
        let mut new: Vec<Record> = listed.into_values().collect();
        new.retain(|image| image.has_data() && !self.state.lock().images.contains(&image.id));
        new.sort_by(|a, b| b.text("created_at").cmp(&a.text("created_at")));
        for some in new.chunks(AT_ONCE) {
            if self.state.lock().held.len() >= self.most {
                break;
            }
            let asked = Vec::from_iter(some.iter().map(|image| target.manifest_of(image.id)));
            for (image, manifest) in some.iter().zip(join_all(asked).await) {
                // What cannot be had costs bytes, and nothing else.
                if let Ok(Some(manifest)) = manifest {
                    self.learn(image.id, &manifest);
                }
            }
        }
        self.state.lock().is_fresh = true;
        Ok(())
    }
}

impl State {
    /// `None`: it is better to wait for others. Who has entries waits for nobody.
    fn claim(&mut self, image: ImageId, manifest: &Manifest) -> Option<Vec<Entry>> {
        let names = manifest.names().iter().copied();
        let missing: HashSet<_> = names.filter(|name| !self.held.contains_key(name)).collect();
        let is_coming = |name: &&ChunkName| self.coming.values().any(|names| names.contains(*name));
        if missing.iter().filter(is_coming).count() * WORTH_WAITING > missing.len() {
            return None;
        }
        self.coming.insert(image, missing);
        let entry = |index| match manifest.chunk(index) {
            ChunkRef::Zero => Entry::Zeros,
            ChunkRef::Data(name) => match self.held.get(&name) {
                Some(holder) => Entry::Held(name, *holder),
                None => Entry::Sent(name),
            },
        };
        Some((0..manifest.chunk_count()).map(entry).collect())
    }
}

impl Delta<'_> {
    /// The target says which image has not given a chunk. That one is gone or damaged, and must not keep others out.
    pub(super) fn shun_those_named_in(&self, refusal: &str) {
        let holder = |entry: &Entry| match entry {
            Entry::Held(_, holder) => Some(holder.image),
            Entry::Zeros | Entry::Sent(_) | Entry::Bare(_) => None,
        };
        let mut named: HashSet<ImageId> = self.entries.iter().filter_map(holder).collect();
        named.retain(|image| refusal.contains(&image.to_string()));
        if !named.is_empty() {
            let mut state = self.catalog.state.lock();
            state
                .held
                .retain(|_, holder| !named.contains(&holder.image));
            state.is_fresh = false;
        }
    }
}

impl Drop for Delta<'_> {
    fn drop(&mut self) {
        self.catalog.state.lock().coming.remove(&self.image);
        self.catalog.arrived.notify_waiters();
    }
}
