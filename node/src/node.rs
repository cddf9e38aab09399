//! The lifecycle of a node: its components are built in order, run, and stopped in reverse order.

mod founding;
mod home;
mod peers;
#[cfg(test)]
pub(crate) mod store_tests;

use std::{
    future::Future,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_api::{ImageApi, state::ApiState};
use glimpse_auth::{
    Auth,
    key_manager::KeyManager,
    keystone::Keystone,
    policy::{self, Policy, PolicyError},
    quotas::Quotas,
    tokens::Tokens,
};
use glimpse_cache::Mappings;
use glimpse_cluster::{Cluster, Listener, MembersError, handler::HandlerSlot};
use glimpse_config::{Config, Live, Override, cache_config};
use glimpse_data::{
    plane::DataPlane,
    services::Services,
    stores::{StoreRefused, late_deletes::RegistrySlot},
    upload::staging::Staging,
};
use glimpse_host::{
    clock::{self, SystemClock},
    data_dir::{DataDir, DataDirError, RECOVERY},
    metrics::Metrics,
    overload::{self, Overload},
    telemetry,
    tls::{Certificate, TlsError},
};
use glimpse_http::{
    outbound::{self, Outbound},
    serve::{self, Counters, Drained, ListenError, Server, Settings, bind},
    slots::Slots,
};
use glimpse_registry::Registry;
use glimpse_replication::{Clock as _, Peer};
use glimpse_workers::WorkersHandle;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use self::home::Home;
use crate::{admin::Admin, app::App, cli::surroundings, moving, readiness::Disks, reload};

/// A startup step that takes at least this long is logged.
const WORTH_SAYING: Duration = Duration::from_secs(1);

/// Why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory could not be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster membership could not be set up.
    #[error(transparent)]
    Members(#[from] MembersError),
    /// The replicated registry could not be opened.
    #[error("registry in {}: {cause}{}", dir.display(), next_step(cause))]
    Registry {
        /// The registry's directory.
        dir: PathBuf,
        /// The underlying error.
        cause: glimpse_registry::OpenError,
    },
    /// The database could not be opened.
    #[error("{url}: {cause}")]
    Database {
        /// The database URL, without its password.
        url: String,
        /// The underlying error.
        cause: glimpse_sql::Error,
    },
    /// The metadata backend is unusable, for example because it does not match the data directory.
    #[error("{0}")]
    Home(String),
    /// The disk cache or the manifests could not be opened.
    #[error("cache: {0}{hint}", hint = cache_next_step(.0))]
    Cache(#[from] glimpse_cache::Error),
    /// A store could not be opened.
    #[error(transparent)]
    Store(#[from] StoreRefused),
    /// The policy or property protection files could not be loaded.
    #[error("{}: {_0}", .0.key())]
    Policy(PolicyError),
    /// The client for remote policy checks could not be created.
    #[error("{0}")]
    Remote(String),
    /// An edge-specific component failed to start.
    #[error("{0}")]
    Edge(String),
    /// The staging directory could not be opened.
    #[error("import.staging_dir: {0}")]
    Staging(String),
    /// The Keystone client could not be created.
    #[error(transparent)]
    Keystone(#[from] glimpse_auth::keystone::SetupError),
    /// The certificate of the API listener could not be loaded.
    #[error("api.tls: {0}")]
    Tls(#[from] TlsError),
    /// A listener could not be bound.
    #[error("{key} ({address}): {cause}")]
    Listen {
        /// The configuration key that holds the address.
        key: &'static str,
        /// The configured address.
        address: String,
        /// The underlying error.
        cause: std::io::Error,
    },
    /// The node was told to stop before its new cluster had a quorum.
    #[error("stopped before the cluster had formed")]
    Stopped,
    /// A startup task panicked or was cancelled.
    #[error("the start was broken off: {0}")]
    Aborted(#[from] tokio::task::JoinError),
}

/// Returns advice to append to an error from opening the cache.
fn cache_next_step(cause: &glimpse_cache::Error) -> &'static str {
    match matches!(cause, glimpse_cache::Error::Format { .. }) {
        true => {
            ". A later version wrote the directory `cache` in node.data_dir, or its FORMAT file is damaged or missing: move that \
             directory away and start the node again"
        }
        false => "",
    }
}

/// Returns advice to append to an error from opening the registry.
fn next_step(cause: &glimpse_registry::OpenError) -> String {
    use glimpse_registry::OpenError;
    use glimpse_replication::{SYNC_MARKER, StartError as Group};
    let damaged = format!(
        "; nothing was repaired or made anew. Keep a copy of the directory, check the disk, {RECOVERY}"
    );
    match cause {
        OpenError::Tables(_) | OpenError::Replication(Group::Damaged(_) | Group::Fault(_)) => {
            damaged
        }
        OpenError::Replication(Group::LostWrites(_)) => format!(
            "{damaged}. A node that is alone can also start without the lost writes: rename log/{SYNC_MARKER} to log/torn-{SYNC_MARKER} there"
        ),
        OpenError::Format { .. } | OpenError::Replication(Group::Format { .. }) => {
            "; nothing was touched: start a version of this program that knows it".to_owned()
        }
        OpenError::Io { .. } | OpenError::Replication(Group::Io(_) | Group::Config(_)) => {
            String::new()
        }
    }
}

/// Why a running node did not shut down cleanly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The registry failed because of a disk error or a bug.
    #[error("the registry has failed: {0}")]
    Faulted(String),
    /// A component did not stop cleanly. Acknowledged writes are still durable.
    #[error("{part} did not stop in order: {cause}")]
    Stop {
        /// The name of the component.
        part: &'static str,
        /// A description of the error.
        cause: String,
    },
}

/// A running node.
pub struct Node {
    app: Arc<App>,
    api: Running,
    admin: Option<Running>,
    workers: WorkersHandle,
    stopping: CancellationToken,
    /// The task that serves peers. It runs until the registry has stopped.
    _peers: Option<AbortOnDropHandle<()>>,
    /// The task that serves the socket for `glimpse registry`.
    socket: AbortOnDropHandle<()>,
    /// Holds the directory lock until everything else has stopped.
    data_dir: DataDir,
}

/// A running listener.
struct Running {
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<Drained>,
}

impl Running {
    fn start(
        server: Server,
        service: impl serve::Service,
        mappings: Mappings,
        stop: CancellationToken,
    ) -> Self {
        Self {
            address: server.address(),
            task: tokio::spawn(server.run(service, mappings, stop.clone())),
            stop,
        }
    }
}

impl Node {
    /// Builds the components in order and starts serving. The configuration must have no [`Config::problems`]. At the
    /// first start of a cluster from `cluster.bootstrap`, this waits for a quorum.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::start_unless(config, std::future::pending()).await
    }

    /// Like [`Node::start`], but fails with [`StartError::Stopped`] if `stop` resolves while the node waits for a quorum.
    async fn start_unless(
        config: Config,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, StartError> {
        let started = Instant::now();
        let clock = SystemClock::default();
        let home = Home::of(&config).await?;
        // Take the lock first, so that a second instance reports which process holds the directory rather than a port
        // in use.
        let founder = home.founder(&config)?;
        let mut data_dir = DataDir::open_as(&config.node.data_dir, clock.wall(), founder)?;
        home.claim(&data_dir).await?;
        let cluster = Cluster::open(&config, &data_dir)?.map(Arc::new);
        // Bind the addresses before opening a potentially large registry. Connections queue in the kernel until the
        // node serves.
        let metrics = Arc::new(Metrics::new());
        metrics
            .node_start
            .set(i64::try_from(clock.wall().as_secs()).unwrap_or(0));
        let certificate = match config.api.tls.files() {
            Some((cert, key)) => Some(Arc::new(Certificate::open(cert, key)?)),
            None => None,
        };
        let mut api = bind(
            "api.listen",
            &config.api.listen,
            Settings::api(&config.limits),
            Counters::api(&metrics),
        )?;
        if let Some(certificate) = &certificate {
            api = api.with_tls(Arc::clone(certificate), config.api.tls.handshake_timeout);
        }
        let admin = match config.admin.listen.as_str() {
            "" => None,
            listen => Some(bind(
                "admin.listen",
                listen,
                Settings::admin(&config.admin, &config.limits),
                Counters::default(),
            )?),
        };
        let mut listener = match config.cluster.listen.as_str() {
            "" => None,
            listen => {
                let bound = Listener::bind(listen).await;
                Some(bound.map_err(|cause| StartError::Listen {
                    key: "cluster.listen",
                    address: listen.to_owned(),
                    cause,
                })?)
            }
        };
        let served = HandlerSlot::default();
        let mut hear_peers = |registry: &Registry| {
            let (listener, cluster) = listener.take().zip(cluster.clone())?;
            let runs = cluster.run(listener, registry.clone(), Arc::clone(&served));
            Some(AbortOnDropHandle::new(tokio::spawn(runs)))
        };
        let (mut opened, mut peers) = (None, None);
        if let Some(cluster) = cluster.as_ref().filter(|_| data_dir.identity().is_founding) {
            // The registry is new, so this does not block for long.
            let registry = home.open(&config, &data_dir, Some(cluster), clock)?;
            peers = hear_peers(&registry);
            let id = tokio::select! {
                id = founding::cluster_id(cluster, &registry, &api, admin.as_ref()) => id?,
                () = stop => {
                    drop(registry.stop().await);
                    return Err(StartError::Stopped);
                }
            };
            data_dir.keep_cluster_id(id)?;
            cluster.set_cluster_id(&data_dir.identity().cluster_id);
            opened = Some(registry);
        }
        let others = cluster.clone();
        let (app, data_dir) = tokio::task::spawn_blocking(move || {
            let others = others.as_ref();
            build(
                config,
                metrics,
                clock,
                certificate,
                (&home, &data_dir),
                others,
                opened,
            )
            .map(|app| (app, data_dir))
        })
        .await??;
        if let Some(cluster) = cluster
            .as_ref()
            .filter(|_| app.config.registry.is_database())
        {
            cluster.introduce(&app.registry).await;
        }
        let service = Arc::new(ImageApi::from_state(Arc::clone(&app)));
        if let Some(cluster) = &cluster {
            let handler = peers::Handler {
                app: Arc::clone(&app),
                api: Arc::clone(&service),
            };
            cluster.serve(&served, Arc::new(handler), app.cache.mappings());
        }
        let peers = peers.or_else(|| hear_peers(&app.registry));
        let socket =
            moving::socket::serve(Arc::clone(&app), data_dir.identity().cluster_id.clone());
        let stopping = service.stopping();
        let workers = glimpse_workers::spawn_all(&app, &stopping);
        let admin = admin.map(|server| {
            let routes = Admin {
                app: Arc::clone(&app),
                identity: data_dir.identity().clone(),
                api: api.address(),
                data_dir: data_dir.root().to_owned(),
                started,
                stopping: stopping.clone(),
                disks: Disks::of(&app.config).and(&app.stores),
                saving: tokio::sync::Mutex::default(),
                examining: crate::admin::doctor::places(),
                workers: workers.controls(),
            };
            Running::start(
                server,
                routes.router(),
                Mappings::default(),
                CancellationToken::new(),
            )
        });
        tokio::spawn(clock::watch(app.registry.clone(), stopping.clone()));
        tokio::spawn(watch_load(Arc::clone(&app), stopping.clone()));
        if let Some(certificate) = app.certificate.clone() {
            let interval = app.config.api.tls.reload_interval;
            tokio::spawn(certificate.watch(interval, stopping.clone()));
        }
        let mappings = app.cache.mappings().clone();
        let api = Running::start(api, service, mappings, stopping.clone());

        let node = Self {
            socket: AbortOnDropHandle::new(tokio::spawn(socket)),
            app,
            api,
            admin,
            workers,
            stopping,
            _peers: peers,
            data_dir,
        };
        node.announce(started.elapsed());
        Ok(node)
    }

    /// Returns the address of the API listener.
    pub fn api_address(&self) -> SocketAddr {
        self.api.address
    }

    /// Returns the address of the admin listener, if it is enabled.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().map(|admin| admin.address)
    }

    /// Logs the listen addresses, the data directory, the environment overrides and any warnings.
    fn announce(&self, took: Duration) {
        let identity = self.data_dir.identity();
        tracing::info!(
            api = %self.api.address,
            admin = self.admin_address().map(tracing::field::display),
            data_dir = %absolute(self.data_dir.root()),
            cluster.id = identity.cluster_id,
            raft.id = identity.raft_id,
            version = env!("CARGO_PKG_VERSION"),
            took_ms = took.as_millis() as u64,
            "serving"
        );
        for Override { key, variable } in &self.app.config.overrides {
            tracing::info!(key, variable, "overridden by the environment");
        }
        for warning in self.app.warnings() {
            tracing::warn!(key = warning.key, "{}", warning.message);
        }
        let pool = self.app.config.cache.size;
        if let Some(message) = surroundings::size(self.data_dir.root(), pool) {
            tracing::warn!(key = "cache.size", "{message}");
        }
        if let Some(message) = surroundings::memory(self.app.config.cache.memory) {
            tracing::warn!(key = "cache.memory", "{message}");
        }
    }

    /// Serves until `shutdown` resolves or the registry fails, and then stops all components in reverse order.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        let fault = tokio::select! {
            () = shutdown => None,
            cause = self.app.registry.faulted() => Some(cause),
        };
        match &fault {
            None => tracing::info!(
                seconds = self.app.config.limits.drain_timeout.as_secs(),
                "stopping: running transfers may take so long to end (limits.drain_timeout)"
            ),
            Some(cause) => tracing::error!(cause, "stopping: the registry has failed"),
        }
        let stopped = self.stop().await;
        match fault {
            Some(cause) => Err(RunError::Faulted(cause)),
            None => stopped,
        }
    }

    /// Transfers leadership to a reachable voter, if this node is the leader. This runs while requests are still being
    /// served, so that none has to wait for an election.
    async fn hand_over(&self) {
        let registry = &self.app.registry;
        let election = registry.election();
        let status = registry.status();
        let able = |peer: &Peer| {
            let heard = peer.silent.is_some_and(|silent| silent <= election);
            peer.votes && heard && peer.raft_id != registry.node()
        };
        if status.leads
            && status.members.iter().any(able)
            && !registry.hand_over(None, election).await
        {
            tracing::warn!("no other node took over: the others have to elect one");
        }
    }

    /// Stops the components in reverse order: new connections, running transfers, workers, the registry and the cache.
    /// Every component is stopped even if another fails, and the first error is returned.
    ///
    /// Transfers get `limits.drain_timeout` to finish. The remaining steps share a second period of the same length, of
    /// which the registry gets at least half.
    async fn stop(self) -> Result<(), RunError> {
        let patience = self.app.config.limits.drain_timeout;
        self.stopping.cancel();
        // The socket task holds a reference to all components, which must be closed when this function returns.
        self.socket.abort();
        self.hand_over().await;
        let leaderless = AbortOnDropHandle::new(tokio::spawn(end_leaderless(self.app.clone())));
        let mut result = Ok(());
        match self.api.task.await {
            Ok(Drained { cut: 0 }) => {}
            Ok(Drained { cut }) => {
                tracing::warn!(cut, "connections were cut: limits.drain_timeout is over");
            }
            Err(cause) => note(&mut result, "the API listener", cause),
        }
        let deadline = tokio::time::Instant::now() + patience;
        let half = patience / 2;
        let (settled, workers) = tokio::join!(
            self.app.data.settle(half),
            tokio::time::timeout(half, self.workers.stopped())
        );
        if !settled {
            tracing::warn!("uploads are still being given up; the reaper resolves them");
        }
        if let Err(late) = workers {
            note(&mut result, "the workers", late);
        }
        let registry = self.app.registry.status();
        if self.app.config.is_alone() || registry.leader == 0 || registry.away.is_some() {
            // Nothing to release: the node runs alone, or the registry cannot take its leases back.
        } else if let Err(late) =
            tokio::time::timeout(half, glimpse_workers::leave(&self.app)).await
        {
            tracing::debug!(%late, "the duties of this node end with their leases");
        }
        drop(leaderless);
        match tokio::time::timeout_at(deadline, self.app.registry.stop()).await {
            Ok(Ok(())) => {}
            Ok(Err(cause)) => note(&mut result, "the registry", cause),
            Err(late) => note(&mut result, "the registry", late),
        }
        let cache = Arc::clone(&self.app.cache);
        let app = Arc::clone(&self.app);
        let checkpoint = tokio::task::spawn_blocking(move || {
            let saved = app.data.cached.save();
            saved.unwrap_or_else(|cause| tracing::warn!(cause, "hits of cached images are lost"));
            cache.checkpoint()
        });
        match tokio::time::timeout_at(deadline, checkpoint).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(cause))) => note(&mut result, "the cache", cause),
            Ok(Err(cause)) => note(&mut result, "the cache", cause),
            Err(late) => note(&mut result, "the cache", late),
        }
        if let Some(admin) = self.admin {
            admin.stop.cancel();
            if let Err(cause) = admin.task.await {
                note(&mut result, "the admin listener", cause);
            }
        }
        drop(self.socket.await);
        tracing::info!("stopped");
        result
    }
}

