//! Fixtures for unit tests: the services of one node in a temporary directory, without listeners or workers.

#![allow(clippy::unwrap_used)]

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use glimpse_auth::{Auth, Context, key_manager::KeyManager, policy::Policy, quotas::Quotas};
use glimpse_base::{ImageId, clock::SystemClock, metrics::Metrics};
use glimpse_cache::{Cache, Manifests};
use glimpse_config::{AuthMode, Config, LiveConfig};
use glimpse_http::{
    metrics::RequestRecorder,
    outbound::{self, Outbound},
    overload::OverloadDetector,
    slots::Slots,
};
use glimpse_model::{
    image::{Attributes, Image, Location, Visibility},
    status::Status,
};
use glimpse_registry::{Registry, command::ImageData};
use glimpse_store::{Store, file::FileStore};
use tempfile::TempDir;

use crate::{
    DataState,
    plane::DataPlane,
    services::Services,
    stores::named::{NamedStore, Stores},
    upload::staging::Staging,
};

const MIB: usize = 1 << 20;

/// The services of a node with one file store, named `local`.
pub struct Fixture {
    /// The services under test.
    pub services: Arc<Services>,
    _dir: TempDir,
}

impl Fixture {
    /// Opens a node with the settings of [`config`].
    pub fn open() -> Self {
        Self::with(|_| {})
    }

    /// Opens a node after `change` has adjusted its settings.
    pub fn with(change: impl FnOnce(&mut Config)) -> Self {
        let dir = TempDir::new().unwrap();
        let mut config = config();
        change(&mut config);
        let files = glimpse_store::file::Config::new(dir.path().join("images"));
        let store = named_store("local", Arc::new(FileStore::open(files).unwrap()));
        let clock = Arc::new(SystemClock::default());
        let registry = Registry::open(registry_config(&dir, &config), clock).unwrap();
        Self {
            services: Arc::new(services(dir.path(), config, registry, store, 64 << 20)),
            _dir: dir,
        }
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
            staging: Staging::open(&dir.join("staging"), None, "test", 1 << 30, 0, MIB as u64)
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
    config.limits.image_size_cap = 1 << 30;
    config.limits.upload_idle_timeout = Duration::from_secs(60);
    config.limits.upload_lease = Duration::from_secs(300);
    config.limits.reserve_step = MIB as u64;
    config.limits.concurrent_uploads = 8;
    config.limits.concurrent_downloads = 8;
    config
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
    use glimpse_base::clock::Clock;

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
