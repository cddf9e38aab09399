//! Tells a Glimpse upstream this edge's name, version, problems and traffic, which the nodes' console lists.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use glimpse_base::{build, concurrency::spawn_blocking, data_dir::Identity};
use glimpse_protocol::{reports::edge_contact::EdgeReport, tickets::EDGE_REPORTS};
use http::HeaderMap;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{Edge, caller, doctor, name::host_name};

/// The pause between reports doubles from the first value to the second, so that the problems of a starting edge soon
/// disappear from the list.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(30);

const MAX_RESPONSE_BYTES: usize = 1024;

pub(crate) struct Reporter {
    /// The random ID of the data directory.
    directory_id: String,
    /// Whether a health check has shown, since the last failed report, that the upstream takes reports.
    is_wanted: AtomicBool,
}

impl Reporter {
    pub(crate) fn new(identity: &Identity) -> Arc<Self> {
        Arc::new(Self {
            directory_id: identity.cluster_id.clone(),
            is_wanted: AtomicBool::new(false),
        })
    }

    /// Reads the response to a health check. Glance lacks the header, and so gets no reports.
    pub(crate) fn observe_health_check(&self, headers: &HeaderMap) {
        if headers.contains_key(EDGE_REPORTS) {
            self.is_wanted.store(true, Ordering::Relaxed);
        }
    }

    /// Sends reports for as long as the edge runs.
    pub(crate) async fn run(self: Arc<Self>, edge: Arc<Edge>) {
        let pauses = ExponentialBuilder::new()
            .with_min_delay(FIRST_PAUSE)
            .with_max_delay(INTERVAL)
            .without_max_times();
        for pause in pauses.build() {
            sleep(pause).await;
            if self.is_wanted.load(Ordering::Relaxed)
                && let Err(cause) = self.send(&edge).await
            {
                tracing::debug!(%cause, "cannot send the edge's report to the upstream");
                self.is_wanted.store(false, Ordering::Relaxed);
            }
        }
    }

    async fn send(&self, edge: &Arc<Edge>) -> anyhow::Result<()> {
        let examined = Arc::clone(edge);
        let directory_id = self.directory_id.clone();
        let report = spawn_blocking(move || collect(&examined, &directory_id)).await?;

        let body = json!({"tickets": {}, "edge": report.bounded()});
        let keys = edge.authorizations.subscriber_keys.all();
        let request = || caller::events_request(&keys, &body);
        timeout(INTERVAL, edge.upstream.get(request, MAX_RESPONSE_BYTES)).await??;
        Ok(())
    }
}

/// Builds the report. Blocks on disk I/O.
fn collect(edge: &Edge, directory_id: &str) -> EdgeReport {
    let host = host_name();
    // Hosts that were cloned from one disk image have the same data directory.
    let id = blake3::hash(format!("{directory_id} {host}\n").as_bytes());
    let findings = doctor::current_problems(edge);
    let problems = findings
        .iter()
        .map(|finding| format!("{}: {}", finding.subject, finding.message));
    EdgeReport {
        id: id.to_string(),
        name: edge.name.clone(),
        host,
        version: build::join_version_and_commit(build::VERSION, build::commit()),
        problems: problems.collect(),
        problem_count: findings.len(),
        peer_bytes: Some(edge.metrics.edge_from_site.get()),
        upstream_bytes: Some(edge.metrics.edge_link.get()),
    }
}
