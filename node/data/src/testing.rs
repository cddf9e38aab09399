//! Fixtures for unit tests: the services of one node in a temporary directory, without listeners or workers.

#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use axum::body::Body;
use bytes::Bytes;
use glimpse_auth::{Auth, Context, key_manager::KeyManager, policy::Policy, quotas::Quotas};
use glimpse_base::{
    ImageId,
    clock::{Clock, SystemClock},
    metrics::Metrics,
};
use glimpse_cache::{Cache, Manifests};
use glimpse_config::{AuthMode, Config, LiveConfig, ReaperConfig};
use glimpse_http::{
    metrics::RequestRecorder,
    outbound::{self, Outbound},
    overload::OverloadDetector,
    range::RequestedRange,
    slots::Slots,
};
use glimpse_model::{
    image::{Attributes, Image, Location, Visibility},
    status::Status,
};
use glimpse_registry::{Registry, command::ImageData};
use glimpse_store::{Store, file::FileStore};
use http_body_util::BodyExt as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

use crate::{
    DataState,
    download::open::DownloadOptions,
    plane::DataPlane,
    services::Services,
    stores::named::{NamedStore, Stores},
    upload::{self, UploadError, UploadJob, staging::Staging},
};

/// One mebibyte, which is the size of a chunk.
pub const MIB: usize = 1 << 20;

/// The machine's clock, whose wall time is ahead by an adjustable number of seconds.
struct JumpingClock(SystemClock, Arc<AtomicU64>);

impl Clock for JumpingClock {
    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn wall(&self) -> Duration {
        self.0.wall() + Duration::from_secs(self.1.load(Ordering::SeqCst))
    }
}

/// The services of a node with one file store, named `local`.
pub struct Fixture {
    /// The services under test.
    pub services: Arc<Services>,
    /// The data directory. The store is its subdirectory `images`.
    pub dir: TempDir,
    /// Seconds that the wall clock is ahead.
    pub jump: Arc<AtomicU64>,
}

impl Fixture {
    /// Opens a node with the settings of [`config`].
    pub fn open() -> Self {
        Self::with(|_| {})
    }

    /// Opens a node after `change` has adjusted its settings.
    pub fn with(change: impl FnOnce(&mut Config)) -> Self {
        Self::with_wrapped_store(|store| store, change)
    }

    /// Opens a node whose file store is wrapped by `wrap`.
    pub fn with_wrapped_store(
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        Self::open_in(TempDir::new().unwrap(), "local", wrap, change)
    }

    /// Opens a node in `dir`, whose store has the name `store`.
    pub fn open_in(
        dir: TempDir,
        store: &str,
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let mut config = config();
        change(&mut config);
        let files = glimpse_store::file::Config::new(dir.path().join("images"));
        let store = named_store(store, wrap(Arc::new(FileStore::open(files).unwrap())));

        let jump = Arc::new(AtomicU64::new(0));
        let clock = Arc::new(JumpingClock(SystemClock::default(), Arc::clone(&jump)));
        let registry = Registry::open(registry_config(&dir, &config), clock).unwrap();
        Self {
            jump,
            ..Self::assemble(dir, config, registry, store, 64 << 20)
        }
    }

    /// Builds a node around an open registry, whose clock `jump` does not affect.
    pub fn assemble(
        dir: TempDir,
        config: Config,
        registry: Registry,
        store: NamedStore,
        cache_bytes: u64,
    ) -> Self {
        Self {
            services: Arc::new(services(dir.path(), config, registry, store, cache_bytes)),
            dir,
            jump: Arc::default(),
        }
    }

    /// Stops the node and returns its directory.
    pub async fn stop(self) -> TempDir {
        let Self { services, dir, .. } = self;
        assert!(
            services
                .data
                .uploads
                .wait_for_uploads(Duration::from_secs(30))
                .await
        );
        services.registry.stop().await.unwrap();
        dir
    }

    /// Creates a queued private image of the project `p`.
    pub async fn image(&self) -> ImageId {
        create_image(&self.services.registry, "p", Visibility::Private).await
    }

    /// Returns the record of an image.
    pub fn record(&self, id: ImageId) -> Arc<Image> {
        self.services.registry.image_local(id).unwrap().unwrap()
    }

    /// Calls [`set_locations`] on this node's registry.
    pub async fn locate(&self, id: ImageId, locations: &[(&str, &str)]) {
        set_locations(&self.services.registry, id, locations).await;
    }

