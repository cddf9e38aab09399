//! Finds out whether unconnected nodes can read each other's images, which they can only in a shared directory.
//!
//! Each node looks for the files of the newest images, and reports in the database which ones it misses. A file may also
//! be lost for all nodes, so that is a fault only once another node reports that it has the file. Nodes that miss nothing
//! write nothing.
//!
//! A node leaves the load balancer only if the fault is clearly its own, as with a share that is not mounted: it misses
//! most of those images, and most other nodes have them. A few images on another node's disk are no reason to leave.

use std::{collections::BTreeSet, time::Duration};

use glimpse_base::ImageId;
use glimpse_data::{plane::DataPlane, services::Services, stores::locations::Locations};
use glimpse_http::faults::{Fault, FaultKind};
use glimpse_model::{image::Image, status::Status};
use glimpse_registry::{Error, Registry, View, note::Note};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// The pause between comparisons.
const INTERVAL: Duration = Duration::from_secs(2);
/// The number of images that are looked for.
const NEWEST_IMAGES: usize = 32;
/// A file counts as missing if its directory does not respond within this time.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Each report is an internal record whose key ends in its node's ID.
const PREFIX: &str = "missing-files/";
/// The version of a report. Those of any other version are ignored.
const VERSION: u32 = 1;

// The causes name no image, because `/ready` shows them without the admin token.
const SUBJECT: &str = "missing files";
const MISSING_HERE: &str = "this node cannot read images that another node has in a file store: mount the same \
    directory on all nodes, or set cluster.listen on all of them";
const MISSING_ELSEWHERE: &str = "another node cannot read images that this node has in a file store: mount the same \
    directory on all nodes, or set cluster.listen on all of them";

/// What one node tells the others.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Report {
    version: u32,
    /// The names of the node's stores. A node with other stores is at another site, and cannot take over its clients.
    stores: BTreeSet<String>,
    /// The images whose files the node cannot read.
    missing: BTreeSet<ImageId>,
    /// The images that another node misses, and whose files this node can read.
    found: BTreeSet<ImageId>,
    /// Whether the node's health check passes if its faults are ignored.
    can_serve: bool,
}

impl Report {
    /// Returns true if this node misses a file that the other has.
    fn misses_file_of(&self, other: &Self) -> bool {
        !self.missing.is_disjoint(&other.found)
    }
}

/// Keeps the fault up to date forever. Returns at once unless the node is unconnected.
pub(super) async fn watch(services: &Services) {
    while services.is_unconnected() {
        // An outage of the database is reported elsewhere.
        if let Err(error) = compare_with_peers(services).await {
            tracing::debug!(%error, "cannot compare files with the other nodes");
        }
        sleep(INTERVAL).await;
    }
}

/// Records the result of a comparison. `image_count` is the number of the newest images that have data, in any store.
fn record_fault(plane: &DataPlane, own: &Report, peers: &[Report], image_count: usize) {
    let is_missing_here = peers.iter().any(|peer| own.misses_file_of(peer));
    let cause = if is_missing_here {
        Some(MISSING_HERE)
    } else if peers.iter().any(|peer| peer.misses_file_of(own)) {
        Some(MISSING_ELSEWHERE)
    } else {
        None
    };
    let faults = plane.faults();
    faults.set(FaultKind::Other, SUBJECT, cause.map(str::to_owned));

    // A better peer has most of the images, so it cannot leave for the same reason.
    let tolerated = (image_count / 2).max(1);
    let (better, others): (Vec<&Report>, Vec<&Report>) = peers
        .iter()
        .filter(|peer| peer.can_serve)
        .partition(|peer| own.missing.intersection(&peer.found).count() > tolerated);
    *plane.data.disabling_fault.lock() = (better.len() > others.len()).then(|| Fault {
        kind: FaultKind::Other,
        subject: SUBJECT.to_owned(),
        cause: MISSING_HERE.to_owned(),
        is_total: false,
    });
}

/// Publishes this node's report, and compares it with those of the other running nodes at its site.
async fn compare_with_peers(services: &Services) -> Result<(), Error> {
    let plane: &DataPlane = services;
    let registry = &plane.registry;
    let me = registry.node().to_string();
    // A single node learns of a second one when it renews its lease, and need not ask the database until then.
    let mut view = registry.read_local();
    if running_nodes(registry, &view)?.len() > 1 {
        view = registry.read().await?;
    }
    let running = running_nodes(registry, &view)?;
    let reports = Note::<Report>::all_under(&view, PREFIX)?;
    drop(view);

    let stores = BTreeSet::from_iter(plane.stores.by_name.keys().cloned());
    let mut published = None;
    let mut peers = Vec::new();
    for (node, report) in reports {
        if node == me {
            published = Some(report);
        } else if !running.contains(&node) {
            report_note(&node).remove(registry).await?;
        } else if report.version == VERSION && report.stores == stores {
            peers.push(report);
        }
    }

    let mut own = Report {
        version: VERSION,
        stores,
        ..Report::default()
    };
    let mut images = Vec::new();
    // The others would remove the report of a node that has no lease.
    if running.len() > 1 && running.contains(&me) {
        images = registry.read_local().newest_images(NEWEST_IMAGES)?;
    }
    images.retain(|image| matches!(image.status, Status::Active | Status::Deactivated));
    for image in &images {
        if is_missing(plane, image).await {
            own.missing.insert(image.id);
        } else if peers.iter().any(|peer| peer.missing.contains(&image.id)) {
            own.found.insert(image.id);
        }
    }

    if own.missing.is_empty() && own.found.is_empty() {
        if published.is_some() {
            report_note(&me).remove(registry).await?;
        }
    } else {
        own.can_serve = glimpse_api::can_serve(services).await;
        if published.as_ref() != Some(&own) {
            report_note(&me).put(registry, &own).await?;
        }
    }
    record_fault(plane, &own, &peers, images.len());
    Ok(())
}

fn report_note(node: &str) -> Note<Report> {
    Note::new(format!("{PREFIX}{node}"))
}

/// Returns the IDs of the nodes that have a valid lease. Every running node has the reaper's, or one that shows that it
/// waits for it.
fn running_nodes(registry: &Registry, view: &View) -> Result<BTreeSet<String>, Error> {
    let now = registry.shared_clock();
    let mut leases = view.cluster()?.duties;
    leases.retain(|lease| lease.lease_until >= now);
    Ok(leases.iter().map(|lease| lease.node.to_string()).collect())
}

/// Returns true if this node can get the image's data only from a file store, and finds no file there.
async fn is_missing(plane: &DataPlane, image: &Image) -> bool {
    let locations = Locations::of(image, &plane.stores, &[]);
    let is_only_in_files = !locations.is_empty()
        && locations
            .iter()
            .all(|location| !location.store.capabilities().is_remote());
    is_only_in_files && !has_file(&locations).await
}

async fn has_file(locations: &Locations) -> bool {
    for location in &locations.list {
        // Each call on a hung directory would leave one more thread stuck.
        if location.health.is_hung() {
            continue;
        }
        let lookup = timeout(LOOKUP_TIMEOUT, location.store.stat(&location.url)).await;
        if matches!(lookup, Ok(Ok(_))) {
            return true;
        }
    }
    false
}
