//! A low-level Image API client for tests.
//!
//! It can send any method, path, header and body, and has one-line helpers for the common calls.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use reqwest::{
    Body, ClientBuilder, Method,
    header::{HeaderMap, HeaderName, HeaderValue},
};
use serde_json::{Value, json};

use crate::{
    Persona, TestCertificate, TestResponse, TlsVersion, eventually, random_bytes,
    tls::install_provider,
};

/// Media type of JSON-patch documents with `op`, `path`, `value`.
pub const PATCH_V21: &str = "application/openstack-images-v2.1-json-patch";
/// Media type of the older JSON-patch format, in which the operation is the key.
pub const PATCH_V20: &str = "application/openstack-images-v2.0-json-patch";

/// An Image API client with a fixed identity. It is cheap to clone, and clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    http: reqwest::Client,
    base: String,
    headers: HeaderMap,
}

impl Client {
    /// Creates an anonymous client for the server at `base` (`http://host:port`).
    pub fn new(base: &str) -> Self {
        // By default reqwest would parse the system's CA certificates for each client.
        Self::from_builder(base, |builder| builder.tls_certs_only([]))
    }

    /// Creates a client for the server at `base` (`https://host:port`) that trusts only the given certificate.
    pub fn with_tls(base: &str, trusted: &TestCertificate, version: Option<TlsVersion>) -> Self {
        Self::from_builder(base, |builder| {
            let builder = trusted.trust(builder);
            match version {
                Some(version) => version.restrict(builder),
                None => builder,
            }
        })
    }

    fn from_builder(base: &str, with: impl Fn(ClientBuilder) -> ClientBuilder) -> Self {
        install_provider();
        let builder = reqwest::Client::builder()
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy();
        Self {
            http: with(builder).build().expect("an HTTP client"),
            base: base.to_owned(),
            headers: HeaderMap::new(),
        }
        .with_header("accept", "application/json")
    }

    /// Returns a copy of this client that identifies itself as `persona`.
    pub fn as_persona(&self, persona: &Persona) -> Self {
        persona
            .headers()
            .into_iter()
            .fold(self.clone(), |client, (name, value)| {
                client.with_header(name, &value)
            })
    }

