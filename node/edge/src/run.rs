//! The lifecycle of an edge: builds its components, runs its listeners and background tasks, and saves its state at
//! shutdown.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use glimpse_auth::{
    Auth, keystone,
    policy::{self, Policy},
};
use glimpse_base::{
    build,
    clock::{Clock as _, SystemClock},
    data_dir::{DataDir, DataDirError},
    metrics::Metrics,
    tls::{Certificate, TlsError},
};
use glimpse_cache::Cache;
use glimpse_config::{AuthMode, Config, LiveConfig, peer_tls::site::SiteTls};
use glimpse_http::{
    cache_audit::CacheAudit,
    metrics::RequestRecorder,
    overload::{self, OverloadDetector},
    overload_queue::OverloadQueue,
    serve::{
        Counters, ListenError, RunningListener, RunningUploads, Server, Settings, bind_api,
        bind_dual_stack,
    },
    slots::Slots,
};
use glimpse_protocol::batch::Encoder;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    Edge,
    account::Account,
    admin, audit,
    authorization::{self, Authorizer, OfflineAuthorizer},
    clock,
    data::{
        EdgePlane, ImageFiles, ImageTable, Peers, boots,
        sharing::{Sharing, group, send::PIECE_BYTES, stall_check},
        site::{self, Site},
        use_reports,
    },
    documents::Documents,
    grants::AuthorizationCache,
    headers,
    inventory::Inventory,
    metrics::EdgeMetrics,
    name::edge_name,
    nbd_exports,
    nova::OpenHostCache,
    peer_service::PeerService,
    persistence::{self, StateSaver},
    port_check::PortCheck,
    reload,
    reporter::Reporter,
    service::Api,
    state_file::read_checksummed_json,
    upstream::{self, Endpoint, Upstream},
};

/// Maximum number of connections from one address to the port of a sharing group, which anyone can connect to.
const MAX_CONNECTIONS_PER_HOST: usize = 128;

/// A running edge.
pub struct RunningEdge {
    edge: Arc<Edge>,
    state_saver: Arc<StateSaver>,
    /// Cancelled when the shutdown begins.
    stopping: CancellationToken,
    /// Cancelled when the listeners close. An edge without a substitute first waits for its uploads.
    closing: CancellationToken,
    /// The HTTP listeners for clients and other edges, which are drained at shutdown.
    listeners: Vec<RunningListener>,
    uploads: RunningUploads,
    admin: Option<RunningListener>,
    /// The background tasks and NBD listeners, which are aborted after the HTTP listeners have drained.
    tasks: JoinSet<()>,
    _data_dir: DataDir,
}

