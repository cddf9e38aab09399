//! What this node knows of the images in its cache (image-api 1.8): how often and when each was
//! read, which ones wait to be fetched, which are to stay, which fetches were given up.
//!
//! Kept in memory, within bounds, and in one file of the data directory. A read changes memory only;
//! the file follows now and then and at the stop, so that a crash loses a minute of counting. The
//! queue is written before a request for it is answered. It is no record of the registry because it
//! is about the disk of this node and nobody else's. A file that cannot be read is begun anew: it is
//! no image's data.

mod contents;
mod near;
mod pins;
mod saving;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use glimpse_cache::ManifestName;
use glimpse_registry::image::{ImageId, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

pub use self::{
    contents::{CachedImage, Survey, forget, gone, survey, with_data},
    near::whole_near,
    pins::apply_pins,
    saving::{keep_saved, save},
};
use crate::{config::CacheConfig, data_dir::replace};

/// Its name in the data directory.
const FILE: &str = "CACHED-IMAGES";

/// Fetches that were given up are remembered at most.
const MAX_FAILURES: usize = 64;

/// What is known of one image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Downloads that took nothing from a store.
    pub hits: u64,
    /// The end of the last download, microseconds since 1970.
    pub accessed: u64,
    /// When chunks of it last came into the cache by a download or a fetch, likewise.
    pub modified: u64,
    /// The name of its manifest, if it is known. With it the chunks can be found when the image is gone.
    #[serde(default)]
    pub manifest: Option<[u8; 32]>,
    /// The location in a store on a disk of this node where a fetch has verified all of it.
    #[serde(default)]
    pub near: Option<String>,
}

/// A fetch that was given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Of this image.
    pub image: ImageId,
    /// Why, for who manages the cache.
    pub cause: String,
    /// When.
    pub at: Timestamp,
}

/// The images in the cache, as far as this node was asked for them.
pub struct Cached {
    dir: PathBuf,
    /// Images at most, and entries of the queue.
    bounds: (usize, usize),
    state: Mutex<State>,
    /// One writer of the file at a time.
    writing: Mutex<()>,
    /// One at a time says which chunks stay.
    pinning: Mutex<()>,
    /// One survey at a time: it costs.
    pub(crate) surveys: Arc<Semaphore>,
    /// Wakes the prefetcher.
    pub(crate) wake: Notify,
}

#[derive(Default)]
struct State {
    accounts: HashMap<ImageId, Account>,
    queue: VecDeque<ImageId>,
    /// In the order in which they were pinned.
    pins: Vec<ImageId>,
    /// Those of them that only a set has pinned.
    of_sets: HashSet<ImageId>,
    failures: VecDeque<Failure>,
    /// The file is behind.
    changed: bool,
    /// The first read that it lacks.
    unsaved_since: Option<Timestamp>,
}

/// The file.
#[derive(Serialize, Deserialize)]
struct Kept {
    images: BTreeMap<String, Account>,
    queue: Vec<String>,
    #[serde(default)]
    pinned: Vec<String>,
    #[serde(default)]
    of_sets: Vec<String>,
}

