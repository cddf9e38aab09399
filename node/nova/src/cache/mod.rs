//! Fills the image cache of the Nova on this host, for `[edge.nova]`. See `docs/nova.md`.
//!
//! The edge changes only the cache entries that it created. While an instance's disk uses an entry, the edge keeps the
//! entry and its format.
//!
//! An *entry* is an image's file or link in Nova's cache. To *offer* an image is to create its entry. To
//! *withdraw* it is to remove the entry and its file once nothing uses them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `update_loop` | The task that runs listings, updates, offers and seeds. |
//! | `update`, `scan`, `plan`, `apply` | One update: its facts, its pure decisions and their execution. |
//! | `links`, `link_check` | The links of images without a file, and when they must be checked again. |
//! | `eviction` | The files that give their space back. |
//! | `report`, `metrics`, `notes` | Status, metrics and the checks of `glimpse doctor`. |
//! | `login_access` | What the login may do with other projects' images. |
//! | `mount_check` | Whether the mount runs, and whether guests can use it. |
//! | `settings` | The modes that are safe with Nova's settings. |
//! | `leave` | The work of `glimpse edge leave`. |
//! | `renewal` | Fresh authorizations, with which cached images boot during an outage. |
//! | `uses` | Reports of the images that instances' disks use. |
//! | `seed`, `lazy` | The two ways in which an image's data gets into a file. |
//! | `complete_files` | The files from which the edge serves chunks, instead of from its cache. |
//! | `page_cache` | Writing and reading that data without displacing what guests use. |
//! | `listing`, `catalog`, `entry_index` | The upstream's images, the rules that select them, and their entries' names. |
//! | `base`, `inventory`, `disks` | Nova's entries and locks, the edge's own files, and the instances' disks. |
//! | `unused` | The entries that no disk uses, for `glimpse doctor clones`. |
//! | `starts` | Whether a guest may be starting, so that its image's link must stay. |
//! | `access` | Closes the directories to other users of the host. |
//! | `format` | The format checks that Nova skips for a cached file. |

mod access;
mod apply;
mod base;
mod catalog;
mod complete_files;
mod disks;
mod entry_index;
mod eviction;
mod format;
mod inventory;
mod lazy;
pub mod leave;
mod link_check;
mod links;
mod listing;
mod login_access;
mod metrics;
mod mount_check;
mod notes;
mod page_cache;
mod plan;
mod renewal;
mod report;
mod scan;
mod seed;
mod settings;
mod starts;
pub mod unused;
mod update;
mod update_loop;
mod uses;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};

use glimpse_base::{Finding, concurrency::blocking};
use glimpse_config::{NovaConfig, NovaMode};
use glimpse_edge::{
    account::{Account, AccountError, LOCALHOST},
    authorization::Authorizer,
    caller::Caller,
    data::{EdgePlane, Image, Reader},
    error::EdgeError,
    upstream::Priority,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::base::BaseDirectory;
pub use self::metrics::NovaMetrics;
pub use self::update_loop::open;
use crate::mount::layout::{ImageName, Layout};

/// How soon the edge notices `glimpse edge leave`.
const LEAVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What seeded and lazy images share: the login, the settings and Nova's directories.
struct Nova {
    plane: Arc<EdgePlane>,
    metrics: Arc<NovaMetrics>,
    authorizer: Arc<Authorizer>,
    account: Arc<Account>,
    config: NovaConfig,
    layout: Layout,
    base: BaseDirectory,
    /// The disk space of the completed lazy images that nothing used at the latest update.
    evictable: AtomicU64,
    /// Starts an update before the next poll.
    needs_update: Notify,
    /// An image of the catalog may have been deleted, so the next listing must be a full one.
    is_catalog_outdated: AtomicBool,
    /// The edge cannot close its directories to other users, and must offer only public images.
    is_exposed: AtomicBool,
    /// Whether the upstream has holds, once it has been asked.
    has_holds: Mutex<Option<bool>>,
    /// Grows while a qcow2 image is being checked, which keeps the mount waiting for a lookup.
    check_progress: AtomicU64,
    /// The instances whose lazy images wait for data or have lost it.
    affected: Mutex<Vec<Finding>>,
    lookup_cache: lazy::LookupCache,
    complete_files: complete_files::CompleteFiles,
    own_checks: lazy::qcow2_check::OwnChecks,
}

impl Nova {
    /// Returns `None` if `[edge.nova]` is off.
    fn new(plane: &Arc<EdgePlane>, authorizer: &Arc<Authorizer>) -> Option<Arc<Self>> {
        let config = &plane.config.edge.nova;
        let instances = config.instances_path.as_deref()?;
        Some(Arc::new(Self {
            plane: Arc::clone(plane),
            metrics: plane.all_metrics.group(),
            authorizer: Arc::clone(authorizer),
            account: Arc::new(Account::for_host(plane)),
            layout: Layout::new(instances),
            base: BaseDirectory::new(instances, config),
            evictable: AtomicU64::new(0),
            needs_update: Notify::new(),
            is_catalog_outdated: AtomicBool::new(false),
            is_exposed: AtomicBool::new(false),
            has_holds: Mutex::default(),
            check_progress: AtomicU64::new(0),
            affected: Mutex::default(),
            lookup_cache: lazy::LookupCache::default(),
            own_checks: lazy::qcow2_check::OwnChecks::new(),
            complete_files: complete_files::CompleteFiles::default(),
            config: config.clone(),
        }))
    }

    /// Returns true if the edge is to offer nothing, by its rules or since `glimpse edge leave`. Blocks on disk I/O.
    fn is_turned_off(&self) -> bool {
        !(self.config.has_mode(NovaMode::Lazy) || self.config.has_mode(NovaMode::Seed))
            || self.base.has_left()
    }

    /// Returns true if no image can be lazy, because the upstream has no holds.
    fn lacks_required_holds(&self) -> bool {
        *self.has_holds.lock() == Some(false)
    }

    /// Returns true if this edge's own cache has every chunk of the image.
    fn is_fully_cached(&self, image: &Image) -> bool {
        self.plane.is_wholly_in_chunk_cache(image)
    }

    async fn has_left(&self) -> bool {
        tokio::fs::metadata(self.layout.leave_marker())
            .await
            .is_ok()
    }

    /// Waits until [`Self::has_left`] returns `wanted`.
    async fn wait_for_left(&self, wanted: bool) {
        while self.has_left().await != wanted {
            tokio::time::sleep(LEAVE_CHECK_INTERVAL).await;
        }
    }

    /// Runs `work` with the login of `[edge.nova]`. If its token has expired, runs it once more with a new one.
    async fn with_login<T, F: Future<Output = Result<T, EdgeError>>>(
        &self,
        work: impl Fn(Arc<Caller>) -> F,
    ) -> Result<T, AccountError> {
        self.account.run_as_host(work).await
    }

    /// Authorizes the login for an image and returns a reader for it. This fetches the manifest if the edge does not
    /// have it. A reader keeps its token, so get a new reader after a failure.
    async fn open_reader(
        &self,
        name: ImageName,
        priority: Priority,
    ) -> Result<Reader, AccountError> {
        let open = |caller: Arc<Caller>| async move {
            let image = self.authorizer.authorize(&caller, name.id).await?.image;
            if ImageName::new(image.id, &image.tag) == name {
                Ok(Reader::new(&self.plane, &caller, image, priority))
            } else {
                Err(EdgeError::Uncacheable(
                    "its data has changed since it was offered",
                ))
            }
        };
        self.with_login(open).await
    }
}
