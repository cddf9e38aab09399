//! The edge's side of lazy images: it fills their backing files, first with the chunks that guests read and then with
//! the rest, and finally replaces each link in Nova's cache with the complete file.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `connection` | The socket on which the mount asks for chunks, and read-ahead. |
//! | `lookup`, `lookup_cache` | The socket on which the mount asks whether an image can be served; what the open reuses. |
//! | `image` | One image from its offer to its removal, and what is saved about it. |
//! | `filler` | Fetching chunks and blocks into the backing file, and verifying the complete file. |
//! | `backing`, `chunk_set` | The file and its maps; the chunks that it lacks. |
//! | `login`, `pacing` | Retries and tokens; the rate of the background fetch. |
//! | `measure`, `translation` | Sizes and checks before an open; digests and tables of a qcow2 image shown as raw. |
//! | `qcow2_check` | The evidence that all tables and compressed clusters of a qcow2 image are valid. |
//! | `hold` | The upstream's promise to keep serving an image that is deleted or deactivated. |
//! | `boots`, `waits`, `error` | Statistics of recent boots; the reads that wait now; the kinds of failure. |
//! | `affected` | Reports of the instances that wait for data or have lost it. |

mod affected;
mod backing;
mod boots;
mod chunk_set;
mod connection;
mod error;
mod filler;
pub(super) mod hold;
mod image;
mod login;
mod lookup;
mod lookup_cache;
mod measure;
mod pacing;
pub(super) mod qcow2_check;
mod translation;
mod waits;

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use glimpse_edge::{
    account::AccountError, error::EdgeError, state_file::list_file_names, upstream::Priority,
};
use glimpse_format::qcow2::Qcow2Error;
use glimpse_http::serve::SocketFile;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub(crate) use self::image::{LazyState, LazyStatus};
pub(super) use self::lookup_cache::LookupCache;
use self::{
    boots::BootHistory,
    image::{LazyImage, Shared},
    lookup::{Lookups, MAX_LOOKUPS},
    measure::Measurement,
    pacing::Pacer,
};
use super::{Nova, blocking, catalog::Offer, inventory::has_space_for, plan::NO_SPACE};
use crate::mount::{chunk_map, layout::ImageName};

/// How often the links of complete images are replaced, and the files of withdrawn images are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why an image is not offered.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum OfferError {
    /// The edge could not complete the image, so Nova must not get a link to it.
    #[error("{0}")]
    Refused(String),
    /// Like `Refused`, but because the image exceeds the budget or the free disk space.
    #[error("{}", NO_SPACE)]
    NoSpace,
    /// The image's data cannot be served on demand, so the image is left to Nova.
    #[error("{0}")]
    Unsuitable(String),
    /// The check of its qcow2 data has outlasted a whole wait. The image is left to Nova until that check ends.
    #[error("{0} is still checking its qcow2 data")]
    Checking(&'static str),
    /// The edge cannot decide now. An existing link may stay.
    #[error("{0}")]
    Unavailable(String),
}

impl From<io::Error> for OfferError {
    fn from(cause: io::Error) -> Self {
        Self::Unavailable(cause.to_string())
    }
}

impl From<Qcow2Error> for OfferError {
    fn from(cause: Qcow2Error) -> Self {
        Self::Unsuitable(cause.to_string())
    }
}

impl From<glimpse_format::FormatError> for OfferError {
    fn from(cause: glimpse_format::FormatError) -> Self {
        Self::Unsuitable(cause.0)
    }
}

impl From<EdgeError> for OfferError {
    fn from(cause: EdgeError) -> Self {
        if login::is_permanent_failure(&cause) {
            Self::Refused(cause.to_string())
        } else {
            Self::Unavailable(cause.to_string())
        }
    }
}

impl From<AccountError> for OfferError {
    fn from(cause: AccountError) -> Self {
        match cause {
            AccountError::Edge(cause) => cause.into(),
            AccountError::Login => Self::Unavailable(cause.to_string()),
        }
    }
}