impl Cached {
    /// What the directory's file says, within the bounds. Blocks.
    pub fn open(dir: &Path, config: &CacheConfig) -> Self {
        let path = dir.join(FILE);
        let kept = match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::other),
            Err(error) => Err(error),
        };
        let Kept {
            images,
            queue,
            pinned,
            of_sets,
        } = kept.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "hits and the queue of the cache begin anew");
            }
            Kept {
                images: BTreeMap::new(),
                queue: Vec::new(),
                pinned: Vec::new(),
                of_sets: Vec::new(),
            }
        });
        let ids = queue.iter().filter_map(|id| id.parse().ok());
        let pins = pinned.iter().filter_map(|id| id.parse().ok());
        let pins: Vec<ImageId> = pins.take(config.accounts).collect();
        let mut queue: VecDeque<ImageId> = ids.take(config.queue).collect();
        // What was lost of them since, to a smaller pool say, comes back.
        for id in &pins {
            if queue.len() < config.queue && !queue.contains(id) {
                queue.push_back(*id);
            }
        }
        let accounts = images.iter();
        let accounts =
            accounts.filter_map(|(id, account)| Some((id.parse().ok()?, account.clone())));
        let state = State {
            accounts: accounts.take(config.accounts).collect(),
            queue,
            pins,
            of_sets: of_sets.iter().filter_map(|id| id.parse().ok()).collect(),
            ..State::default()
        };
        Self {
            dir: dir.to_owned(),
            bounds: (config.accounts, config.queue),
            state: Mutex::new(state),
            writing: Mutex::default(),
            pinning: Mutex::default(),
            surveys: Arc::new(Semaphore::new(1)),
            wake: Notify::new(),
        }
    }

    /// A download of the image has ended; `hit`: nothing of it came from a store.
    pub fn note_read(
        &self,
        image: ImageId,
        manifest: Option<ManifestName>,
        hit: bool,
        now: Timestamp,
    ) {
        let mut state = self.state.lock();
        let account = state.account(image, manifest, self.bounds.0, now);
        account.accessed = now.0;
        match hit {
            true => account.hits = account.hits.saturating_add(1),
            false => account.modified = now.0,
        }
        state.changed = true;
        state.unsaved_since.get_or_insert(now);
    }

    /// When the first read was that the file lacks.
    pub fn unsaved_since(&self) -> Option<Timestamp> {
        self.state.lock().unsaved_since
    }

    /// The image was fetched, or verified `near`: it leaves the queue.
    pub fn note_fetched(
        &self,
        image: ImageId,
        manifest: ManifestName,
        near: Option<String>,
        now: Timestamp,
    ) {
        let mut state = self.state.lock();
        let account = state.account(image, Some(manifest), self.bounds.0, now);
        account.modified = now.0;
        account.near = near;
        state.dequeue(image);
        state.changed = true;
    }

    /// A location of the image gave wrong bytes: what was verified may be the same no more.
    pub fn note_damaged(&self, image: ImageId) {
        let mut state = self.state.lock();
        let account = state.accounts.get_mut(&image);
        let near = account.and_then(|account| account.near.take());
        state.changed |= near.is_some();
    }

    /// The fetch is given up: the image leaves the queue, and the reason is shown.
    pub fn note_failed(&self, image: ImageId, cause: String, at: Timestamp) {
        let mut state = self.state.lock();
        state.dequeue(image);
        state.failures.retain(|failure| failure.image != image);
        if state.failures.len() == MAX_FAILURES {
            state.failures.pop_front();
        }
        state.failures.push_back(Failure { image, cause, at });
        state.changed = true;
    }

    /// The images, the one read last first; those that are pinned, whether they were read or not.
    pub fn accounts(&self) -> Vec<(ImageId, Account)> {
        let state = self.state.lock();
        let mut all: Vec<_> = state
            .accounts
            .iter()
            .map(|(id, a)| (*id, a.clone()))
            .collect();
        let unread = state
            .pins
            .iter()
            .filter(|id| !state.accounts.contains_key(id));
        all.extend(unread.map(|id| (*id, Account::default())));
        drop(state);
        all.sort_unstable_by_key(|(id, account)| (std::cmp::Reverse(account.accessed), *id));
        all
    }

    /// Whether anything is known of the image, or waits for it.
    pub fn knows(&self, image: ImageId) -> bool {
        let state = self.state.lock();
        state.accounts.contains_key(&image)
            || state.queue.contains(&image)
            || state.pins.contains(&image)
    }

    /// All that are accounted, wait, or were given up.
    pub fn known(&self) -> HashSet<ImageId> {
        let state = self.state.lock();
        let failed = state.failures.iter().map(|failure| &failure.image);
        let all = state.accounts.keys().chain(&state.queue).chain(failed);
        all.copied().collect()
    }

    /// The images that are to stay, in the order in which they were pinned.
    pub fn pins(&self) -> Vec<ImageId> {
        self.state.lock().pins.clone()
    }

    /// Whether an image is to stay, from now on. `false`: there are too many such. [`apply_pins`] makes it so.
    pub fn pin(&self, image: ImageId, stays: bool) -> bool {
        let mut state = self.state.lock();
        if !stays {
            state.unpin(image);
            return true;
        }
        state.changed |= state.of_sets.remove(&image);
        let is_new = !state.pins.contains(&image);
        let fits = !is_new || state.pins.len() < self.bounds.0;
        if is_new && fits {
            state.pins.push(image);
            state.changed = true;
        }
        fits
    }

    /// Those that wait, in order.
    pub fn queue(&self) -> Vec<ImageId> {
        self.state.lock().queue.iter().copied().collect()
    }

    /// The first that waits.
    pub fn next(&self) -> Option<ImageId> {
        self.state.lock().queue.front().copied()
    }

    /// The fetches that were given up, oldest first; as long as the process runs.
    pub fn failures(&self) -> Vec<Failure> {
        self.state.lock().failures.iter().cloned().collect()
    }

    /// Puts an image at the end of the queue unless it waits already. `false`: the queue is full.
    pub fn enqueue(&self, image: ImageId) -> bool {
        let mut state = self.state.lock();
        if !state.queue.contains(&image) {
            if state.queue.len() >= self.bounds.1 {
                return false;
            }
            state.queue.push_back(image);
            state.changed = true;
        }
        state.failures.retain(|failure| failure.image != image);
        drop(state);
        self.wake.notify_one();
        true
    }

    /// The first becomes the last, after its fetch failed.
    pub fn requeue(&self, image: ImageId) {
        let mut state = self.state.lock();
        if state.dequeue(image) {
            state.queue.push_back(image);
        }
    }

    /// Takes an image out of the queue; whether it waited.
    pub fn dequeue(&self, image: ImageId) -> bool {
        self.state.lock().dequeue(image)
    }

    /// Empties the queue; how many waited.
    pub fn clear_queue(&self) -> usize {
        let mut state = self.state.lock();
        state.changed = true;
        let count = state.queue.len();
        state.queue.clear();
        count
    }

    /// Forgets all of an image: that it waits or is to stay, and its account, which is given back.
    fn forget(&self, image: ImageId) -> Option<Account> {
        let mut state = self.state.lock();
        let account = state.accounts.remove(&image);
        state.changed |= account.is_some();
        state.dequeue(image);
        state.unpin(image);
        state.failures.retain(|failure| failure.image != image);
        account
    }

    /// Forgets those of all.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.changed = true;
        state.accounts.clear();
        state.pins.clear();
        state.of_sets.clear();
        state.failures.clear();
    }

    /// Writes the file durably if it is behind. Blocks.
    pub fn save(&self) -> Result<(), String> {
        let _one = self.writing.lock();
        let kept = {
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.changed) {
                return Ok(());
            }
            let accounts = state.accounts.iter();
            Kept {
                images: accounts
                    .map(|(id, a)| (id.to_string(), a.clone()))
                    .collect(),
                queue: state.queue.iter().map(ImageId::to_string).collect(),
                pinned: state.pins.iter().map(ImageId::to_string).collect(),
                of_sets: state.of_sets.iter().map(ImageId::to_string).collect(),
            }
        };
        let written = serde_json::to_string(&kept)
            .map_err(|error| error.to_string())
            .and_then(|text| replace(&self.dir, FILE, &text).map_err(|error| error.to_string()));
        let mut state = self.state.lock();
        state.changed |= written.is_err();
        if written.is_ok() {
            // Of reads that came meanwhile, the next one tells.
            state.unsaved_since = None;
        }
        written
    }
}

