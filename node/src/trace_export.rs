//! Sends finished spans to an OpenTelemetry collector over OTLP/HTTP.
//!
//! The export has its own thread and runtime. Encoding and retrying therefore never occupy a thread that serves
//! requests, and the spans that end during a shutdown can still be sent.

use std::{
    error::Error as _,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::Duration,
};

use anyhow::anyhow;
use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::{
    http_client::{self, Proxies, format_causes},
    tls::Trust,
    trace::{COUNTERS, Settings, SpanQueue},
};
use glimpse_config::{Config, TracingConfig};
use http::{Request, Response};
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::{Resource, trace::SpanExporter as _};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Maximum number of spans in one request to the collector.
const MAX_BATCH_SPANS: usize = 512;

/// How much of a response body is read and discarded so that the connection can be reused.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The running export. Dropping it sends the remaining spans, and blocks for at most `tracing.shutdown_timeout`.
pub(crate) struct TraceExport {
    stop: CancellationToken,
    /// Disconnects when the thread has finished.
    finished: mpsc::Receiver<()>,
    shutdown_timeout: Duration,
}

impl TraceExport {
    /// Turns tracing on, without contacting the collector. Returns `None` if `tracing.endpoint` is empty. Blocks.
    pub(crate) fn start(config: &Config) -> anyhow::Result<Option<Self>> {
        let settings = &config.tracing;
        let Some(url) = settings.url() else {
            return Ok(None);
        };

        let mut exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_http_client(CollectorClient::new(settings)?)
            .with_endpoint(url)
            .with_timeout(settings.timeout)
            .build()
            .map_err(|cause| anyhow!("tracing: {cause}"))?;
        let resource = Resource::builder_empty()
            .with_service_name(settings.service_name.clone())
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_attribute(KeyValue::new(
                "service.instance.id",
                config.node.name.clone(),
            ));
        exporter.set_resource(&resource.build());

        let no_thread = |cause: std::io::Error| anyhow!("tracing: cannot start a thread: {cause}");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(no_thread)?;
        let queue = glimpse_base::trace::start(Settings {
            sample_ratio: settings.sample_ratio,
            trust_sampled_flag: settings.trust_sampled_flag,
            max_trusted_per_second: settings.max_trusted_per_second,
            max_queued_spans: settings.max_queued_spans,
            scheme: config.api.tls.files().map_or("http", |_| "https"),
        });

        let stop = CancellationToken::new();
        let (running, finished) = mpsc::channel();
        let stopping = stop.clone();
        let interval = settings.export_interval;
        let thread = std::thread::Builder::new().name("trace-export".to_owned());
        let thread = thread.spawn(move || {
            runtime.block_on(export_spans_periodically(
                exporter, queue, interval, stopping,
            ));
            drop(running);
        });
        thread.map_err(no_thread)?;

        Ok(Some(Self {
            stop,
            finished,
            shutdown_timeout: settings.shutdown_timeout,
        }))
    }
}

impl Drop for TraceExport {
    fn drop(&mut self) {
        self.stop.cancel();
        if self.finished.recv_timeout(self.shutdown_timeout) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            tracing::warn!("the last spans were not exported within tracing.shutdown_timeout");
        }
    }
}

/// Empties the queue after each `interval`, and once more when `stop` is cancelled.
async fn export_spans_periodically(
    exporter: SpanExporter,
    queue: SpanQueue,
    interval: Duration,
    stop: CancellationToken,
) {
    let mut is_stopping = false;
    while !is_stopping {
        is_stopping = timeout(interval, stop.cancelled()).await.is_ok();
        let mut count = MAX_BATCH_SPANS;
        while count == MAX_BATCH_SPANS {
            let batch = Vec::from_iter(queue.try_iter().take(MAX_BATCH_SPANS).map(|span| *span));
            count = batch.len();
            if count > 0 {
                let counter = match exporter.export(batch).await {
                    Ok(()) => &COUNTERS.exported,
                    Err(_) => &COUNTERS.dropped,
                };
                counter.fetch_add(count as u64, Ordering::Relaxed);
            }
        }
    }
}

/// The exporter's HTTP client. It logs the start and end of an outage, because the exporter's errors omit the cause.
#[derive(Debug)]
struct CollectorClient {
    client: reqwest::Client,
    is_failing: AtomicBool,
}

impl CollectorClient {
    fn new(settings: &TracingConfig) -> anyhow::Result<Self> {
        let tls = glimpse_base::tls::client_config_or_plain(
            Trust::new(settings.ca_file.as_deref(), false),
            None,
        );
        let tls = tls.map_err(|cause| anyhow!("tracing.ca_file: {cause}"))?;
        let headers = settings.read_headers();
        let headers = headers.map_err(|cause| anyhow!("tracing.headers_file: {cause}"))?;
        let client = http_client::builder(tls, Proxies::Explicit)
            .default_headers(headers)
            .timeout(settings.timeout)
            .build();
        Ok(Self {
            client: client.map_err(|cause| anyhow!("tracing: {cause}"))?,
            is_failing: AtomicBool::new(false),
        })
    }

    async fn post(&self, request: Request<Bytes>) -> reqwest::Result<Response<Bytes>> {
        let (head, body) = request.into_parts();
        let request = self.client.post(head.uri.to_string()).headers(head.headers);
        let mut received = request.body(body).send().await?;
        let mut response = Response::new(Bytes::new());
        *response.status_mut() = received.status();
        *response.headers_mut() = std::mem::take(received.headers_mut());
        let mut length = 0;
        while length < MAX_RESPONSE_BYTES
            && let Some(piece) = received.chunk().await?
        {
            length += piece.len();
        }
        Ok(response)
    }
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.post(request).await;
        let failure = match &result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector returned {}", response.status())),
            // Start at the source, because the error's own text has the URL, which may contain a secret.
            Err(error) => Some(format_causes(error.source().unwrap_or(error))),
        };
        let was_failing = self.is_failing.swap(failure.is_some(), Ordering::Relaxed);
        match (was_failing, failure) {
            (false, Some(cause)) => {
                tracing::warn!(cause, "cannot export spans; check tracing.endpoint")
            }
            (true, None) => tracing::info!("the collector accepts spans again"),
            (false, None) | (true, Some(_)) => {}
        }
        Ok(result?)
    }
}