impl RunningEdge {
    /// Starts serving, whether or not the upstream is reachable. The configuration must already have been validated.
    pub async fn start(
        config: Config,
        metrics: Arc<Metrics>,
        open_nova: OpenHostCache,
    ) -> Result<Self, StartError> {
        let data_dir = DataDir::open(&config.node.data_dir, SystemClock::default().wall())?;
        if data_dir.has_registry() || data_dir.is_database_backed() {
            let dir = data_dir.root().display();
            return Err(StartError::Settings(format!(
                "node.data_dir: {dir} belongs to a node with a registry; give the edge its own \
                 directory"
            )));
        }

        let uploads = RunningUploads::default();
        let mut api = bind_api(&config, &metrics)?.with_uploads(uploads.clone());
        let site = &config.edge.site;
        let keys = (!site.listen.is_empty())
            .then(|| SiteTls::open(site, data_dir.root()))
            .transpose();
        let keys = keys.map_err(|cause| StartError::Settings(format!("edge.site.tls: {cause}")))?;
        let site = keys.map(|keys| Site::new(data_dir.identity().raft_id, keys));

        let built = glimpse_base::concurrency::spawn_blocking(move || {
            build_edge(config, metrics, site, open_nova, &data_dir).map(|built| (built, data_dir))
        });
        let ((edge, state_saver), data_dir) = built.await??;
        let config = &edge.config;

        let stopping = CancellationToken::new();
        let closing = CancellationToken::new();
        let tls = &config.api.tls;
        let mut tasks = JoinSet::new();
        let peer_server = bind_peer_listener(&edge)?;
        if let (Some(server), Some(nova)) = (&peer_server, &edge.nova) {
            let (plane, bound) = (Arc::clone(&edge.plane), server.address());
            tasks.spawn(group::announce_periodically(plane, nova.account(), bound).boxed());
        }

        if let Some(certificate) = edge.certificate.clone() {
            api = api.with_tls(Arc::clone(&certificate), tls.handshake_timeout);
            tasks.spawn(certificate.watch(tls.reload_interval, closing.clone()));
        }

        if let Some(path) = &config.edge.socket {
            let bound = api.with_socket(path, config.edge.socket_mode);
            api = bound.map_err(|cause| ListenError::new("edge.socket", path.display(), cause))?;
        }
        for export in &config.edge.nbd {
            let bound = nbd_exports::bind_nbd_listener(&edge, export).await;
            tasks.spawn(bound.map_err(|cause| match &export.socket {
                Some(path) => ListenError::new("edge.nbd", path.display(), cause),
                None => ListenError::new("edge.nbd", &export.listen, cause),
            })?);
        }

        let token = glimpse_http::admin::listener_token(config, &data_dir)?;
        let admin = glimpse_http::admin::bind(config, token)?.map(|server| {
            glimpse_http::admin::spawn(
                server,
                admin::admin_router(Arc::clone(&edge), stopping.clone()),
            )
        });

        let reporter = Reporter::new(data_dir.identity());
        spawn_background_tasks(&mut tasks, &edge, &state_saver, reporter, &stopping);
        tasks.spawn(watch_load(Arc::clone(&edge), closing.clone()).boxed());
        tracing::info!(
            api = %api.address(),
            admin = admin.as_ref().map(|admin| tracing::field::display(admin.address)),
            upstream = config.edge.upstream,
            version = build::VERSION,
            commit = build::commit(),
            "serving"
        );
        for warning in config.warnings() {
            tracing::warn!(key = warning.key, "{}", warning.message);
        }
        tasks.spawn(log_failing_logins(Arc::clone(&edge)));

        let listeners = spawn_listeners(&edge, api, peer_server, &uploads, &closing);
        Ok(Self {
            edge,
            state_saver,
            stopping,
            closing,
            listeners: listeners
                .into_iter()
                .map(RunningListener::abort_on_drop)
                .collect(),
            uploads,
            admin: admin.map(RunningListener::abort_on_drop),
            tasks,
            _data_dir: data_dir,
        })
    }

    /// Returns a function that reloads the configuration and logs the result. The function blocks on disk I/O.
    pub fn reloader(&self) -> impl Fn() + Clone + Send + use<> {
        let edge = Arc::clone(&self.edge);
        move || drop(reload::reload_config_and_tls(&edge))
    }

    /// Returns the uploads that pass through this edge.
    pub fn uploads(&self) -> &RunningUploads {
        &self.uploads
    }

    /// Serves until `shutdown` completes and the running uploads have ended, then gives other transfers at most
    /// `limits.drain_timeout` to finish.
    pub async fn run(mut self, shutdown: impl Future<Output = ()>) -> Result<(), String> {
        shutdown.await;
        tracing::info!("stopping; waiting up to limits.drain_timeout for running transfers");
        let has_uploads = self.uploads.begin_shutdown(&self.edge.config);
        self.stopping.cancel();

        if has_uploads {
            // A container runtime may kill the process during the wait, so save the cache beforehand too. The second
            // save repeats whatever this one could not write, and reports the failure.
            let edge = Arc::clone(&self.edge);
            drop(glimpse_base::concurrency::spawn_blocking(move || edge.cache.checkpoint()).await);
        }
        let edge = &self.edge;
        self.uploads
            .serve_while_alone(&edge.config, &edge.downloads, || has_substitute(edge))
            .await;

        let deadline = Instant::now() + self.uploads.drain_time(&self.edge.config.limits);
        self.closing.cancel();
        // Refuse the downloads that are still waiting for their turn, so that they do not prolong the stop.
        self.edge.downloads.close_queue();
        self.uploads.wait_until_finished().await;
        // A listener that has panicked must not keep the state from being saved.
        for listener in self.listeners {
            drop(listener.drain(deadline).await);
        }
        if let Some(admin) = self.admin {
            drop(admin.stop().await);
        }
        if let Some(nova) = &self.edge.nova {
            nova.wait_for_link_removal().await;
        }
        use_reports::report_image_uses_at_shutdown(&self.edge.plane).await;
        self.tasks.shutdown().await;
        glimpse_client::hold::wait_for_releases().await;
        let saved = glimpse_base::concurrency::spawn_blocking(move || {
            self.state_saver.save(&self.edge);
            self.edge
                .cache
                .checkpoint()
                .map_err(|error| error.to_string())
        });
        let saved = saved.await.unwrap_or_else(|cause| Err(cause.to_string()));
        tracing::info!("stopped");
        saved
    }
}