/// All images that have a backing file.
pub(super) struct LazyImages {
    shared: Arc<Shared>,
    /// An image with bad data stays here after its files are removed, so that it is not offered again.
    images: Mutex<HashMap<ImageName, Arc<LazyImage>>>,
    /// The sizes of each authorized image. They save asking the upstream again at every offer.
    measurements: Mutex<HashMap<ImageName, Measurement>>,
    /// Held while an image is offered or removed.
    changing: Mutex<()>,
    boots: BootHistory,
    pub(super) lookups: Lookups,
}

impl LazyImages {
    /// Loads the images of earlier runs. Blocks on disk I/O.
    pub(super) fn open(nova: &Arc<Nova>) -> Arc<Self> {
        let shared = Arc::new(Shared {
            nova: Arc::clone(nova),
            pacer: Arc::new(Pacer::new()),
            reserving: Mutex::new(()),
            waits: waits::Waits::default(),
            stopping: CancellationToken::new(),
        });
        let images = list_file_names(&nova.layout.images()).filter_map(|file_name| {
            LazyImage::remove_orphaned_file(&shared, &file_name);
            LazyImage::load(&shared, &file_name)
        });
        Arc::new(Self {
            images: Mutex::new(images.map(|image| (image.name, image)).collect()),
            shared,
            measurements: Mutex::default(),
            changing: Mutex::new(()),
            boots: BootHistory::default(),
            lookups: Lookups::new(),
        })
    }

    /// Binds the mount's sockets. The returned future serves them and completes the images that have been used, until
    /// it is dropped. Only the edge's user and root can connect.
    pub(super) fn bind_mount_socket(
        self: &Arc<Self>,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        let lookups = SocketFile::bind(&self.shared.nova.layout.lookup_socket(), None)?;
        let socket = SocketFile::bind(&self.shared.nova.layout.socket(), None)?;
        let lazy = Arc::clone(self);
        Ok(async move {
            let _stop = lazy.shared.stopping.clone().drop_guard();
            lazy.all().iter().for_each(LazyImage::resume);
            let max_connections = lazy.shared.nova.plane.config.edge.max_images;
            let serve = |stream| {
                let lazy = Arc::clone(&lazy);
                async move {
                    connection::serve_mount_connection(stream, |name| lazy.get(name), &lazy.boots)
                        .await
                }
            };
            let answer = |stream| Arc::clone(&lazy).answer_lookup(stream);
            tokio::join!(
                connection::accept_mount_connections(lookups, MAX_LOOKUPS, answer),
                connection::accept_mount_connections(socket, max_connections, serve),
                lazy.report_affected_loop(),
                lazy.clean_up_loop()
            );
        })
    }

    /// Makes sure that the image has a backing file, if the edge could complete it. Call it at every poll, because the
    /// answer changes with the free space. Only the first call asks the upstream, unless `is_like_lookup`.
    pub(super) async fn ensure_backing_file(
        self: &Arc<Self>,
        offer: &Offer,
        is_like_lookup: bool,
    ) -> Result<(), OfferError> {
        let name = offer.backing_file_name();
        let known = self.get(name);
        if let Some(reason) = known.as_ref().and_then(|image| image.refusal_reason()) {
            return Err(reason);
        }
        let sizes = match known.filter(|image| image.has_reserved_disk_space()) {
            Some(image) => Measurement {
                size: image.size(),
                needed: 0,
                data_chunks: None,
            },
            None if is_like_lookup => {
                let check = measure::check_image(&self.shared.nova, offer, Priority::Prefetch);
                let (sizes, source) = check.boxed().await?;
                let image = self.create_backing_file(offer, sizes).await?;
                return image.require_hold(&source).boxed().await.map(drop);
            }
            None => self.get_or_measure_sizes(offer).await?,
        };
        self.create_backing_file(offer, sizes).await.map(drop)
    }

