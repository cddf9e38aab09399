//! A test node without a listener. It has a real registry, cache and file store, and calls the handlers as the router
//! would.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::stream;
use glimpse_api::{ApiError, state::ApiState, transfer::image_data};
use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_config::{Config, ReaperConfig};
pub(super) use glimpse_data::testing::{config, named_store, registry_config, user_context};
use glimpse_data::{stores::named::NamedStore, testing};
use glimpse_model::{
    image::{Image, Visibility},
    status::Status,
};
use glimpse_registry::Registry;
use glimpse_store::{Store, file::FileStore};
use glimpse_workers::reaper::Reaper;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::BodyExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::app::App;

pub(super) const MIB: usize = 1 << 20;

/// The host's clock, with an adjustable wall-clock offset in seconds.
struct Clock(Instant, Arc<AtomicU64>);

impl glimpse_base::clock::Clock for Clock {
    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }
    fn wall(&self) -> Duration {
        let jump = Duration::from_secs(self.1.load(Ordering::SeqCst));
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + jump
    }
}

/// A node without its listener.
pub(crate) struct TestNode {
    pub(crate) app: Arc<App>,
    pub(super) dir: TempDir,
    /// Seconds that the wall clock is ahead.
    pub(super) jump: Arc<AtomicU64>,
}

impl TestNode {
    pub(crate) async fn locate(&self, id: ImageId, locations: &[(&str, &str)]) {
        testing::set_locations(&self.app.registry, id, locations).await;
    }

    pub(crate) fn new() -> Self {
        Self::with_config(|_| {})
    }

    pub(crate) fn with_config(change: impl FnOnce(&mut Config)) -> Self {
        Self::with_wrapped_store(|store| store, change)
    }

    /// Creates a node whose file store is wrapped by `wrap`.
    pub(super) fn with_wrapped_store(
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        Self::open(TempDir::new().unwrap(), wrap, change)
    }

    /// Restarts the node on the same directory, with an unwrapped file store.
    pub(super) async fn restart(self) -> Self {
        self.restart_wrapped(|store| store).await
    }

    /// Restarts the node with its file store wrapped by `wrap`.
    pub(super) async fn restart_wrapped(
        self,
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
    ) -> Self {
        Self::open(self.stop().await, wrap, |_| {})
    }

    /// Stops the node and returns its directory.
    pub(super) async fn stop(self) -> TempDir {
        let Self { app, dir, jump: _ } = self;
        assert!(app.data.wait_for_uploads(Duration::from_secs(30)).await);
        app.registry.stop().await.unwrap();
        dir
    }

    fn open(
        dir: TempDir,
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        Self::open_with_store_name("local", dir, wrap, change)
    }

    /// Opens a node in `dir` whose store has the given name.
    pub(super) fn open_with_store_name(
        store: &str,
        dir: TempDir,
        wrap: impl FnOnce(Arc<dyn Store>) -> Arc<dyn Store>,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let mut config = config();
        change(&mut config);
        let file = glimpse_store::file::Config::new(dir.path().join("images"));
        let local = named_store(store, wrap(Arc::new(FileStore::open(file).unwrap())));
        let jump = Arc::new(AtomicU64::new(0));
        let clock = Arc::new(Clock(Instant::now(), Arc::clone(&jump)));
        let registry = registry_config(&dir, &config);
        let registry = Registry::open(registry, clock).unwrap();
        Self {
            jump,
            ..Self::assemble(dir, config, registry, local, 64 << 20)
        }
    }

    /// Builds a node from the given parts, with its cache and manifests in `dir`.
    pub(super) fn assemble(
        dir: TempDir,
        config: Config,
        registry: Registry,
        store: NamedStore,
        cache_bytes: u64,
    ) -> Self {
        let services = testing::services(dir.path(), config, registry, store, cache_bytes);
        let app = App {
            state: Arc::new(ApiState::new(Arc::new(services))),
            reloading: parking_lot::Mutex::default(),
            certificate: None,
        };
        Self {
            app: Arc::new(app),
            dir,
            jump: Arc::default(),
        }
    }

    /// Adds a store. Must be called before the node is used.
    pub(super) fn add_store(mut self, store: NamedStore) -> Self {
        let state = &mut Arc::get_mut(&mut self.app).unwrap().state;
        let services = &mut Arc::get_mut(state).unwrap().services;
        let plane = &mut Arc::get_mut(services).unwrap().plane;
        let stores = &mut Arc::get_mut(plane).unwrap().stores;
        stores.by_name.insert(store.name.clone(), store);
        self
    }

    /// Returns an image's stored record.
    pub(crate) fn record(&self, id: ImageId) -> Arc<Image> {
        self.app.registry.image_local(id).unwrap().unwrap()
    }

    pub(super) fn queued_deletes(&self) -> usize {
        self.app
            .registry
            .read_local()
            .pending_deletes(0, 100)
            .unwrap()
            .len()
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.app.stores.get("local").unwrap().store.as_ref()
    }

    pub(crate) async fn image(&self) -> ImageId {
        self.create_owned_image("p", Visibility::Private).await
    }

    pub(super) async fn create_owned_image(&self, owner: &str, visibility: Visibility) -> ImageId {
        testing::create_image(&self.app.registry, owner, visibility).await
    }