async fn watch_load(app: Arc<App>, stopping: CancellationToken) {
    let transfers = || app.upload_slots.running() + app.download_slots.running();
    let now = || (app.config.limits.max_lateness, transfers());
    overload::watch(&app.overload, now, stopping).await;
}

/// During shutdown, stops the registry once no leader has been heard for two election timeouts, or for longer while an
/// upload might still finish. Otherwise requests and workers would wait for a leader and time out one after another.
async fn end_leaderless(app: Arc<App>) {
    let config = &app.config;
    let patience = || match app.data.is_busy() {
        true => config.limits.drain_timeout / 2,
        false => app.registry.election() * 2 + glimpse_cluster::steward::FRESH,
    };
    let mut heard = tokio::time::Instant::now();
    while heard.elapsed() < patience() {
        heard = match app.registry.status().leads {
            true => tokio::time::Instant::now(),
            false => app
                .registry
                .last_read()
                .map_or(heard, |read| heard.max(read)),
        };
        tokio::time::sleep(config.registry.tick).await;
    }
    tracing::info!("no leader is heard: what waits for the registry is broken off");
    // The regular shutdown stops the registry again and reports any failure.
    drop(app.registry.stop().await);
}

/// Logs a shutdown error, and stores it in `result` if it is the first.
fn note(result: &mut Result<(), RunError>, part: &'static str, cause: impl std::fmt::Display) {
    tracing::error!(part, %cause, "did not stop in order");
    if result.is_ok() {
        *result = Err(RunError::Stop {
            part,
            cause: cause.to_string(),
        });
    }
}

