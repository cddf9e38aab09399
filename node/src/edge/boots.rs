//! Boot sets: what clients read of an image from their first touch on is noted, merged (`data/boot_set.rs`) and shared
//! through a Glimpse upstream. At the next first touch it is fetched before it is asked for, and it stays pinned.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_cache::CHUNK_SIZE;
use glimpse_registry::image::ImageId;
use http::{HeaderValue, Method, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    Edge,
    caller::Key,
    data::{Reader, Run, Way},
    upstream::Priority,
};
use crate::data::boot_set::{BootSet, MOST_CHUNKS};

/// Who reads fewer chunks only looks at the image's header.
const LEAST_CHUNKS: usize = 3;

/// Who reads nearly all of an image of so many chunks copies it, as `qemu-img convert` does by small ranges.
const LARGE: usize = 64;

/// Bytes of a set as the upstream has it, at most.
const SET_BYTES: usize = 1 << 20;

/// So often windows are closed and pins renewed.
const TICK: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Default)]
pub(super) struct Boots {
    watched: Mutex<HashMap<(ImageId, IpAddr, Key), Boot>>,
    pinned: Mutex<HashSet<ImageId>>,
    pins_are_right: AtomicBool,
}

struct Boot {
    began: Instant,
    /// Whether it has read since the last look, and else since when it has not.
    has_read: bool,
    quiet: Instant,
    /// None: its window is over, and what it reads on is no boot.
    open: Option<Open>,
}

struct Open {
    reader: Reader,
    order: Vec<u32>,
    seen: HashSet<u32>,
}

impl Boots {
    /// Sets, or the names in them, have changed.
    pub(super) fn repin(&self) {
        self.pins_are_right.store(false, Ordering::Relaxed);
    }
}

impl Reader {
    /// Notes a read of a machine that may be booting.
    pub(crate) fn note_boot(&self, bytes: Range<u64>) {
        let key = (self.image.id, self.caller.address, self.caller.key);
        let mut watched = self.edge.boots.watched.lock();
        if watched.len() >= self.edge.config.edge.boot_sets.max_boots && !watched.contains_key(&key)
        {
            return;
        }
        let boot = watched.entry(key).or_insert_with(|| {
            tokio::spawn(self.at(Priority::Interactive).fetch_boot_set());
            let open = Open {
                reader: self.clone(),
                order: Vec::new(),
                seen: HashSet::new(),
            };
            Boot {
                began: Instant::now(),
                has_read: true,
                quiet: Instant::now(),
                open: Some(open),
            }
        });
        boot.has_read = true;
        if let Some(open) = boot
            .open
            .as_mut()
            .filter(|open| open.order.len() <= MOST_CHUNKS)
        {
            open.order.extend(
                Self::indexes(&bytes)
                    .take(MOST_CHUNKS + 1)
                    .filter(|index| open.seen.insert(*index)),
            );
        }
    }

    async fn fetch_boot_set(self) {
        let mut chunks = self.boot_set().await;
        chunks.retain(|index| self.held(*index..index + 1) == 0);
        let mut run = Run::new(self.clone(), chunks);
        while let Ok(Some(_)) = run.next_within(Duration::ZERO).await {}
        self.edge.boots.repin();
    }

    /// The chunks of the image's set: the upstream's, or else this edge's own.
    pub(super) async fn boot_set(&self) -> Vec<u32> {
        self.exchange(None).await;
        let set = self.image.boot_set.lock();
        set.chunks()
    }