    /// Uploads an image's data to the store `local`, without the checks of the API.
    pub async fn upload(&self, id: ImageId, data: impl Into<Body>) -> Result<(), UploadError> {
        let services = &self.services;
        let job = UploadJob {
            image: self.record(id),
            registry: services.registry.clone(),
            store: services.stores.get("local").unwrap().clone(),
            declared: None,
            unsized_upload: None,
            signature: None,
            expected: None,
            body: data.into(),
            expects_continue: false,
            in_parts: false,
        };
        let slot = services.upload_slots.take(None).unwrap();
        upload::run(Arc::clone(&services.plane), job, slot).await
    }

    /// Downloads all of an image's data, without the checks of the API.
    pub async fn download(&self, id: ImageId) -> Bytes {
        let image = self.record(id);
        let options = DownloadOptions {
            context: &Context::default(),
            client: None,
            prefer: &[],
            is_plain_get: true,
        };
        let slot = self.services.download_slots.take(None).unwrap();
        let download = self.services.open_download(&image, options, slot).await;

        let range = download.unwrap().unwrap().select(&RequestedRange::Whole);
        let body = range.body(Arc::default()).await.unwrap();
        body.collect().await.unwrap().to_bytes()
    }

    /// Returns the number of deletions that wait for the reaper.
    pub fn queued_deletes(&self) -> usize {
        self.services
            .registry
            .read_local()
            .pending_deletes(0, 100)
            .unwrap()
            .len()
    }

    /// Returns the store `local`.
    pub fn store(&self) -> &dyn Store {
        self.services.stores.get("local").unwrap().store.as_ref()
    }

    /// Returns an image's status, or `None` if it does not exist.
    pub async fn status(&self, id: ImageId) -> Option<Status> {
        let view = self.services.registry.read().await.unwrap();
        view.image(id).unwrap().map(|image| image.status)
    }

    /// The files of the store, except quarantined objects.
    pub fn store_files(&self) -> Vec<PathBuf> {
        self.files_by_quarantine_state(false)
    }

    /// The contents of the quarantined objects.
    pub fn quarantined_contents(&self) -> Vec<String> {
        let files = self.files_by_quarantine_state(true).into_iter();
        files
            .map(|file| std::fs::read_to_string(file).unwrap())
            .collect()
    }