/// Opens the components whose startup blocks: the cache, the stores and, unless it is already `opened`, the registry.
fn build(
    config: Config,
    metrics: Arc<Metrics>,
    clock: SystemClock,
    certificate: Option<Arc<Certificate>>,
    (home, data_dir): (&Home, &DataDir),
    cluster: Option<&Arc<Cluster>>,
    opened: Option<Registry>,
) -> Result<Arc<App>, StartError> {
    let policy = Arc::new(Policy::from_config(&config.auth, &metrics)?);
    let auth = Auth::new(&config.auth, &metrics)?;
    let limits_client = Keystone::for_limits(&config)?.map(Arc::new);
    let auth_client = auth.tokens().map(Tokens::keystone);
    let quotas = Quotas::new(&config, limits_client.as_ref().or(auth_client));
    // Check before the log is touched, because a disk cache in another format aborts the start.
    glimpse_cache::check_pool(&data_dir.cache())?;
    let manifests = Arc::new(glimpse_cache::Manifests::open(data_dir.manifests())?);
    let known_roots = data_dir.store_roots()?;
    let registry_slot = RegistrySlot::default();
    let (stores, roots) = timed("the stores", || {
        glimpse_data::stores::open(&config, &known_roots, data_dir, cluster, &registry_slot)
    })?;
    let staging = open_staging(&config, data_dir)?;
    let pool = cache_config(&config, data_dir);
    // Open both in parallel: they are independent, and a large cache takes as long to open as a large registry.
    let (cache, registry) = std::thread::scope(|scope| {
        let cache = scope.spawn(|| {
            timed("the cache and its index", || {
                glimpse_cache::Cache::open(pool)
            })
        });
        let registry = timed("the registry: tables and replay of the log", || {
            opened.map_or_else(|| home.open(&config, data_dir, cluster, clock), Ok)
        });
        (cache.join(), registry)
    });
    let cache = cache.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let registry = registry?;
    if roots != known_roots {
        data_dir.keep_store_roots(&roots)?;
    }
    stores.attach(&registry);
    registry_slot.get_or_init(|| registry.clone());
    let data = glimpse_data::DataState::new(&config.cache, data_dir.root());
    let key_manager = KeyManager::new(&config.key_manager, auth.tokens().map(Tokens::keystone));
    let plane = DataPlane {
        outbound: Arc::new(Outbound::new(&config, outbound::Tls::default())),
        upload_slots: Slots::for_uploads(&config),
        download_slots: Slots::for_downloads(&config),
        config: Live::new(config),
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
        overload: Overload::default(),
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

fn open_staging(config: &Config, data_dir: &DataDir) -> Result<Staging, StartError> {
    let dir = &config.import.staging_dir;
    let keep_free = match glimpse_data::stores::same_file_system(dir, data_dir.root()) {
        true => config.node.keep_free,
        false => 0,
    };
    Staging::open(
        dir,
        &data_dir.identity().cluster_id,
        config.import.staging_size,
        keep_free,
        config.limits.reserve_step,
    )
    .map_err(StartError::Staging)
}

/// Runs a startup step, and logs its duration if it was slow.
fn timed<T>(part: &'static str, work: impl FnOnce() -> T) -> T {
    let begun = Instant::now();
    let done = work();
    let took = begun.elapsed();
    if took >= WORTH_SAYING {
        tracing::info!(part, took_ms = took.as_millis() as u64, "opened");
    }
    done
}

/// Formats a path as an absolute path, for display.
fn absolute(path: &std::path::Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.display().to_string()
}

/// Serves until SIGTERM or SIGINT. A signal during startup takes effect once startup is complete, and a second signal
/// exits immediately. SIGHUP reloads the configuration.
pub async fn serve(
    mut config: Config,
    log: Arc<telemetry::Guard>,
) -> Result<(), Box<dyn std::error::Error>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    serve::open_files::fit(&mut config);
    let (first, told) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut first = Some(first);
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            match first.take() {
                Some(first) => {
                    let _ = first.send(());
                }
                None => {
                    tracing::error!("told again: ending at once");
                    log.flush(Duration::from_secs(1));
                    std::process::exit(1);
                }
            }
        }
    });
    let mut told = std::pin::pin!(async {
        let _ = told.await;
    });
    if config.edge.is_on() {
        let edge = glimpse_edge::Running::start(config)
            .await
            .map_err(StartError::from);
        let edge = edge.inspect_err(|cause| tracing::error!(%cause, "the edge does not start"))?;
        let _hangups = AbortOnDropHandle::new(tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                tracing::warn!("an edge takes changed keys only by a restart");
            }
        }));
        let part = "the cache";
        return Ok(edge
            .run(told)
            .await
            .map_err(|cause| RunError::Stop { part, cause })?);
    }
    tokio::select! {
        biased;
        () = moving::import::ended(&config) => {}
        () = &mut told => return Ok(()),
    }
    let node = match Node::start_unless(config, &mut told).await {
        Err(StartError::Stopped) => return Ok(()),
        started => {
            started.inspect_err(|cause| tracing::error!(%cause, "the node does not start"))?
        }
    };
    let app = Arc::clone(&node.app);
    let hangups = tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            let app = Arc::clone(&app);
            // The reload logs its own result.
            drop(tokio::task::spawn_blocking(move || reload::reload(&app)).await);
        }
    });
    let ended = node.run(told).await;
    hangups.abort();
    ended?;
    Ok(())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod unit_tests;

