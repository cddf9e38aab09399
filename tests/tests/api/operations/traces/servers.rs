//! The servers that a traced node talks to: a collector that decodes OTLP, and an object store.

use std::{collections::BTreeMap, io, sync::Arc};

use glimpse_tests::{Setup, eventually};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{KeyValue, any_value::Value},
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// A request that a [`Server`] has received.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

/// A response's status, header lines and body.
type Reply = (u16, String, Vec<u8>);

/// Computes the response to a request from the earlier requests.
type Respond = fn(&Received, &[Received]) -> Reply;

/// An HTTP server on loopback that keeps every request.
pub(crate) struct Server {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<Received>>>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(respond: Respond) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&requests);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, respond, Arc::clone(&kept)));
            }
        });
        Self {
            url,
            requests,
            task,
        }
    }

    /// Starts a server that acts as S3 and as Swift, for objects that are written and read whole. The bucket or
    /// container is called `images`.
    pub(crate) async fn object_store() -> Self {
        Self::start(|request, earlier| {
            let is_upload =
                |received: &&Received| received.method == "PUT" && received.path == request.path;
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

    pub(crate) fn requests(&self) -> Vec<Received> {
        self.requests.lock().clone()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Answers one request and closes the connection.
async fn serve(
    stream: TcpStream,
    respond: Respond,
    requests: Arc<Mutex<Vec<Received>>>,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Ok(());
        }
    }
    let fields = head
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<String, String> = fields
        .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        .collect();
    let length: usize = headers
        .get("content-length")
        .map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    let word = |index: usize| head.split(' ').nth(index).unwrap().to_owned();
    let request = Received {
        method: word(0),
        path: word(1),
        headers,
        body,
    };
    let is_head = request.method == "HEAD";
    let (status, lines, body) = respond(&request, &requests.lock());
    requests.lock().push(request);
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {status} -\r\n{lines}content-length: {length}\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await?;
    if !is_head {
        stream.write_all(&body).await?;
    }
    Ok(())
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

fn hex(bytes: &[u8]) -> String {
    let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.concat()
}

fn as_text(attribute: &KeyValue) -> (String, String) {
    let text = match attribute.value.clone().unwrap().value.unwrap() {
        Value::StringValue(text) => text,
        Value::IntValue(number) => number.to_string(),
        other => format!("{other:?}"),
    };
    (attribute.key.clone(), text)
}