    /// Tells the upstream of a boot, if there is one, and takes its set, if it has one.
    async fn exchange(&self, boot: Option<Vec<u32>>) {
        if self.image.way() != Way::Chunks {
            return;
        }
        let path = format!("/v2/images/{}/glimpse/v1/bootset", self.image.id);
        let make = || match &boot {
            None => self.caller.request(Method::GET, &path),
            Some(boot) => {
                let mut request = self.caller.request(Method::POST, &path);
                request.headers_mut().insert(
                    header::CONTENT_TYPE,
                    HeaderValue::from_static("application/json"),
                );
                request.map(|_| json!({ "chunks": boot }).to_string().into())
            }
        };
        let told = self
            .edge
            .upstream
            .get(make, SET_BYTES)
            .await
            .unwrap_or_default();
        let mut set = BootSet::default();
        for boot in serde_json::from_slice::<BootSet>(&told)
            .unwrap_or_default()
            .boots
        {
            set.add(boot, self.image.count());
        }
        if !set.boots.is_empty()
            && std::mem::replace(&mut *self.image.boot_set.lock(), set.clone()) != set
        {
            self.image.changed();
            self.edge.boots.repin();
        }
    }
}

/// Closes windows and keeps the pins right, for as long as the edge runs.
pub(super) async fn watch(edge: Arc<Edge>) {
    loop {
        learn(&edge, false).await;
        tokio::time::sleep(TICK).await;
    }
}

/// Learns from the boots whose windows are over, or from `all` that are open; says from how many.
pub(super) async fn learn(edge: &Arc<Edge>, all: bool) -> usize {
    let window = edge.config.edge.boot_sets.window;
    let mut over = Vec::new();
    edge.boots.watched.lock().retain(|_, boot| {
        if std::mem::take(&mut boot.has_read) {
            boot.quiet = Instant::now();
        }
        over.extend(boot.open.take_if(|_| all || boot.began.elapsed() >= window));
        !all && (boot.open.is_some() || boot.quiet.elapsed() < window.max(TICK * 2))
    });
    over.retain(|Open { reader, order, .. }| {
        let is_copy = order.len() >= LARGE && order.len() * 10 >= reader.image.count() as usize * 9;
        let is_one = !window.is_zero() && order.len() >= LEAST_CHUNKS && !is_copy;
        is_one
            && reader
                .image
                .boot_set
                .lock()
                .add(order.clone(), reader.image.count())
    });
    let learned = over.len();
    for Open { reader, order, .. } in over {
        reader.image.changed();
        edge.boots.repin();
        reader.exchange(Some(order)).await;
    }
    if !edge.boots.pins_are_right.swap(true, Ordering::Relaxed) {
        let edge = Arc::clone(edge);
        drop(tokio::task::spawn_blocking(move || pin(&edge)).await);
    }
    learned
}

/// Pins the sets of the images that were used last, as far as `cache.pinned_size` goes.
fn pin(edge: &Edge) {
    let most = (edge.config.cache.most_pinned() / u64::from(CHUNK_SIZE)) as usize;
    let (mut names, mut pinned) = (HashSet::new(), HashSet::new());
    for image in edge.images.all() {
        let chunks = image.boot_set.lock().chunks();
        let more: HashSet<_> = chunks
            .iter()
            .filter_map(|index| image.name(*index))
            .filter(|name| !names.contains(name))
            .collect();
        if !chunks.is_empty() && names.len() + more.len() <= most {
            names.extend(more);
            pinned.insert(image.id);
        }
    }
    edge.cache.pin(names);
    *edge.boots.pinned.lock() = pinned;
}

/// Each set for an operator, and whether all of it is held.
pub(super) fn list(edge: &Edge) -> Vec<(Value, bool)> {
    let pinned = edge.boots.pinned.lock().clone();
    let listed = edge.images.all().into_iter().filter_map(|image| {
        let set = Some(image.boot_set.lock().clone()).filter(|set| !set.boots.is_empty())?;
        let chunks = set.chunks();
        let held = edge.held(&image, chunks.iter().copied());
        let row = json!({
            "image": image.id.to_string(),
            "boots": set.boots.len(),
            "chunks": chunks,
            "held": held,
            "pinned": pinned.contains(&image.id),
        });
        Some((row, held == chunks.len()))
    });
    listed.collect()
}
