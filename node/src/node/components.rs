//! Opens the components of a node and assembles them into an [`App`]. This blocks, so it runs on a blocking thread.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_api::state::ApiState;
use glimpse_auth::{
    Auth, key_manager::KeyManager, keystone::Keystone, policy::Policy, quotas::Quotas,
    tokens::TokenValidator,
};
use glimpse_base::{clock::SystemClock, data_dir::DataDir, metrics::Metrics, tls::Certificate};
use glimpse_cluster::Cluster;
use glimpse_config::{Config, LiveConfig, cache_config};
use glimpse_data::{
    plane::DataPlane, services::Services, stores::late_deletes::RegistrySlot,
    upload::staging::Staging,
};
use glimpse_http::{
    metrics::RequestRecorder,
    outbound::{self, Outbound},
    overload::OverloadDetector,
    slots::Slots,
};
use glimpse_registry::Registry;
use parking_lot::Mutex;

use super::{backend::MetadataBackend, error::StartError};
use crate::{app::App, dropped_stores};

/// A startup step that takes at least this long is logged.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_secs(1);

/// Opens the components whose startup blocks: the cache, the stores and, unless it is already `opened`, the registry.
pub(super) fn build_app(
    config: Config,
    metrics: Arc<Metrics>,
    clock: SystemClock,
    certificate: Option<Arc<Certificate>>,
    (backend, data_dir): (&MetadataBackend, &DataDir),
    cluster: Option<&Arc<Cluster>>,
    opened: Option<Registry>,
) -> Result<Arc<App>, StartError> {
    let policy = Arc::new(Policy::from_config(&config.auth, &metrics)?);
    let auth = Auth::new(&config.auth, &metrics)?;
    let limits_client = Keystone::for_limits(&config)?.map(Arc::new);
    let auth_client = auth.tokens().map(TokenValidator::keystone);
    let quotas = Quotas::new(&config, limits_client.as_ref().or(auth_client));

    // Check the disk cache's format before opening the Raft log, so that a start that fails here leaves the log
    // unchanged.
    glimpse_cache::check_pool(&data_dir.cache())?;
    let manifests = Arc::new(glimpse_cache::Manifests::open(data_dir.manifests())?);

    let known_roots = data_dir.store_roots()?;
    let registry_slot = RegistrySlot::default();
    let (stores, mut roots) = run_and_log_if_slow("the stores", || {
        glimpse_data::stores::open(&config, &known_roots, data_dir, cluster, &registry_slot)
    })?;
    let staging = open_staging_directory(&config, data_dir)?;

    let pool = cache_config(&config, data_dir);
    // Open both in parallel: they are independent, and a large cache takes as long to open as a large registry.
    let (cache, registry) = std::thread::scope(|scope| {
        let cache = scope.spawn(|| {
            run_and_log_if_slow("the cache and its index", || {
                glimpse_cache::Cache::open(pool)
            })
        });
        let registry = run_and_log_if_slow("the registry: tables and replay of the log", || {
            opened.map_or_else(|| backend.open(&config, data_dir, cluster, clock), Ok)
        });
        (cache.join(), registry)
    });
    let cache = cache.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let registry = registry?;
    dropped_stores::log_and_remember(&config, &known_roots, &registry.read_local(), &mut roots);
    if roots != known_roots {
        data_dir.save_store_roots(&roots)?;
    }

    stores.attach(&registry);
    if config.auth.enables_per_project_resource_limits() {
        staging.space.enable_per_project_limits(registry.clone());
    }
    registry_slot.get_or_init(|| registry.clone());

    let data = glimpse_data::DataState::new(&config.cache, data_dir.root(), &metrics);
    let key_manager = KeyManager::new(&config.key_manager, auth_client);
    let plane = DataPlane {
        outbound: Arc::new(Outbound::new(&config, outbound::TlsVerification::default())),
        upload_slots: Slots::for_uploads(&config),
        download_slots: Slots::for_downloads(&config),
        config: LiveConfig::new(config),
        cluster: cluster.cloned(),
        quotas,
        registry,
        cache,
        manifests,
        stores,
        staging,
        data,
    };
    let services = Services {
        plane: Arc::new(plane),
        key_manager: Arc::new(key_manager),
        overload: OverloadDetector::default(),
        transfer_metrics: metrics.group(),
        requests: Arc::new(RequestRecorder::new(&metrics)),
        auth,
        policy,
        metrics,
    };
    Ok(Arc::new(App {
        state: Arc::new(ApiState::new(Arc::new(services))),
        reloading: Mutex::default(),
        certificate,
    }))
}

fn open_staging_directory(config: &Config, data_dir: &DataDir) -> Result<Staging, StartError> {
    let dir = &config.import.staging_dir;
    let keep_free = if glimpse_data::stores::same_file_system(dir, data_dir.root()) {
        config.node.keep_free
    } else {
        0
    };
    Staging::open(
        dir,
        config
            .glance
            .as_ref()
            .and_then(|report| report.staging_dir.clone()),
        &data_dir.identity().cluster_id,
        config.import.staging_size,
        keep_free,
        config.limits.reserve_step,
    )
    .map_err(StartError::Staging)
}

/// Runs a startup step, and logs its duration if it was slow.
fn run_and_log_if_slow<T>(part: &'static str, work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let done = work();
    let took = started.elapsed();
    if took >= SLOW_STEP_THRESHOLD {
        tracing::info!(part, took_ms = took.as_millis() as u64, "opened");
    }
    done
}
