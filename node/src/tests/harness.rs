//! A test node without a listener. It has a real registry, cache and file store, and calls the handlers as the router
//! would.

use std::{ops::Deref, path::PathBuf, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::stream;
use glimpse_api::{ApiError, state::ApiState, transfer::image_data};
use glimpse_auth::Context;
use glimpse_base::{ImageId, Timestamp};
use glimpse_config::Config;
pub(super) use glimpse_data::testing::{MIB, named_store, random_bytes, user_context};
use glimpse_data::{
    stores::named::NamedStore,
    testing::{self, Fixture},
};
use glimpse_model::{
    image::{UploadId, Visibility},
    status::Status,
};
use glimpse_registry::command::Command;
use glimpse_store::{Store, testing::put};
use glimpse_workers::reaper::Reaper;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::BodyExt;
use tokio::sync::mpsc;

use crate::app::App;

/// A node without its listener.
pub(crate) struct TestNode {
    pub(crate) app: Arc<App>,
    pub(super) fixture: Fixture,
}

impl Deref for TestNode {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl TestNode {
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
        Self::from_fixture(Fixture::with_wrapped_store(wrap, change))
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
        drop(self.app);
        let dir = self.fixture.stop().await;
        Self::from_fixture(Fixture::open_in(dir, "local", wrap, |_| {}))
    }

    /// Adds the state of the API to the services of `fixture`.
    pub(super) fn from_fixture(fixture: Fixture) -> Self {
        let app = App {
            state: Arc::new(ApiState::new(Arc::clone(&fixture.services))),
            reloading: parking_lot::Mutex::default(),
            certificate: None,
        };
        Self {
            app: Arc::new(app),
            fixture,
        }
    }

    /// Adds a store. Must be called before the node is used.
    pub(super) fn add_store(self, store: NamedStore) -> Self {
        let Self { app, mut fixture } = self;
        drop(app);
        let plane = &mut Arc::get_mut(&mut fixture.services).unwrap().plane;
        let stores = &mut Arc::get_mut(plane).unwrap().stores;
        stores.by_name.insert(store.name.clone(), store);
        Self::from_fixture(fixture)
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

    pub(super) async fn wait_for_status(&self, id: ImageId, status: Status) {
        let what = format!("{status:?}");
        self.wait_until(&what, async || self.status(id).await == Some(status))
            .await;
    }

    /// Creates an object that no record refers to, as if an upload's process had died before committing.
    pub(super) async fn create_leftover(&self, id: ImageId, data: &'static str) {
        let key = id.to_string();
        put(self.store(), &key, None, &data.into(), data.len())
            .await
            .unwrap();
    }

    /// Records an upload of a process on `node` that no longer runs.
    pub(super) async fn begin_dead_upload(
        &self,
        id: ImageId,
        store: &str,
        node: u64,
        lease_until: Timestamp,
    ) {
        let begin = Command::BeginUpload {
            id,
            upload: UploadId(rand::random()),
            node,
            incarnation: 99,
            store: store.to_owned(),
            reserve: 4,
            quota: None,
            lease_until,
        };
        self.app.registry.propose(begin).await.unwrap();
    }

    pub(super) fn reaper(&self) -> Reaper {
        Reaper::from_services(Arc::clone(&self.services), testing::eager_reaper_config())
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