    fn files_by_quarantine_state(&self, quarantined: bool) -> Vec<PathBuf> {
        let mut files: Vec<_> = std::fs::read_dir(self.dir.path().join("images"))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.to_string_lossy().contains("-quarantine-") == quarantined)
            .collect();
        files.sort();
        files
    }

    /// Polls until `holds` returns true, and panics on timeout.
    pub async fn wait_until(&self, what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !holds().await {
            assert!(Instant::now() < deadline, "never: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Builds the services around an open registry and one store. The cache, manifests and staging go into `dir`.
pub fn services(
    dir: &Path,
    config: Config,
    registry: Registry,
    store: NamedStore,
    cache_bytes: u64,
) -> Services {
    let cache = glimpse_cache::Config {
        size: cache_bytes,
        keep_free: 0,
        max_fills: 4,
        ..config.cache.chunk_cache(dir.join("cache"))
    };
    let metrics = Arc::new(Metrics::default());
    Services {
        overload: OverloadDetector::default(),
        key_manager: Arc::new(KeyManager::new(&config.key_manager, None)),
        auth: Auth::new(&config.auth, &metrics).unwrap(),
        policy: Arc::new(Policy::defaults()),
        transfer_metrics: metrics.group(),
        requests: Arc::new(RequestRecorder::new(&metrics)),
        metrics: Arc::clone(&metrics),
        plane: Arc::new(DataPlane {
            data: DataState::new(&config.cache, dir, &metrics),
            outbound: Arc::new(Outbound::new(&config, outbound::TlsVerification::default())),
            quotas: Quotas::new(&config, None),
            upload_slots: Slots::for_uploads(&config),
            download_slots: Slots::for_downloads(&config),
            config: LiveConfig::new(config),
            registry,
            cache: Cache::open(cache).unwrap(),
            manifests: Arc::new(Manifests::open(dir.join("manifests")).unwrap()),
            stores: Stores {
                default: store.name.clone(),
                by_name: [(store.name.clone(), store)].into(),
            },
            cluster: None,
            staging: Staging::open(
                &dir.join("staging"),
                None,
                "test",
                Some(1 << 30),
                0,
                MIB as u64,
            )
            .unwrap(),
        }),
    }
}

/// Creates a queued image.
pub async fn create_image(registry: &Registry, owner: &str, visibility: Visibility) -> ImageId {
    let id = ImageId::from_random(rand::random());
    let attributes = attributes(owner, visibility);
    registry.create_image(id, attributes).await.unwrap();
    id
}

/// Makes an image active with these locations, each a store name and a URL.
pub async fn set_locations(registry: &Registry, id: ImageId, locations: &[(&str, &str)]) {
    let image = registry.image_local(id).unwrap().unwrap();
    let locations = locations.iter().map(|&(store, url)| Location {
        url: url.to_owned(),
        store: store.to_owned(),
        metadata: [].into(),
    });
    let data = ImageData {
        status: Status::Active,
        locations: locations.collect(),
        ..ImageData::from_image(&image)
    };
    let attributes = image.attributes.clone();
    registry
        .set_data(id, image.version, attributes, data, None)
        .await
        .unwrap();
}

/// Returns the configuration of a one-node registry in `dir`.
pub fn registry_config(dir: &TempDir, config: &Config) -> glimpse_registry::Config {
    let dir = dir.path().join("registry");
    let lease = config.limits.upload_lease;
    glimpse_registry::testing::single_node_config(dir, lease, rand::random())
}

/// Returns the configuration of a test node.
pub fn config() -> Config {
    let mut config = Config::default();
    // The tests use callers from several projects.
    config.auth.mode = AuthMode::TrustedHeaders;
    config.limits.image_size_cap = Some(1 << 30);
    config.limits.upload_idle_timeout = Duration::from_secs(60);
    config.limits.upload_lease = Duration::from_secs(300);
    config.limits.reserve_step = MIB as u64;
    config.limits.concurrent_uploads = 8;
    config.limits.concurrent_downloads = 8;
    config
}

/// Returns settings with which the reaper looks for orphans in every step, and removes those that it has seen before.
pub fn eager_reaper_config() -> ReaperConfig {
    ReaperConfig {
        orphan_grace: Duration::ZERO,
        sweep_interval: Duration::ZERO,
        ..ReaperConfig::default()
    }
}

/// Returns the bytes that `seed` determines.
pub fn random_bytes(seed: u64, length: usize) -> Bytes {
    let mut data = vec![0; length];
    StdRng::seed_from_u64(seed).fill(data.as_mut_slice());
    data.into()
}

/// Wraps a store with the default settings.
pub fn named_store(name: &str, store: Arc<dyn Store>) -> NamedStore {
    NamedStore {
        keep: glimpse_cache::Keep::Both,
        ..NamedStore::new(name, store, 4)
    }
}

/// Returns the attributes of a raw image.
pub fn attributes(owner: &str, visibility: Visibility) -> Attributes {
    Attributes {
        name: None,
        visibility,
        protected: false,
        os_hidden: false,
        owner: Some(owner.to_owned()),
        disk_format: Some("raw".to_owned()),
        container_format: Some("docker".to_owned()),
        min_disk: 0,
        min_ram: 0,
        tags: BTreeSet::new(),
        properties: std::collections::BTreeMap::new(),
    }
}

/// Returns the context of the user `u` in a project.
pub fn user_context(project: &str, roles: &[&str], is_admin: bool) -> Context {
    Context {
        user_id: Some("u".to_owned()),
        project_id: Some(project.to_owned()),
        roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        is_admin,
        ..Context::default()
    }
}

/// Returns a registry whose node's time is 30 days behind the latest write, and an image in it.
#[cfg(test)]
pub(crate) async fn registry_with_clock_behind(dir: &TempDir) -> (Registry, ImageId) {
    #[derive(Default)]
    struct LateClock {
        system: SystemClock,
        lag: parking_lot::Mutex<Duration>,
    }

    impl Clock for LateClock {
        fn monotonic(&self) -> Duration {
            self.system.monotonic()
        }

        fn wall(&self) -> Duration {
            self.system.wall() - *self.lag.lock()
        }
    }

    let clock = Arc::new(LateClock::default());
    let registry = Registry::open(registry_config(dir, &config()), clock.clone()).unwrap();
    let id = create_image(&registry, "project", Visibility::Private).await;
    *clock.lag.lock() = Duration::from_hours(30 * 24);
    (registry, id)
}
