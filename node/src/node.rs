//! The lifecycle of a node. This module starts it: it locks the data directory, binds the listeners, opens the
//! registry, cache and stores (in `components`), and begins to serve. The `shutdown` module stops everything in reverse
//! order, and `signals` decides when.

pub(crate) mod backend;
mod bootstrap;
mod cache_space;
mod clock_file;
pub(crate) mod clock_lag;
pub(crate) mod clocks;
mod components;
mod cpu_limit;
mod error;
pub(crate) mod first_start;
mod mirror_disk;
mod missing_files;
mod monitor;
mod peers;
mod shutdown;
mod signals;
#[cfg(test)]
pub(crate) mod store_tests;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_base::{
    build,
    clock::{Clock as _, SystemClock},
    concurrency::{spawn, spawn_blocking},
    data_dir::DataDir,
    tls::Certificate,
};
use glimpse_cluster::{Cluster, Listener, handler::HandlerSlot};
use glimpse_config::{Config, Override};
use glimpse_http::{
    overload,
    serve::{ListenError, RunningListener, bind_api},
};
use glimpse_registry::Registry;
use glimpse_workers::WorkersHandle;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::{backend::MetadataBackend, components::build_app};
pub(crate) use self::{error::StartError, signals::serve};
use crate::{admin::Admin, app::App, cli::host_checks, migration, readiness::Disks};

/// A running node.
pub(crate) struct Node {
    app: Arc<App>,
    api: RunningListener,
    admin: Option<RunningListener>,
    workers: WorkersHandle,
    stopping: CancellationToken,
    /// The task that serves peers. It runs until the registry has stopped.
    _peers: Option<AbortOnDropHandle<()>>,
    /// The task that serves the socket for `glimpse registry`.
    socket: AbortOnDropHandle<()>,
    /// Holds the directory lock until everything else has stopped.
    data_dir: DataDir,
}