    async fn create_backing_file(
        self: &Arc<Self>,
        offer: &Offer,
        sizes: Measurement,
    ) -> Result<Arc<LazyImage>, OfferError> {
        let Measurement {
            size,
            needed,
            data_chunks,
        } = sizes;
        let name = offer.backing_file_name();
        let lazy = Arc::clone(self);
        let offer = offer.clone();
        let create = move || -> io::Result<Result<Arc<LazyImage>, OfferError>> {
            let _changing = lazy.changing.lock();
            let known = lazy.get(name);
            // The first open may have reserved the space in the meantime.
            if !known
                .as_ref()
                .is_some_and(|image| image.has_reserved_disk_space())
                && !has_space_for(&lazy.shared.nova, needed)?
            {
                return Ok(Err(OfferError::NoSpace));
            }
            if let Some(image) = known {
                image.set_data_chunks_if_unused(data_chunks);
                return Ok(image.cancel_withdrawal().map(|()| image));
            }
            let image = LazyImage::create(&lazy.shared, &offer, size, data_chunks)?;
            lazy.images.lock().insert(name, Arc::clone(&image));
            Ok(Ok(image))
        };
        blocking(create).await?
    }

    /// Returns the sizes of an image, and measures it if they are not known.
    async fn get_or_measure_sizes(&self, offer: &Offer) -> Result<Measurement, OfferError> {
        let nova = &self.shared.nova;
        let name = offer.backing_file_name();
        let known = self.measurements.lock().get(&name).cloned();
        if let Some(measurement) = known {
            return Ok(measurement);
        }
        let measurement = measure::measure_image_sizes(nova, offer, Priority::Prefetch)
            .boxed()
            .await?;
        let mut all = self.measurements.lock();
        if all.len() >= nova.plane.config.edge.max_images {
            all.clear();
        }
        all.insert(name, measurement.clone());
        Ok(measurement)
    }

    /// Removes the image's link, if it has one, and after the last close its files. An open image is still served.
    pub(super) fn withdraw(&self, name: ImageName) {
        if let Some(image) = self.get(name) {
            image.withdraw();
        }
    }

    /// Blocks while an image's files are being created or removed.
    pub(super) fn wait_for_changes(&self) {
        drop(self.changing.lock());
    }

    /// Returns the images that are not withdrawn.
    pub(super) fn offered_image_names(&self) -> Vec<ImageName> {
        let offered = self.all().into_iter().filter(|image| !image.is_withdrawn());
        offered.map(|image| image.name).collect()
    }

    /// Returns true if the mount has the image open, or if that cannot be determined. Blocks on disk I/O.
    pub(super) fn is_in_use(&self, name: ImageName) -> bool {
        let _changing = self.changing.lock();
        chunk_map::is_open(&self.shared.nova.layout, name).unwrap_or(true)
    }

    pub(super) fn status(&self, name: ImageName) -> Option<LazyStatus> {
        self.get(name).map(|image| image.status())
    }

    /// Returns the most recent boots, newest first.
    pub(super) fn boots(&self) -> Vec<glimpse_protocol::reports::edge::BootReport> {
        self.boots.reports()
    }

    fn get(&self, name: ImageName) -> Option<Arc<LazyImage>> {
        self.images.lock().get(&name).cloned()
    }

    fn all(&self) -> Vec<Arc<LazyImage>> {
        self.images.lock().values().cloned().collect()
    }

    async fn clean_up_loop(self: &Arc<Self>) {
        loop {
            let lazy = Arc::clone(self);
            drop(
                glimpse_base::concurrency::spawn_blocking(move || lazy.finalize_or_remove_images())
                    .await,
            );
            tokio::time::sleep(CLEANUP_INTERVAL).await;
        }
    }

    fn finalize_or_remove_images(&self) {
        let max_images = self.shared.nova.plane.config.edge.max_images;
        for image in self.all() {
            let _changing = self.changing.lock();
            if image.finalize_or_remove_files() {
                image.release_hold();
                self.measurements.lock().remove(&image.name);
                let mut images = self.images.lock();
                if !image.has_bad_data() || images.len() > max_images {
                    images.remove(&image.name);
                    self.shared.nova.needs_update.notify_one();
                }
            }
        }
    }
}
