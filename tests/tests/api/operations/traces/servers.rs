//! The servers that a traced node talks to: a collector that decodes OTLP, and an object store.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_tests::{MockReply, MockRequest, Setup, eventually, hex, mock_http};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{KeyValue, any_value::Value},
};
use parking_lot::Mutex;
use prost::Message as _;

/// Computes the response to a request from the earlier requests.
type Respond = fn(&MockRequest, &[MockRequest]) -> MockReply;

/// An HTTP server on loopback that keeps every request.
pub(crate) struct Server {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<MockRequest>>>,
}

impl Server {
    async fn start(respond: Respond) -> Self {
        let requests = Arc::<Mutex<Vec<MockRequest>>>::default();
        let kept = Arc::clone(&requests);
        let url = mock_http(move |request| {
            let mut earlier = kept.lock();
            let reply = respond(&request, &earlier);
            earlier.push(request);
            reply
        })
        .await;
        Self { url, requests }
    }

    /// Starts a server that acts as S3 and as Swift, for objects that are written and read whole. The bucket or
    /// container is called `images`.
    pub(crate) async fn object_store() -> Self {
        Self::start(|request, earlier| {
            let is_upload =
                |received: &&MockRequest| received.method == "PUT" && received.path == request.path;
            if request.method == "PUT" {
                (201, String::new(), Vec::new())
            } else if request.path.starts_with("/auth") {
                let host = &request.headers["host"];
                let login =
                    format!("x-auth-token: t\r\nx-storage-url: http://{host}/v1/account\r\n");
                (200, login, Vec::new())
            } else if let Some(upload) = earlier.iter().find(is_upload) {
                let metadata = upload
                    .headers
                    .iter()
                    .filter(|(name, _)| name.contains("-meta-"));
                let lines: Vec<_> = metadata
                    .map(|(name, value)| format!("{name}: {value}\r\n"))
                    .collect();
                (200, lines.concat(), upload.body.clone())
            } else {
                let status = if request.path.ends_with("/images") {
                    200
                } else {
                    404
                };
                (status, String::new(), Vec::new())
            }
        })
        .await
    }

    pub(crate) fn requests(&self) -> Vec<MockRequest> {
        self.requests.lock().clone()
    }
}

/// An exported span. IDs are in hexadecimal, and `parent` is empty for a root.
#[derive(Debug, Clone)]
pub(crate) struct Span {
    pub(crate) trace: String,
    pub(crate) id: String,
    pub(crate) parent: String,
    pub(crate) name: String,
    pub(crate) state: String,
    pub(crate) is_error: bool,
    /// The attributes of the span and of its resource, as text.
    pub(crate) attributes: BTreeMap<String, String>,
}

impl Span {
    /// Returns the name of the node or edge that recorded the span.
    pub(crate) fn instance(&self) -> &str {
        &self.attributes["service.instance.id"]
    }
}

/// An OTLP/HTTP collector.
pub(crate) struct Collector(pub(crate) Server);

impl Collector {
    pub(crate) async fn start() -> Self {
        Self(Server::start(|_, _| (200, String::new(), Vec::new())).await)
    }

    /// Starts a collector that responds to its first request with 503.
    pub(crate) async fn start_busy() -> Self {
        let server = Server::start(|_, earlier| {
            let status = if earlier.is_empty() { 503 } else { 200 };
            (status, String::new(), Vec::new())
        });
        Self(server.await)
    }

    /// Makes a node or edge sample this share of its requests and export them here.
    pub(crate) fn attach(&self, setup: Setup, ratio: f64) -> Setup {
        setup
            .set("tracing.endpoint", self.0.url.as_str())
            .set("tracing.sample_ratio", ratio)
            .set("tracing.export_interval", "20ms")
    }

    pub(crate) fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::new();
        for request in self.0.requests() {
            assert_eq!((&*request.method, &*request.path), ("POST", "/v1/traces"));
            assert_eq!(request.headers["content-type"], "application/x-protobuf");
            let export = ExportTraceServiceRequest::decode(request.body.as_slice()).unwrap();
            for group in export.resource_spans {
                let resource = group.resource.unwrap().attributes;
                for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                    assert!(
                        0 < span.start_time_unix_nano
                            && span.start_time_unix_nano <= span.end_time_unix_nano
                    );
                    spans.push(Span {
                        trace: hex(&span.trace_id),
                        id: hex(&span.span_id),
                        parent: hex(&span.parent_span_id),
                        attributes: resource
                            .iter()
                            .chain(&span.attributes)
                            .map(as_text)
                            .collect(),
                        is_error: span.status.is_some_and(|status| status.code == 2),
                        state: span.trace_state,
                        name: span.name,
                    });
                }
            }
        }
        spans
    }

    /// Waits for spans of one trace that have these names, each a descendant of the one before it. Returns all spans on
    /// the path from the first to the last.
    pub(crate) async fn path(&self, names: &[&str]) -> Vec<Span> {
        let find = || {
            let spans = self.spans();
            let leaves = spans
                .iter()
                .filter(|span| Some(&span.name.as_str()) == names.last());
            // Skip a node's attempt to read an object that only its peers have.
            let leaves = leaves.filter(|span| !span.attributes.contains_key("store.result"));
            let mut paths = leaves.map(|leaf| path_to(leaf, &spans));
            paths.find(|path| {
                let mut rest = path.iter();
                path[0].name == names[0]
                    && names.iter().all(|name| rest.any(|span| span.name == *name))
            })
        };
        eventually(&format!("the spans {names:?}"), || {
            std::future::ready(find())
        })
        .await
    }
}

/// Returns the ancestors of `leaf` that are in `spans`, oldest first, followed by `leaf`.
fn path_to(leaf: &Span, spans: &[Span]) -> Vec<Span> {
    let mut path = vec![leaf.clone()];
    while let Some(parent) = spans
        .iter()
        .find(|span| span.trace == leaf.trace && span.id == path[0].parent)
    {
        path.insert(0, parent.clone());
    }
    path
}

fn as_text(attribute: &KeyValue) -> (String, String) {
    let text = match attribute.value.clone().unwrap().value.unwrap() {
        Value::StringValue(text) => text,
        Value::IntValue(number) => number.to_string(),
        other => format!("{other:?}"),
    };
    (attribute.key.clone(), text)
}