    pub(super) async fn put(
        &self,
        id: ImageId,
        body: impl Into<Body>,
    ) -> Result<Response, ApiError> {
        self.put_as(&member_context("p"), id, &[], body).await
    }

    pub(super) async fn put_as(
        &self,
        context: &Context,
        id: ImageId,
        headers: &[(&str, &str)],
        body: impl Into<Body>,
    ) -> Result<Response, ApiError> {
        let mut request = Request::put("/").body(body.into()).unwrap();
        let map = request.headers_mut();
        map.insert(
            header::CONTENT_TYPE,
            "application/octet-stream".parse().unwrap(),
        );
        add_headers(map, headers);
        image_data::upload(&self.app, context, &id.to_string(), request).await
    }

    pub(super) async fn get(
        &self,
        id: ImageId,
        headers: &[(&str, &str)],
    ) -> Result<Response, ApiError> {
        self.read_as(&member_context("p"), Method::GET, id, "/", headers)
            .await
    }

    pub(super) async fn read_as(
        &self,
        context: &Context,
        method: Method,
        id: ImageId,
        uri: &str,
        headers: &[(&str, &str)],
    ) -> Result<Response, ApiError> {
        let mut request = Request::builder()
            .method(method)
            .uri(uri)
            .body(Body::empty())
            .unwrap();
        add_headers(request.headers_mut(), headers);
        image_data::download(&self.app, context, &id.to_string(), request).await
    }

    pub(super) async fn status(&self, id: ImageId) -> Option<Status> {
        let view = self.app.registry.read().await.unwrap();
        view.image(id).unwrap().map(|image| image.status)
    }

    /// The files of the store, except quarantined objects.
    pub(super) fn store_files(&self) -> Vec<PathBuf> {
        self.files_by_quarantine_state(false)
    }

    /// The contents of the quarantined objects.
    pub(super) fn quarantined_contents(&self) -> Vec<String> {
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

    /// Asserts that an upload left no data, upload row or reservation, and that the image can take another upload.
    pub(super) async fn assert_untouched(&self, id: ImageId, what: &str) {
        assert_eq!(self.store_files(), Vec::<PathBuf>::new(), "{what}");
        let view = self.app.registry.read().await.unwrap();
        assert_eq!(view.uploads(None, 10).unwrap(), [], "{what}");
        assert_eq!(view.usage("p").unwrap(), (0, 0), "{what}");
        let image = view.image(id).unwrap().unwrap();
        assert_eq!(image.status, Status::Queued, "{what}");
        assert_eq!(image.size, None, "{what}");
        assert_eq!(image.checksum, None, "{what}");
        drop(view);
        assert_eq!(
            self.get(id, &[]).await.unwrap().status(),
            StatusCode::NO_CONTENT
        );
        // Wait, because the upload task releases its upload permit only after it has responded.
        self.wait_until(what, async || self.app.upload_slots.running() == 0)
            .await;
    }

    /// Polls until `holds` returns true, and panics on timeout.
    pub(super) async fn wait_until(&self, what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !holds().await {
            assert!(Instant::now() < deadline, "never: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(super) fn reaper(&self) -> Reaper {
        let config = ReaperConfig {
            orphan_grace: Duration::ZERO,
            sweep_interval: Duration::ZERO,
            ..ReaperConfig::default()
        };
        Reaper::from_services(Arc::clone(&self.app), config)
    }
}

pub(super) fn add_headers(map: &mut HeaderMap, headers: &[(&str, &str)]) {
    for (name, value) in headers {
        let name: header::HeaderName = name.parse().unwrap();
        map.insert(name, value.parse().unwrap());
    }
}

pub(super) fn member_context(project: &str) -> Context {
    user_context(project, &["member", "reader"], false)
}

pub(super) fn random_bytes(seed: u64, length: usize) -> Bytes {
    let mut data = vec![0; length];
    StdRng::seed_from_u64(seed).fill(data.as_mut_slice());
    data.into()
}

/// Returns a body that the test feeds. Dropping the sender simulates a broken connection.
pub(super) fn breakable_body() -> (mpsc::Sender<Bytes>, Body) {
    let (sender, receiver) = mpsc::channel::<Bytes>(1);
    let frames = stream::unfold(receiver, |mut receiver| async move {
        match receiver.recv().await {
            Some(data) => Some((Ok(data), receiver)),
            None => Some((Err("cut"), receiver)),
        }
    });
    (sender, Body::from_stream(frames))
}

/// Returns a body that the test feeds. Dropping the sender ends it normally.
pub(super) fn channel_body() -> (mpsc::Sender<Bytes>, Body) {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    let frames = stream::poll_fn(move |cx| receiver.poll_recv(cx).map(|data| data.map(Ok::<_, !>)));
    (sender, Body::from_stream(frames))
}

/// A body without a length.
pub(super) fn chunked_body(data: &Bytes) -> Body {
    let pieces: Vec<_> = data
        .chunks(100_000)
        .map(|piece| Ok::<_, !>(Bytes::copy_from_slice(piece)))
        .collect();
    Body::from_stream(stream::iter(pieces))
}

pub(super) async fn read_body(response: Response) -> Bytes {
    response.into_body().collect().await.unwrap().to_bytes()
}

pub(super) fn expect_error(result: Result<Response, ApiError>) -> (u16, String) {
    let error = result.expect_err("it was accepted");
    (error.status.as_u16(), error.0.message)
}
