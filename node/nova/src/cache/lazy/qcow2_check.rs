//! Makes sure that a qcow2 image can be converted, before a guest starts on it. Nova would refuse it otherwise.
//!
//! A node checks all tables and compressed clusters once for all hosts. Where the upstream cannot, the edge reads the
//! tables itself, in a task that outlasts the lookup.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use glimpse_base::{ImageId, concurrency::spawn};
use glimpse_edge::{
    account::AccountError,
    caller::Caller,
    data::{Image, Reader},
    error::EdgeError,
    upstream::Priority,
};
use glimpse_http::qcow2::{Source, Tables};
use glimpse_protocol::qcow2_check::{
    DiskSummary, IN_BACKGROUND, MAX_REPORT_BYTES, Qcow2Check, Qcow2Report, WITH_DISK,
};
use http::Method;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

use super::{OfferError, connection::PROGRESS_INTERVAL};
use crate::{cache::Nova, mount::layout::ImageName};

/// How long a lookup waits for a check, whether a node's or the edge's own. It is less than the mount waits.
pub(super) const MAX_WAIT: Duration = Duration::from_secs(20);

/// The least time from one request for a node's result to the next.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

/// Limits on the edge's own checks: how many run at the same time, and how many wait, run or are remembered.
const MAX_RUNNING_CHECKS: usize = 2;
const MAX_KEPT_CHECKS: usize = 128;

/// Returns what the tables of an image say. Fails unless they are valid, and unless all compressed clusters are known to
/// be valid or the operator accepts the risk. `upstream` is the result of [`wait_for_upstream`].
pub(super) async fn check_disk(
    nova: &Nova,
    reader: &Reader,
    tables: &Tables,
    upstream: Result<Qcow2Report, String>,
    deadline: Instant,
) -> Result<DiskSummary, OfferError> {
    let (check, examined) = match upstream {
        Ok(report) => {
            let is_usable = describes(&report, &reader.image, tables);
            (Ok(report.check), report.disk.filter(|_| is_usable))
        }
        Err(cause) => (Err(cause), None),
    };
    let disk = match examined {
        Some(disk) => disk,
        None if check == Ok(Qcow2Check::Running) => return Err(OfferError::Checking("a node")),
        None => wait_for_own_check(nova, reader, tables, Depth::Tables, deadline).await?,
    };
    if disk.compressed == 0 {
        return Ok(disk);
    }

    let failure = match check {
        Ok(Qcow2Check::Passed) => return Ok(disk),
        Ok(Qcow2Check::Failed { reason }) => return Err(OfferError::Unsuitable(reason)),
        Ok(Qcow2Check::Running) => OfferError::Checking("a node"),
        Err(cause) => OfferError::Unsuitable(format!(
            "the upstream does not check its compressed data: {cause}"
        )),
    };
    if nova.config.allow_guest_data_loss {
        return Ok(disk);
    }
    if !nova.is_fully_cached(&reader.image) {
        return Err(failure);
    }
    // During an outage, the edge can check a cached image itself.
    wait_for_own_check(nova, reader, tables, Depth::Clusters, deadline).await
}

/// Returns true if a report has a summary of the very data that the edge knows.
fn describes(report: &Qcow2Report, image: &Image, tables: &Tables) -> bool {
    let (Some(disk), Some(manifest), Some((_, etag))) = (
        &report.disk,
        &report.manifest,
        image.verification_and_etag(),
    ) else {
        return false;
    };
    let layout = tables.layout();
    etag == format!("\"{manifest}\"")
        && disk.size == layout.size()
        && disk.data_chunks.is_within(layout.chunk_count())
}

/// Returns the result of a node's check, or why there is none. The check may still be running at the deadline.
pub(super) async fn wait_for_upstream(
    nova: &Nova,
    id: ImageId,
    deadline: Instant,
) -> Result<Qcow2Report, String> {
    loop {
        // The node usually delays its response for longer than this while the check is running.
        let next_request = Instant::now() + ASK_INTERVAL;
        let report = ask_upstream(nova, id, WITH_DISK).await;
        let report = report.map_err(|cause| cause.to_string())?;
        if report.check != Qcow2Check::Running || Instant::now() >= deadline {
            return Ok(report);
        }
        nova.check_progress.fetch_add(1, Ordering::Relaxed);
        sleep_until(next_request).await;
    }
}