impl Node {
    /// Builds the components in order and starts serving. The configuration must have no [`Config::problems`]. At the
    /// first start of a cluster from `cluster.bootstrap`, this waits for a quorum.
    #[cfg(test)]
    pub(crate) async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_unless_stopped(config, std::future::pending()).await
    }

    /// Builds the components and starts serving. Fails with [`StartError::Stopped`] if `stop` resolves while the node
    /// waits for a quorum.
    async fn start_unless_stopped(
        config: Config,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, StartError> {
        let started = Instant::now();
        let clock = SystemClock::default();
        let backend = MetadataBackend::from_config(&config).await?;
        let founder = backend.initial_identity(&config)?;
        first_start::check(&config).await?;
        // Take the lock first, so that a second instance reports which process holds the directory rather than a port
        // in use.
        let mut data_dir = DataDir::open_as(&config.node.data_dir, clock.wall(), founder)?;
        backend.check_data_dir(&data_dir).await?;
        backend.renew_id_if_replaced(&config, &mut data_dir).await?;
        let cluster = Cluster::open(&config, &data_dir)?.map(Arc::new);
        // Bind the addresses before opening a potentially large registry. Connections queue in the kernel until the
        // node serves.
        let metrics = crate::admin::metrics::register_all();
        let certificate = match config.api.tls.files() {
            Some((cert, key)) => Some(Arc::new(Certificate::open(cert, key)?)),
            None => None,
        };
        let mut api = bind_api(&config, &metrics)?;
        if let Some(certificate) = &certificate {
            api = api.with_tls(Arc::clone(certificate), config.api.tls.handshake_timeout);
        }
        let token = glimpse_http::admin::listener_token(&config, &data_dir)?;
        let admin = glimpse_http::admin::bind(&config, token)?;
        let mut listener = match config.cluster.listen.as_str() {
            "" => None,
            listen => {
                let bound = Listener::bind(listen).await;
                Some(bound.map_err(|cause| ListenError {
                    key: "cluster.listen",
                    address: listen.to_owned(),
                    cause,
                })?)
            }
        };
        let handler_slot = HandlerSlot::default();
        let mut serve_peers = |registry: &Registry| {
            let (listener, cluster) = listener.take().zip(cluster.clone())?;
            let runs = cluster.run(listener, registry.clone(), Arc::clone(&handler_slot));
            Some(AbortOnDropHandle::new(spawn(runs)))
        };
        let mut opened = None;
        let mut peers = None;
        if let Some(cluster) = cluster.as_ref()
            && data_dir.identity().is_founding
        {
            // Opening the registry blocks, but only briefly here, because a founding node's registry is new.
            let registry = backend.open(&config, &data_dir, Some(cluster), clock)?;
            peers = serve_peers(&registry);
            let id = tokio::select! {
                id = bootstrap::wait_for_cluster_id(cluster, &registry, &api, admin.as_ref().map(|admin| &admin.server)) => id?,
                () = stop => {
                    drop(registry.stop().await);
                    return Err(StartError::Stopped);
                }
            };
            data_dir.save_cluster_id(id)?;
            cluster.set_cluster_id(&data_dir.identity().cluster_id);
            opened = Some(registry);
        }
        let members = cluster.clone();
        let (app, data_dir) = spawn_blocking(move || {
            let storage = (&backend, &data_dir);
            let members = members.as_ref();
            let app = build_app(
                config,
                metrics,
                clock,
                certificate,
                storage,
                members,
                opened,
            );
            app.map(|app| (app, data_dir))
        })
        .await??;
        if let Some(cluster) = &cluster
            && app.config.registry.is_database()
        {
            cluster.register_in_database(&app.registry).await;
        }
        if let Some(cluster) = &cluster {
            let handler = peers::NodePeerHandler {
                app: Arc::clone(&app),
            };
            cluster.serve(&handler_slot, Arc::new(handler), app.cache.mappings());
        }
        let peers = peers.or_else(|| serve_peers(&app.registry));
        let socket = migration::socket::serve_migration_socket(
            Arc::clone(&app),
            data_dir.identity().cluster_id.clone(),
        );
        let stopping = app.stopping();
        crate::logins::start_watching(&app, &stopping).await;
        let workers = glimpse_workers::spawn_all(&app, &stopping);
        let admin = admin.map(|server| {
            let routes = Admin {
                app: Arc::clone(&app),
                identity: data_dir.identity().clone(),
                api: api.address(),
                data_dir: data_dir.root().to_owned(),
                started,
                stopping: stopping.clone(),
                disks: Disks::from_config(&app.config),
                saving: tokio::sync::Mutex::default(),
                examining: crate::admin::doctor::new_doctor_semaphore(),
                workers: workers.controls(),
                history: crate::admin::console::start_history(&app),
            };
            glimpse_http::admin::spawn(server, routes.router())
        });
        let comparing = clocks::run(Arc::clone(&app));
        spawn(stopping.clone().run_until_cancelled_owned(comparing));
        let lag = clock_lag::watch(app.registry.clone());
        spawn(stopping.clone().run_until_cancelled_owned(lag));
        spawn(cache_space::shrink_cache_when_disk_fills(
            Arc::clone(&app),
            stopping.clone(),
        ));
        spawn(monitor::watch_node(
            Arc::clone(&app.services),
            stopping.clone(),
        ));
        spawn(run_overload_detector(Arc::clone(&app), stopping.clone()));
        let usage = glimpse_data::usage::run(Arc::clone(&app.services));
        spawn(stopping.clone().run_until_cancelled_owned(usage));
        if let Some(certificate) = app.certificate.clone() {
            spawn(certificate.watch(app.config.api.tls.reload_interval, stopping.clone()));
        }
        let api = api.with_uploads(app.data.uploads.incoming.clone());
        let api = Arc::clone(&app.state).spawn(api, app.cache.mappings().clone(), stopping.clone());

        let node = Self {
            socket: AbortOnDropHandle::new(spawn(socket)),
            app,
            api,
            admin,
            workers,
            stopping,
            _peers: peers,
            data_dir,
        };
        node.log_startup(started.elapsed());
        Ok(node)
    }

    /// Returns the address of the API listener.
    #[cfg(test)]
    pub(crate) fn api_address(&self) -> SocketAddr {
        self.api.address
    }

    /// Returns the address of the admin listener, if it is enabled.
    pub(crate) fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().map(|admin| admin.address)
    }

    /// Logs the listen addresses, the data directory, the environment overrides and any warnings.
    fn log_startup(&self, took: Duration) {
        let identity = self.data_dir.identity();
        tracing::info!(
            api = %self.api.address,
            admin = self.admin_address().map(tracing::field::display),
            data_dir = %format_absolute_path(self.data_dir.root()),
            cluster.id = identity.cluster_id,
            raft.id = identity.raft_id,
            version = build::VERSION,
            commit = build::commit(),
            took_ms = took.as_millis() as u64,
            "serving"
        );
        for Override { key, variable } in &self.app.config.overrides {
            tracing::info!(key, variable, "overridden by the environment");
        }
        for warning in crate::admin::findings::warnings(&self.app) {
            tracing::warn!(key = warning.key, "{}", warning.message);
        }
        let pool = self.app.config.cache.size;
        if let Some(message) = host_checks::check_cache_fits_disk(self.data_dir.root(), pool) {
            tracing::warn!(key = "cache.size", "{message}");
        }
        if let Some(message) = host_checks::check_cache_fits_memory(self.app.config.cache.memory) {
            tracing::warn!(key = "cache.memory", "{message}");
        }
    }
}

async fn run_overload_detector(app: Arc<App>, stopping: CancellationToken) {
    let transfers = || app.upload_slots.running() + app.download_slots.running();
    let now = || (app.config.limits.max_scheduling_delay, transfers());
    overload::watch(&app.overload, now, stopping).await;
}

/// Formats a path as an absolute path, for display.
pub(crate) fn format_absolute_path(path: &std::path::Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.display().to_string()
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod unit_tests;