    /// Returns a copy of this client that sends the given header with every request.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        let mut client = self.clone();
        let name = HeaderName::from_bytes(name.as_bytes()).expect("a header name");
        client.headers.insert(
            name,
            HeaderValue::from_bytes(value.as_bytes()).expect("a header value"),
        );
        client
    }

    /// Starts building a request. `path` may include a query string.
    pub fn call(&self, method: &str, path: &str) -> TestRequest {
        let method = Method::from_bytes(method.as_bytes()).expect("a method");
        let asked = format!("{method} {path}");
        let request = self
            .http
            .request(method, format!("{}{path}", self.base))
            .headers(self.headers.clone());
        TestRequest {
            request_line: asked,
            request,
        }
    }

    /// Sends a `GET` request.
    pub async fn get(&self, path: &str) -> TestResponse {
        self.call("GET", path).send().await
    }

    /// Sends a `GET` request that must get status 200, and returns the JSON body.
    pub async fn get_json(&self, path: &str) -> Value {
        self.get(path).await.expect(200).json()
    }

    /// Sends a `DELETE` request.
    pub async fn delete(&self, path: &str) -> TestResponse {
        self.call("DELETE", path).send().await
    }

    /// Sends a `POST` request with a JSON body.
    pub async fn post(&self, path: &str, body: Value) -> TestResponse {
        self.call("POST", path).json(&body).send().await
    }

    /// Sends a `PUT` request with a JSON body.
    pub async fn put(&self, path: &str, body: Value) -> TestResponse {
        self.call("PUT", path).json(&body).send().await
    }

    /// `POST /v2/images`
    pub async fn create(&self, body: Value) -> TestResponse {
        self.post("/v2/images", body).await
    }

    /// Creates an image (`raw` and `bare` by default) with the given extra attributes and returns its ID.
    pub async fn create_queued(&self, attributes: Value) -> String {
        let defaults = json!({"name": "image", "disk_format": "raw", "container_format": "bare"});
        let body = merge_json(defaults, attributes);
        self.create(body).await.expect(201).field("id")
    }

    /// Creates an image, uploads `data` and returns its id.
    pub async fn create_active(&self, attributes: Value, data: impl Into<Bytes>) -> String {
        let id = self.create_queued(attributes).await;
        self.upload(&id, data).await.expect(204);
        id
    }

    /// Creates an image from [`random_bytes`], and returns its ID and its data.
    pub async fn create_random(&self, length: usize, seed: u64) -> (String, Bytes) {
        let data = random_bytes(length, seed);
        (self.create_active(json!({}), data.clone()).await, data)
    }

    /// Creates an image, stages `data` and returns its ID.
    pub async fn create_staged(&self, data: impl Into<Bytes>) -> String {
        let id = self.create_queued(json!({})).await;
        self.stage(&id, data).await.expect(204);
        id
    }

    /// `GET /v2/images/{id}`
    pub async fn show(&self, id: &str) -> TestResponse {
        self.get(&format!("/v2/images/{id}")).await
    }

    /// Returns the record of an image, which must be visible.
    pub async fn record(&self, id: &str) -> Value {
        self.show(id).await.expect(200).json()
    }

    /// Waits until the image has the given status.
    pub async fn wait_for_status(&self, id: &str, status: &str) {
        eventually(status, async || {
            (self.show(id).await.expect(200).field("status") == status).then_some(())
        })
        .await;
    }

    /// `GET /v2/images` with a query (without the question mark)
    pub async fn list(&self, query: &str) -> TestResponse {
        self.get(&format!("/v2/images?{query}")).await
    }

    /// Returns the IDs of all images that match the query, following the `next` links.
    pub async fn list_all(&self, query: &str) -> Vec<String> {
        let mut path = format!("/v2/images?{query}");
        let mut ids = Vec::new();
        loop {
            let page = self.get(&path).await.expect(200);
            ids.extend(page.ids("images"));
            match page.json().get("next").and_then(Value::as_str) {
                Some(next) => next.clone_into(&mut path),
                None => return ids,
            }
            assert!(ids.len() < 100_000, "the pages of {query} never end");
        }
    }

    /// `PATCH /v2/images/{id}` with v2.1 operations
    pub async fn patch(&self, id: &str, operations: Value) -> TestResponse {
        self.patch_as(PATCH_V21, id, operations).await
    }

    /// `PATCH /v2/images/{id}` with any media type
    pub async fn patch_as(&self, media_type: &str, id: &str, operations: Value) -> TestResponse {
        self.call("PATCH", &format!("/v2/images/{id}"))
            .header("content-type", media_type)
            .body(operations.to_string())
            .send()
            .await
    }

    /// Replaces one attribute.
    pub async fn replace(&self, id: &str, attribute: &str, value: Value) -> TestResponse {
        self.patch(
            id,
            json!([{"op": "replace", "path": format!("/{attribute}"), "value": value}]),
        )
        .await
    }

    /// Appends a location without metadata, using `PATCH`.
    pub async fn add_location(&self, id: &str, url: &str) -> TestResponse {
        let location = json!({"url": url, "metadata": {}});
        let add = json!([{"op": "add", "path": "/locations/-", "value": location}]);
        self.patch(id, add).await
    }

    /// Creates an image whose only location is `url`, and returns its ID.
    pub async fn create_with_location(&self, url: &str) -> String {
        let id = self.create_queued(json!({})).await;
        self.add_location(&id, url).await.expect(200);
        id
    }

    /// `DELETE /v2/images/{id}`
    pub async fn remove(&self, id: &str) -> TestResponse {
        self.delete(&format!("/v2/images/{id}")).await
    }

    /// `PUT /v2/images/{id}/file` with a Content-Length
    pub async fn upload(&self, id: &str, data: impl Into<Bytes>) -> TestResponse {
        self.upload_request(id).body(data.into()).send().await
    }

    /// `PUT /v2/images/{id}/file` with chunked transfer encoding
    pub async fn upload_chunked(
        &self,
        id: &str,
        pieces: impl Stream<Item = Bytes> + Send + 'static,
    ) -> TestResponse {
        self.upload_request(id).stream(pieces).send().await
    }

    /// `PUT /v2/images/{id}/stage`
    pub async fn stage(&self, id: &str, data: impl Into<Bytes>) -> TestResponse {
        self.call("PUT", &format!("/v2/images/{id}/stage"))
            .header("content-type", "application/octet-stream")
            .body(data.into())
            .send()
            .await
    }

    /// `POST /v2/images/{id}/import`
    pub async fn import(&self, id: &str, body: Value) -> TestResponse {
        self.post(&format!("/v2/images/{id}/import"), body).await
    }

    /// `POST /v2/images/{id}/import` with the method `glance-direct`
    pub async fn import_staged(&self, id: &str) -> TestResponse {
        let body = json!({"method": {"name": "glance-direct"}});
        self.import(id, body).await
    }

    /// `POST /v2/images/{id}/import` with the method `web-download`
    pub async fn import_url(&self, id: &str, uri: &str) -> TestResponse {
        let body = json!({"method": {"name": "web-download", "uri": uri}});
        self.import(id, body).await
    }

    /// Returns the tasks of an image, oldest first.
    pub async fn tasks_of(&self, id: &str) -> Vec<Value> {
        let path = format!("/v2/images/{id}/tasks");
        let response = self.get(&path).await.expect(200).json();
        response["tasks"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until the image's newest task has succeeded or failed, and returns that task.
    pub async fn wait_for_task(&self, id: &str) -> Value {
        eventually("the end of a task", async || {
            let task = self.tasks_of(id).await.pop()?;
            let ended = task["status"] == "success" || task["status"] == "failure";
            ended.then_some(task)
        })
        .await
    }

    /// Starts building a `PUT /v2/images/{id}/file` request.
    pub fn upload_request(&self, id: &str) -> TestRequest {
        self.call("PUT", &format!("/v2/images/{id}/file"))
            .header("content-type", "application/octet-stream")
    }

    /// `GET /v2/images/{id}/file`
    pub async fn download(&self, id: &str) -> TestResponse {
        self.get(&format!("/v2/images/{id}/file")).await
    }

    /// `GET /v2/images/{id}/file` with a `Range`
    pub async fn range(&self, id: &str, range: &str) -> TestResponse {
        self.call("GET", &format!("/v2/images/{id}/file"))
            .header("range", range)
            .send()
            .await
    }

    /// `PUT /v2/images/{id}/tags/{tag}`
    pub async fn tag(&self, id: &str, tag: &str) -> TestResponse {
        self.call("PUT", &format!("/v2/images/{id}/tags/{tag}"))
            .send()
            .await
    }

    /// `POST /v2/images/{id}/members`
    pub async fn share(&self, id: &str, project: &str) -> TestResponse {
        self.post(
            &format!("/v2/images/{id}/members"),
            json!({"member": project}),
        )
        .await
    }

    /// `PUT /v2/images/{id}/members/{project}`
    pub async fn set_member_status(&self, id: &str, project: &str, status: &str) -> TestResponse {
        self.put(
            &format!("/v2/images/{id}/members/{project}"),
            json!({"status": status}),
        )
        .await
    }

    /// `POST /v2/images/{id}/actions/{action}`
    pub async fn post_action(&self, id: &str, action: &str) -> TestResponse {
        self.call("POST", &format!("/v2/images/{id}/actions/{action}"))
            .send()
            .await
    }
}

/// A builder for a request.
pub struct TestRequest {
    request_line: String,
    request: reqwest::RequestBuilder,
}

impl TestRequest {
    /// Adds a header.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.request = self.request.header(name, value.as_bytes());
        self
    }

    /// Sets a JSON body.
    pub fn json(mut self, body: &Value) -> Self {
        self.request = self
            .request
            .header("content-type", "application/json")
            .body(body.to_string());
        self
    }

    /// Sets a body that is sent with a `Content-Length`.
    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.request = self.request.body(Body::from(body.into()));
        self
    }

    /// Sets a body that is sent with chunked transfer encoding.
    pub fn stream(mut self, pieces: impl Stream<Item = Bytes> + Send + 'static) -> Self {
        let pieces = pieces.map(Ok::<_, std::io::Error>);
        self.request = self.request.body(Body::wrap_stream(pieces));
        self
    }

    /// Sends the request and reads the whole response. A transport error fails the test.
    pub async fn send(self) -> TestResponse {
        let asked = self.request_line.clone();
        match self.try_send().await {
            Ok(answer) => answer,
            Err(error) => panic!("{asked}: {error:?}"),
        }
    }

    /// Sends the request and reads the whole response, or returns the transport error.
    pub async fn try_send(self) -> Result<TestResponse, reqwest::Error> {
        let response = self.request.send().await?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let body = response.bytes().await?;
        Ok(TestResponse {
            request_line: self.request_line,
            status,
            headers,
            body,
        })
    }

    /// Sends the request and returns the response without reading its body.
    pub async fn open(self) -> reqwest::Response {
        match self.request.send().await {
            Ok(response) => response,
            Err(error) => panic!("{}: {error:?}", self.request_line),
        }
    }
}

/// Returns `object` with the fields of `more` added or replaced.
pub fn merge_json(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}