async fn ask_upstream(nova: &Nova, id: ImageId, query: &str) -> Result<Qcow2Report, AccountError> {
    let path = &format!("/v2/images/{id}/glimpse/v1/qcow2?{query}");
    let ask = nova.with_login(|caller: Arc<Caller>| async move {
        let request = || caller.build_authenticated_request(Method::GET, path);
        nova.plane.upstream.get(request, MAX_REPORT_BYTES).await
    });
    let body = timeout(nova.plane.config.edge.health_timeout, Box::pin(ask)).await;
    let report = serde_json::from_slice(&body.or(Err(EdgeError::Timeout))??);
    Ok(report.or(Err(EdgeError::InvalidResponse(
        "it is not the result of a check",
    )))?)
}

/// Has a node check a new image in the background, so that its first boot need not wait for that.
pub(in crate::cache) fn start_check(nova: &Arc<Nova>, id: ImageId) {
    let nova = Arc::clone(nova);
    spawn(async move { drop(ask_upstream(&nova, id, IN_BACKGROUND).await) });
}

/// How much of an image the edge checks itself.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Depth {
    Tables,
    /// The tables and the compressed clusters.
    Clusters,
}

type OwnCheck = Shared<BoxFuture<'static, Result<DiskSummary, OfferError>>>;

/// The checks that the edge makes itself. A failure is kept only until a lookup has seen it.
pub(in crate::cache) struct OwnChecks {
    checks: Mutex<HashMap<(ImageName, Depth), OwnCheck>>,
    turns: Arc<Semaphore>,
}

impl OwnChecks {
    pub(in crate::cache) fn new() -> Self {
        Self {
            checks: Mutex::default(),
            turns: Arc::new(Semaphore::new(MAX_RUNNING_CHECKS)),
        }
    }

    /// Returns the check of an image, and starts it if there is none. Returns `None` if too many are waiting.
    fn find_or_start(
        &self,
        key: (ImageName, Depth),
        reader: &Reader,
        tables: &Tables,
    ) -> Option<OwnCheck> {
        let mut checks = self.checks.lock();
        if let Some(check) = checks.get(&key) {
            return Some(check.clone());
        }
        if checks.len() >= MAX_KEPT_CHECKS {
            let (ended, _) = checks.iter().find(|(_, check)| check.peek().is_some())?;
            let ended = *ended;
            checks.remove(&ended);
        }

        let mut reader = reader.clone();
        // A long check must not compete with the reads of running guests.
        if reader.priority == Priority::Boot {
            reader.priority = Priority::Interactive;
        }
        let check = run_own_check(
            Parts(reader),
            tables.clone(),
            key.1,
            Arc::clone(&self.turns),
        );
        let check = check.boxed().shared();
        spawn(check.clone().map(drop));
        checks.insert(key, check.clone());
        Some(check)
    }
}

async fn run_own_check(
    source: Parts,
    tables: Tables,
    depth: Depth,
    turns: Arc<Semaphore>,
) -> Result<DiskSummary, OfferError> {
    let _turn = turns.acquire().await;
    let image = Arc::clone(&source.0.image);
    let is_zero_chunk = move |index: u32| image.is_zero_chunk(index);
    let disk = tables.summarize(&source, &is_zero_chunk).await?;
    if depth == Depth::Clusters {
        tables.check_compressed_clusters(&disk, &source).await?;
    }
    Ok(disk)
}

async fn wait_for_own_check(
    nova: &Nova,
    reader: &Reader,
    tables: &Tables,
    depth: Depth,
    deadline: Instant,
) -> Result<DiskSummary, OfferError> {
    let key = (ImageName::new(reader.image.id, &reader.image.tag), depth);
    let Some(mut check) = nova.own_checks.find_or_start(key, reader, tables) else {
        let reason = "too many qcow2 images are waiting for the edge's check";
        return Err(OfferError::Unsuitable(reason.to_owned()));
    };
    loop {
        if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut check).await {
            if result.is_err() {
                nova.own_checks.checks.lock().remove(&key);
            }
            return result;
        }
        if Instant::now() >= deadline {
            return Err(OfferError::Checking("the edge"));
        }
        // Otherwise the data from the link shows the progress, and its absence an outage.
        if nova.is_fully_cached(&reader.image) {
            nova.check_progress.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Fetches only the parts of chunks that it is asked for, where the upstream can send them.
struct Parts(Reader);

impl Source for Parts {
    type Error = OfferError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, OfferError>> {
        let read = async move {
            let retry_timeout = self.0.plane.config.edge.link.retry_timeout;
            let fetched = self.0.read_ranges_with_retries(&ranges, retry_timeout);
            fetched.await.map_err(OfferError::from)
        };
        read.boxed()
    }
}
