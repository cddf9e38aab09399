//! Answers the mount when Nova looks at the entry of an unused image. Whatever could fail the first open is checked
//! here, while Nova can still download the image instead. That includes the hold. Only the open takes disk space.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt as _;
use glimpse_edge::upstream::Priority;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    LazyImages, OfferError,
    connection::{MIN_PROGRESS_BYTES, PROGRESS_INTERVAL},
    measure,
};
use crate::{
    cache::{
        Nova,
        base::Entry,
        blocking,
        catalog::{Catalog, Offer},
        links,
    },
    mount::{
        layout::ImageName,
        wire::{self, LOOKUP_PROGRESS, LOOKUP_READY, OPEN_LEN},
    },
};

/// Maximum number of lookups that are answered at once, and of images that were looked up within `CHECK_TIMEOUT` but
/// not opened. The latter bounds the cost of a scan that the mount does not recognize.
pub(super) const MAX_LOOKUPS: usize = 64;
/// How long a check may take. The mount gives up sooner, but the next lookup finds the fetched chunks in the cache.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a lookup waits for the mount's message, and for the first listing after a start.
const START_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an image's disk space is kept from other lookups, for the open that follows.
const OPEN_DELAY: Duration = Duration::from_secs(2);

/// What lookups share with each other and with the updates.
pub(in crate::cache) struct Lookups {
    /// The images that a lookup may find. `None` until that is known.
    pub(in crate::cache) catalog: watch::Sender<Option<Arc<Catalog>>>,
    /// The refusals that the next update has to record.
    pub(in crate::cache) refusals: Mutex<HashMap<ImageName, OfferError>>,
    /// When each unopened image was last looked up, and the disk space that its open would take.
    recent: Mutex<HashMap<ImageName, (Instant, u64)>>,
}

impl Lookups {
    pub(super) fn new() -> Self {
        Self {
            catalog: watch::Sender::new(None),
            refusals: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// Returns true if Nova may be about to open the image.
    pub(in crate::cache) fn is_recent(&self, name: ImageName) -> bool {
        let recent = self.recent.lock();
        recent
            .get(&name)
            .is_some_and(|(time, _)| time.elapsed() < CHECK_TIMEOUT)
    }

    async fn find_offer(&self, name: ImageName) -> Option<Offer> {
        let mut catalogs = self.catalog.subscribe();
        let known = timeout(START_TIMEOUT, catalogs.wait_for(Option::is_some));
        let catalog = known.await.ok()?.ok()?.clone()?;
        catalog.get(&name.id)?.lazy_offer(name).cloned()
    }
}

impl LazyImages {
    /// Answers one lookup. Closing the connection without an answer leaves the image to Nova.
    pub(super) async fn answer_lookup(self: Arc<Self>, mut stream: TcpStream) -> io::Result<()> {
        let mut message = [0; OPEN_LEN];
        timeout(START_TIMEOUT, stream.read_exact(&mut message)).await??;
        let name = wire::decode_open(&message).map_err(io::Error::other)?;
        let can_serve = tokio::select! {
            checked = timeout(CHECK_TIMEOUT, self.can_serve(name).boxed()) => checked??,
            never = report_progress(&self.shared.nova, &mut stream) => match never {},
        };
        if can_serve {
            stream.write_u8(LOOKUP_READY).await?;
        }
        Ok(())
    }

    async fn can_serve(self: &Arc<Self>, name: ImageName) -> io::Result<bool> {
        if self.is_reserved(name) {
            return Ok(true);
        }
        let Some(offer) = self.lookups.find_offer(name).await else {
            return Ok(false);
        };
        if self.record_lookup(name, 0).is_none() {
            return Ok(false);
        }

        let nova = Arc::clone(&self.shared.nova);
        let Err(cause) = self.prepare_for_open(&offer).await else {
            // An update may have removed the link after the kernel followed it.
            return blocking(move || Ok(nova.base.entry(name.id)? != Entry::Absent)).await;
        };
        tracing::warn!(image.id = %name.id, %cause, "cannot serve a lazy image, so it is left to Nova");
        self.record_lookup(name, 0);
        if matches!(cause, OfferError::Unavailable(_)) {
            return Ok(false);
        }

        // The image may have been deleted, or Glance may have taken the upstream's place.
        if !matches!(cause, OfferError::NoSpace | OfferError::Checking(_)) {
            nova.is_catalog_outdated.store(true, Ordering::Relaxed);
        }
        self.lookups.refusals.lock().insert(offer.name, cause);
        nova.needs_update.notify_one();
        // For a migration, Nova copies a deleted image from the other host. It would write through the link.
        let lazy = Arc::clone(self);
        blocking(move || links::remove_unless(&nova, name, || Ok(lazy.is_reserved(name)))).await?;
        Ok(false)
    }

    async fn prepare_for_open(self: &Arc<Self>, offer: &Offer) -> Result<(), OfferError> {
        let nova = &self.shared.nova;
        let check = measure::check_image(nova, offer, Priority::Boot);
        let (mut sizes, source) = check.boxed().await?;
        let all = self.record_lookup(offer.backing_file_name(), sizes.needed);
        sizes.needed = all.unwrap_or(sizes.needed);
        let image = self.create_backing_file(offer, sizes).await?;
        image.require_hold(&source).boxed().await.map(drop)
    }

    /// Notes that an image may soon take `bytes`. Returns what all such images take, or `None` if there are too many.
    fn record_lookup(&self, name: ImageName, bytes: u64) -> Option<u64> {
        let mut recent = self.lookups.recent.lock();
        recent.retain(|other, (time, _)| {
            *other != name && time.elapsed() < CHECK_TIMEOUT && !self.is_reserved(*other)
        });
        if recent.len() >= MAX_LOOKUPS {
            return None;
        }
        recent.insert(name, (Instant::now(), bytes));
        let opening = recent
            .values()
            .filter(|(time, _)| time.elapsed() < OPEN_DELAY);
        Some(
            opening
                .map(|(_, bytes)| *bytes)
                .fold(0, u64::saturating_add),
        )
    }

    fn is_reserved(&self, name: ImageName) -> bool {
        self.get(name)
            .is_some_and(|image| image.has_reserved_disk_space())
    }
}

/// Keeps the mount waiting while data arrives over a slow link, or an image is being checked. The mount limits the total time.
async fn report_progress(nova: &Nova, stream: &mut TcpStream) -> ! {
    loop {
        let before = nova.plane.received_bytes();
        let checked_before = nova.check_progress.load(Ordering::Relaxed);
        sleep(PROGRESS_INTERVAL).await;
        if nova.plane.received_bytes() - before >= MIN_PROGRESS_BYTES
            || nova.check_progress.load(Ordering::Relaxed) != checked_before
        {
            drop(stream.write_u8(LOOKUP_PROGRESS).await);
        }
    }
}