/// Returns true if another edge of the site can take this one's clients. A compute host has only its own edge.
fn has_substitute(edge: &Edge) -> bool {
    edge.nova.is_none() && edge.peers.site_members().any(|peer| peer.is_up())
}

/// Opens the listener for the other edges of the site or the group, if the edge has one of them.
fn bind_peer_listener(edge: &Edge) -> Result<Option<Server>, ListenError> {
    let config = &edge.config;
    let (key, address, tls) = match &edge.peers {
        Peers::Site(site) => (
            "edge.site.listen",
            config.edge.site.listen.clone(),
            site.tls.server.clone(),
        ),
        Peers::Group(group) => (
            "edge.sharing.listen",
            group.listen.to_string(),
            group.server_tls(),
        ),
        Peers::None => return Ok(None),
    };

    // Guests wait while their edge restarts, whereas the hosts of a group have other sources. A frozen host or a
    // stranger must therefore not delay the stop.
    let mut settings = Settings::api(&config.limits);
    if edge.peers.is_group() {
        settings.drain_timeout = settings.drain_timeout.min(Duration::from_secs(1));
        settings.idle_grace = Duration::ZERO;
        settings.connections_per_peer = MAX_CONNECTIONS_PER_HOST;
    }

    let server = bind_dual_stack(key, &address, settings, Counters::default())?;
    let limited = server.limit_unsent_bytes(PIECE_BYTES as u32);
    limited.map_err(|cause| ListenError::new(key, address, cause))?;
    let certificate = Arc::new(Certificate::fixed(tls));
    Ok(Some(
        server.with_tls(certificate, config.api.tls.handshake_timeout),
    ))
}

/// Starts the HTTP listeners. This function is not `async`, so that only this crate compiles their handlers.
fn spawn_listeners(
    edge: &Arc<Edge>,
    api: Server,
    peer_server: Option<Server>,
    uploads: &RunningUploads,
    closing: &CancellationToken,
) -> Vec<RunningListener> {
    let mappings = || edge.cache.mappings().clone();
    let service = Api {
        edge: Arc::clone(edge),
        uploads: uploads.clone(),
    };
    let mut listeners = vec![api.spawn(service, mappings(), closing.clone())];
    if let Some(server) = peer_server {
        let service = PeerService(Arc::clone(edge));
        listeners.push(server.spawn(service, mappings(), closing.clone()));
    }
    listeners
}

/// Starts the background tasks. They are boxed so that tokio's task code is compiled once for all of them.
fn spawn_background_tasks(
    tasks: &mut JoinSet<()>,
    edge: &Arc<Edge>,
    state_saver: &Arc<StateSaver>,
    reporter: Arc<Reporter>,
    stopping: &CancellationToken,
) {
    for endpoint in &edge.upstream.endpoints {
        let reporter = Arc::clone(&reporter);
        tasks.spawn(monitor_upstream(Arc::clone(edge), Arc::clone(endpoint), reporter).boxed());
    }
    tasks.spawn(reporter.run(Arc::clone(edge)).boxed());
    tasks.spawn(site::monitor_peers(Arc::clone(&edge.plane)).boxed());
    tasks.spawn(stall_check::check_site_periodically(Arc::clone(&edge.plane)).boxed());
    tasks
        .spawn(authorization::revalidate_authorizations_loop(Arc::clone(&edge.authorizer)).boxed());
    tasks.spawn(authorization::listen_for_upstream_invalidations(Arc::clone(&edge.plane)).boxed());
    tasks.spawn(boots::learn_boot_sets_periodically(Arc::clone(&edge.plane)).boxed());
    tasks.spawn(Arc::clone(state_saver).run(Arc::clone(&edge.plane)).boxed());
    tasks.spawn(use_reports::report_image_uses_periodically(Arc::clone(&edge.plane)).boxed());
    tasks.spawn(audit::audit_cache_loop(Arc::clone(edge)).boxed());
    if let Some(nova) = &edge.nova {
        tasks.spawn(Arc::clone(nova).run(stopping.clone()));
    }
}