impl State {
    fn account(
        &mut self,
        image: ImageId,
        manifest: Option<ManifestName>,
        most: usize,
        now: Timestamp,
    ) -> &mut Account {
        if self.accounts.len() >= most && !self.accounts.contains_key(&image) {
            self.make_room(most);
        }
        let account = self.accounts.entry(image).or_insert(Account {
            accessed: now.0,
            modified: now.0,
            ..Account::default()
        });
        account.manifest = manifest.map(|name| name.0).or(account.manifest);
        account
    }

    /// Drops those that were not asked for the longest: an eighth at once, since each time looks at
    /// all of them.
    fn make_room(&mut self, most: usize) {
        let mut times: Vec<_> = self.accounts.values().map(|a| a.accessed).collect();
        let count = (most / 8).max(1).min(times.len());
        let (_, last, _) = times.select_nth_unstable(count - 1);
        let last = *last;
        let mut left = count;
        self.accounts.retain(|_, account| {
            let goes = left > 0 && account.accessed <= last;
            left -= usize::from(goes);
            !goes
        });
    }

    fn unpin(&mut self, image: ImageId) {
        self.of_sets.remove(&image);
        let before = self.pins.len();
        self.pins.retain(|pinned| *pinned != image);
        self.changed |= self.pins.len() < before;
    }

    fn dequeue(&mut self, image: ImageId) -> bool {
        let before = self.queue.len();
        self.queue.retain(|waiting| *waiting != image);
        let waited = self.queue.len() < before;
        self.changed |= waited;
        waited
    }
}