impl From<ListenError> for StartError {
    fn from(
        ListenError {
            key,
            address,
            cause,
        }: ListenError,
    ) -> Self {
        Self::Listen {
            key,
            address,
            cause,
        }
    }
}

impl From<policy::SetupError> for StartError {
    fn from(error: policy::SetupError) -> Self {
        match error {
            policy::SetupError::File(cause) => Self::Policy(cause),
            policy::SetupError::Remote(cause) => Self::Remote(cause),
        }
    }
}

/// An edge reports its startup errors with the same messages and exit codes as a node.
impl From<glimpse_edge::StartError> for StartError {
    fn from(error: glimpse_edge::StartError) -> Self {
        match error {
            glimpse_edge::StartError::DataDir(cause) => cause.into(),
            glimpse_edge::StartError::Cache(cause) => cause.into(),
            glimpse_edge::StartError::Policy(cause) => cause.into(),
            glimpse_edge::StartError::Keystone(cause) => cause.into(),
            glimpse_edge::StartError::Tls(cause) => cause.into(),
            glimpse_edge::StartError::Listen(cause) => cause.into(),
            glimpse_edge::StartError::Aborted(cause) => cause.into(),
            glimpse_edge::StartError::Settings(cause) => Self::Edge(cause),
        }
    }
}