async fn watch_load(edge: Arc<Edge>, closing: CancellationToken) {
    let now = || {
        (
            edge.config.limits.max_scheduling_delay,
            edge.downloads.running(),
        )
    };
    overload::watch(&edge.overload, now, closing).await;
}

/// Builds the edge's components. Blocks on disk I/O.
fn build_edge(
    config: Config,
    metrics: Arc<Metrics>,
    site: Option<Site>,
    open_nova: OpenHostCache,
    data_dir: &DataDir,
) -> Result<(Arc<Edge>, Arc<StateSaver>), StartError> {
    let pseudonym = headers::generate_via_pseudonym();
    let folder = persistence::prepare_state_directory(data_dir.root(), &config.edge.upstream)?;
    let offline = match config.auth.mode {
        AuthMode::Keystone => Some(OfflineAuthorizer {
            auth: Auth::new(&config.auth, &metrics)?,
            policy: Policy::from_config(&config.auth, &metrics)?,
        }),
        AuthMode::None | AuthMode::TrustedHeaders => None,
    };
    let certificate = match config.api.tls.files() {
        Some((cert, key)) => Some(Arc::new(Certificate::open(cert, key)?)),
        None => None,
    };

    let plane = Arc::new(EdgePlane {
        upstream: Upstream::new(&config.edge, &pseudonym, &metrics.group::<EdgeMetrics>())
            .map_err(|cause| StartError::Settings(cause.to_string()))?,
        cache: Cache::open(glimpse_config::cache_config(&config, data_dir))?,
        authorizations: AuthorizationCache::new(
            &config,
            read_checksummed_json(&folder, persistence::AUTHORIZATIONS_FILE),
        ),
        images: ImageTable::open(&config, folder.join(persistence::IMAGES)),
        documents: Documents::new(read_checksummed_json(&folder, persistence::DOCUMENTS)),
        files: ImageFiles::default(),
        boots: boots::BootRecorder::default(),
        downloads: Slots::for_edge(&config),
        encoder: Encoder::default(),
        peers: Peers::new(site, &config)
            .map_err(|cause| StartError::Settings(format!("edge.sharing: {cause}")))?,
        sharing: Sharing::default(),
        metrics: metrics.group(),
        transfer_metrics: metrics.group(),
        all_metrics: metrics,
        config: LiveConfig::new(config),
    });

    let audit = CacheAudit::new(Arc::clone(&plane.cache), &plane.config.cache, clock::now());
    let authorizer = Authorizer::new(Arc::clone(&plane), offline);
    let login = plane.config.api.temp_urls.clone();
    let edge = Edge {
        temp_url_account: Account::new(&plane, "api.temp_urls", move || login.load_cloud()),
        nova: open_nova(&plane, &authorizer),
        requests: RequestRecorder::new(&plane.all_metrics),
        name: edge_name(&plane.config),
        inventory: Inventory::default(),
        authorizer,
        plane,
        pseudonym,
        overload: OverloadDetector::default(),
        overload_queue: OverloadQueue::default(),
        reloading: Mutex::new(()),
        certificate,
        port_check: PortCheck::default(),
        audit: audit.map(Mutex::new),
    };
    Ok((Arc::new(edge), StateSaver::new(folder)))
}

/// The reason why an edge did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cache cannot be opened.
    #[error(transparent)]
    Cache(#[from] glimpse_cache::Error),
    /// The policy cannot be loaded.
    #[error(transparent)]
    Policy(#[from] policy::PolicySetupError),
    /// The Keystone client cannot be set up.
    #[error(transparent)]
    Keystone(#[from] keystone::SetupError),
    /// The certificate of the API listener is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A listener cannot be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A setting is unusable. The message names it.
    #[error("{0}")]
    Settings(String),
    /// A thread panicked during the start.
    #[error(transparent)]
    Aborted(#[from] tokio::task::JoinError),
}

/// Periodically checks the health of one upstream address, and caches the version list that it returns.
async fn monitor_upstream(edge: Arc<Edge>, endpoint: Arc<Endpoint>, reporter: Arc<Reporter>) {
    loop {
        if let Some(versions) = edge.upstream.check_health(&endpoint).await {
            edge.documents.insert("/", versions.body());
            reporter.observe_health_check(versions.headers());
        }
        upstream::sleep_health_interval(&edge.config.edge).await;
    }
}

async fn log_failing_logins(edge: Arc<Edge>) {
    for problem in crate::logins::check_logins(&edge.config).await {
        tracing::warn!(key = problem.key, "{}", problem.message);
    }
}
