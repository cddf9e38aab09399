//! The chaos test's client for one node. It operates on images that the other clients also use and records the
//! responses, and it uploads images of its own.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{
    Client, PATCH_V21, Random, TestRequest, TestResponse,
    history::{Name, Operation},
};
use rand::Rng as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::Shared;

/// How long a client waits for a response before giving up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of each upload, in bytes.
const UPLOAD: usize = 200_000;

pub struct Caller {
    client: Client,
    random: Random,
    shared: Arc<Shared>,
    started_at: Instant,
    /// Uploads that were acknowledged.
    kept: Vec<(String, Bytes)>,
}

/// Sends a request. Returns `None` if the outcome is unknown: a timeout, a transport error or a 5xx status.
async fn try_request(call: TestRequest) -> Option<TestResponse> {
    let response = timeout(REQUEST_TIMEOUT, call.try_send()).await.ok()?.ok()?;
    (response.status < 500).then_some(response)
}

/// The `ETag` and name of an image, as a client read them.
type ObservedVersion = (String, Name);

fn observed_version(response: &TestResponse) -> Option<ObservedVersion> {
    let tag = response.header("etag")?.to_owned();
    Some((tag, response.field("name").parse().ok()?))
}

impl Caller {
    pub fn new(client: Client, random: Random, shared: Arc<Shared>) -> Self {
        Self {
            client,
            random,
            shared,
            started_at: Instant::now(),
            kept: Vec::new(),
        }
    }

    /// Sends requests until the test ends, and returns the acknowledged uploads.
    pub async fn run(mut self) -> Vec<(String, Bytes)> {
        while !self.shared.ended.load(Relaxed) {
            match self.random.below(12) {
                0 => self.upload().await,
                _ => self.recorded_operation().await,
            }
            let pause = self.random.below(60);
            sleep(Duration::from_millis(pause as u64)).await;
        }
        self.kept
    }

    async fn upload(&mut self) {
        let body = json!({"name": "1", "disk_format": "raw", "container_format": "bare"});
        let Some(made) = try_request(self.client.call("POST", "/v2/images").json(&body)).await
        else {
            return;
        };
        let id = made.expect(201).field("id");
        let data = self.random.bytes(UPLOAD);
        let call = self.client.upload_request(&id).body(data.clone());
        let stored = try_request(call).await;
        if let Some(answer) = stored
            && answer.status == 204
        {
            self.kept.push((id, data));
        }
    }

    /// Performs and records one operation on one of the two images that all clients are using during this second.
    async fn recorded_operation(&mut self) {
        let window = self.started_at.elapsed().as_secs();
        let number = u128::from(2 * window) + self.random.below(2) as u128;
        let id = uuid::Uuid::from_u128((1 << 100) + number).to_string();
        let path = format!("/v2/images/{id}");
        let name = self.random.source.next_u64();
        let choice = self.random.below(20);
        let shared = Arc::clone(&self.shared);
        let note = |operation| shared.history.lock().record_request(number, operation);
        let (call, reported) = match choice {
            0..4 => {
                let body = json!({"id": id, "name": name.to_string()});
                let call = note(Operation::Create { name, done: None });
                let response =
                    try_request(self.client.call("POST", "/v2/images").json(&body)).await;
                let done = response.map(|response| took_effect(&response, 201, 409));
                (call, done.map(|done| Operation::Create { name, done }))
            }
            4..11 => {
                // Read the image first, then update it on the condition that it has not changed.
                let shown = try_request(self.client.call("GET", &path)).await;
                let shown = shown.filter(|response| response.status == 200);
                let Some((tag, seen)) = shown.as_ref().and_then(observed_version) else {
                    return;
                };
                let pause = self.random.below(20);
                sleep(Duration::from_millis(pause as u64)).await;
                let update = |done| Operation::Update { seen, name, done };
                let call = note(update(None));
                let patch = json!([{"op": "replace", "path": "/name", "value": name.to_string()}]);
                let patch = self
                    .client
                    .call("PATCH", &path)
                    .header("if-match", &tag)
                    .header("content-type", PATCH_V21)
                    .body(patch.to_string());
                let response = try_request(patch).await;
                (
                    call,
                    response.map(|response| update(took_effect(&response, 200, 412))),
                )
            }
            11 => {
                let call = note(Operation::Delete { done: None });
                let response = try_request(self.client.call("DELETE", &path)).await;
                let done = response.map(|response| took_effect(&response, 204, 404));
                (call, done.map(|done| Operation::Delete { done }))
            }
            _ => {
                let call = note(Operation::Read(None));
                let response = try_request(self.client.call("GET", &path)).await;
                let found = response.map(|response| match response.status {
                    404 => None,
                    _ => observed_version(&response.expect(200)).map(|(_, name)| name),
                });
                (call, found.map(Operation::Read))
            }
        };
        if let Some(operation) = reported {
            self.shared.history.lock().record_response(call, operation);
        }
    }
}

/// Returns whether a write took effect, or `None` if that is unknown. A 404 shows only that the image no longer exists
/// (`docs/reference/guarantees.md`, "Consistency in a cluster").
fn took_effect(response: &TestResponse, yes: u16, no: u16) -> Option<bool> {
    match response.status {
        status if status == yes => Some(true),
        status if status == no => Some(false),
        404 => None,
        status => panic!(
            "{} answered {status}: {}",
            response.request_line,
            response.text()
        ),
    }
}
