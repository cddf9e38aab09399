//! Collects node-local state from all nodes: the location of an image's chunks for the web console, and the progress of
//! imports for the console and the importer. Each report is available locally, and to peers as JSON.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use axum::body::to_bytes;
use futures_util::future::join_all;
use glimpse_base::ImageId;
use glimpse_cluster::{Cluster, Peer, RequestPurpose};
use glimpse_protocol::reports::cache::{ChunkRun, DownloadSummary};
use http::StatusCode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::requests;
use crate::{cached::chunk_runs, imports::ImportJobs, plane::DataPlane};

/// How long a peer may take to send a report. It is short because an operator or the importer is waiting.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum size of a report in bytes. A full table of last uses is about two thirds of this.
const MAX_REPORT_BYTES: usize = 16 << 20;

const NO_RESPONSE: &str = "the node does not respond";

/// What one node has of an image.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageReport {
    /// `None` if the node does not have the image's manifest.
    runs: Option<Vec<ChunkRun>>,
    /// In seconds since the Unix epoch.
    last_download: Option<u64>,
    /// The number of downloads that needed no store.
    hits: u64,
    /// The last downloads.
    downloads: Vec<DownloadSummary>,
}

/// The progress of an import's current step.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ImportProgress {
    bytes: u64,
    /// 0 if the size is unknown.
    expected: u64,
}

/// The progress of imports, by task ID. A node also lists a waiting task if it holds the token that the task needs, so
/// that other nodes do not claim the task.
pub type ImportReport = BTreeMap<String, ImportProgress>;

/// A node's name, and its report or the reason why there is none.
pub type NodeReport<T> = (String, Result<T, &'static str>);

/// Returns each node's report on an image, sorted by node name.
pub async fn image_on_all_nodes(
    plane: &Arc<DataPlane>,
    id: ImageId,
) -> Vec<NodeReport<ImageReport>> {
    let path = format!("/image-reports/{id}");
    let peers = collect_peer_reports::<ImageReport>(plane, &path);
    let (own, mut all) = tokio::join!(local_image_cache_report(plane, id), peers);
    all.push((plane.config.node.name.clone(), Ok(own)));
    all.sort_by(|a, b| a.0.cmp(&b.0));
    all
}

/// Returns the progress of the imports on this node and on the peers that respond.
pub async fn imports_on_all_nodes(plane: &DataPlane) -> ImportReport {
    let peers = collect_peer_reports::<ImportReport>(plane, "/import-report").await;
    let reports = peers.into_iter().filter_map(|(_, report)| report.ok());
    reports
        .flatten()
        .chain(local_import_progress_report(&plane.data.workers.imports))
        .collect()
}

pub(crate) async fn local_image_cache_report(plane: &Arc<DataPlane>, id: ImageId) -> ImageReport {
    let stats = plane.data.cached.stats_of(id);
    let downloads = plane
        .data
        .downloads
        .recents
        .summarize_last(id, &plane.config.node.name);
    let plane = Arc::clone(plane);
    let runs = glimpse_base::concurrency::spawn_blocking(move || {
        let image = plane.registry.image_local(id).ok()??;
        let name = plane.config.node.name.as_str();
        let mut copies = image.copies();
        let has_own_copy =
            copies.any(|copy| copy.holder() == Some(name) && copy.defect().is_none());
        chunk_runs(&plane, &image, has_own_copy)
    });
    ImageReport {
        runs: runs.await.unwrap_or_default(),
        last_download: stats.as_ref().map(|stats| stats.accessed / 1_000_000),
        hits: stats.map_or(0, |stats| stats.hits),
        downloads,
    }
}

pub(crate) fn local_import_progress_report(jobs: &ImportJobs) -> ImportReport {
    let mut report: ImportReport = (jobs.callers.lock().keys())
        .map(|id| (id.to_string(), ImportProgress::default()))
        .collect();
    for (id, job) in jobs.running.lock().iter() {
        let progress = ImportProgress {
            bytes: job.bytes.load(Ordering::Relaxed),
            expected: job.expected_bytes.load(Ordering::Relaxed),
        };
        report.insert(id.to_string(), progress);
    }
    report
}

pub(crate) async fn collect_peer_reports<T: DeserializeOwned>(
    plane: &DataPlane,
    path: &str,
) -> Vec<NodeReport<T>> {
    let Some(cluster) = &plane.cluster else {
        return Vec::new();
    };
    let peers = cluster.others(None).into_iter();
    join_all(peers.map(|peer| fetch_report_with_timeout(cluster, peer, path))).await
}

pub(crate) async fn fetch_report_with_timeout<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    peer: Peer,
    path: &str,
) -> NodeReport<T> {
    let report = tokio::time::timeout(TIMEOUT, fetch_peer_report(cluster, &peer, path)).await;
    (peer.name, report.unwrap_or(Err(NO_RESPONSE)))
}

async fn fetch_peer_report<T: DeserializeOwned>(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    path: &str,
) -> Result<T, &'static str> {
    let response = requests::get_from_peer(cluster, peer, RequestPurpose::Data, path).await;
    let response = response.map_err(|_| NO_RESPONSE)?;
    if response.status() != StatusCode::OK {
        return Err("the node is not serving");
    }
    let body = to_bytes(response.into_body(), MAX_REPORT_BYTES).await;
    let body = body.map_err(|_| NO_RESPONSE)?;
    serde_json::from_slice(&body).map_err(|_| "the node's response is invalid")
}
