//! Collects an edge's status.

use glimpse_base::{ImageId, build};
use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::reports::{
    edge::{EdgeDetails, EdgeStatus, OfflineStatus, ServerHealth, SiteStatus, TransferStatus},
    status::Outlook,
};

use crate::{
    Edge, audit, data::Image, inventory, offline_report, port_check::find_network_problems, reload,
    upstream::Endpoint,
};

/// Stands in for an ID that the caller may not see.
const HIDDEN: &str = "hidden";

/// The length of an image ID as text.
const ID_BYTES: usize = 36;

/// Returns the response to `GET /status`. Looking up what is cached is too slow for the threads that serve requests.
pub(crate) fn collect(edge: &Edge, not_ready: Option<&str>) -> EdgeStatus {
    EdgeStatus {
        name: edge.name.clone(),
        version: build::VERSION.to_owned(),
        commit: build::commit().map(str::to_owned),
        feature_level: Some(glimpse_base::formats::FEATURES),
        pid: std::process::id(),
        not_ready: Vec::from_iter(not_ready.map(str::to_owned)),
        edge: details(edge),
        warnings: reload::config_and_policy_warnings(edge),
        hides_images: false,
    }
}

/// Removes the names and IDs of all images that are not known to be public. They can still be counted.
pub(crate) fn hide_tenants_images(edge: &Edge, status: &mut EdgeStatus) {
    let is_public = |id: ImageId| edge.nova.as_ref().is_some_and(|nova| nova.is_public(id));
    let mut has_hidden = false;
    let mut hide = |text: &mut String| {
        let is_changed = hide_ids(text, is_public);
        has_hidden |= is_changed;
        is_changed
    };

    for transfer in &mut status.edge.transfers {
        hide(&mut transfer.image);
    }
    if let Some(nova) = &mut status.edge.nova {
        for image in &mut nova.images {
            if hide(&mut image.id) {
                image.name.clear();
                image.reason = None;
            }
        }
        for boot in &mut nova.boots {
            hide(&mut boot.image);
        }
        for problem in &mut nova.problems {
            hide(problem);
        }
    }
    // This list also names projects.
    if let Some(offline) = &mut status.edge.offline {
        has_hidden |= !offline.images.is_empty();
        offline.images.clear();
    }
    status.hides_images = has_hidden;
}

/// Replaces every ID in `text` except those of public images, and returns true if there was one. A problem can quote
/// any error, so only its text tells which images it names.
fn hide_ids(text: &mut String, is_public: impl Fn(ImageId) -> bool) -> bool {
    let mut is_changed = false;
    for start in 0..text.len() {
        let range = start..start + ID_BYTES;
        let id = text
            .get(range.clone())
            .and_then(|id| id.parse::<ImageId>().ok());
        if id.is_some_and(|id| !is_public(id)) {
            text.replace_range(range, HIDDEN);
            is_changed = true;
        }
    }
    is_changed
}

/// Returns what clients can expect. `offline` is what the edge can serve by itself, if it is offline.
pub(crate) fn assess_downloads(edge: &Edge, offline: Option<&OfflineStatus>) -> Outlook {
    let Some(offline) = offline else {
        return edge.upstream.failures.outlook();
    };
    let cause = format!("this edge is offline, and can serve {}", offline.summary);
    match offline.until {
        Some(_) => Outlook::MayFail(cause),
        None => Outlook::Fail(cause),
    }
}

fn details(edge: &Edge) -> EdgeDetails {
    let metrics = &edge.metrics;
    let addresses = edge.upstream.endpoints.iter();
    let offline_since = edge.upstream.reachability().offline_since;
    let peers = edge.peers.site_members();
    let images = edge.images.all();
    let in_use = images.iter().filter(|image| image.is_being_transferred());
    let known = edge.inventory.list(edge);
    let sets = inventory::list_boot_sets(edge);
    let cached_sets = sets.iter().filter(|set| set.held == set.chunks.len());
    let served_bytes = metrics.edge_served.get();
    let offline = offline_since.map(|_| offline_report::collect(edge, &known));
    let problems = find_network_problems(edge).into_iter();
    let problems = problems.map(|problem| {
        format!(
            "{}: {}; {}",
            problem.subject, problem.message, problem.remedy
        )
    });

    EdgeDetails {
        upstream: addresses
            .map(|address| health(address, address.is_up()))
            .collect(),
        offline_seconds: offline_since.map(|since| since.elapsed().as_secs()),
        downloads: Some(assess_downloads(edge, offline.as_ref())),
        offline,
        link: edge.upstream.link.status(),
        site: SiteStatus {
            peers: peers
                .map(|peer| health(&peer.endpoint, peer.is_up()))
                .collect(),
            received_bytes: metrics.edge_from_site.get(),
            sent_bytes: metrics.edge_to_site.get(),
            problems: problems.collect(),
        },
        sharing: edge.peers.group().map(|group| group.status()),
        served_bytes,
        hit_bytes: metrics.edge_hit.get(),
        saved_bytes: served_bytes.saturating_sub(metrics.edge_link.get()),
        images: inventory::count_cached_images(&known),
        rights: edge.authorizations.count(),
        boot_sets: sets.len(),
        boot_sets_held: cached_sets.count(),
        transfers: in_use.map(|image| transfer(edge, image)).collect(),
        cache_audit: audit::cache_audit_status(edge),
        nova: edge.nova.as_ref().map(|nova| nova.status()),
        corrupt_chunks: Some(edge.cache.stats().corrupt_slots),
    }
}

fn health(endpoint: &Endpoint, up: bool) -> ServerHealth {
    ServerHealth {
        url: endpoint.url.clone(),
        up,
        cause: endpoint.down_reason(),
    }
}

fn transfer(edge: &Edge, image: &Image) -> TransferStatus {
    let chunks = edge.count_cached_chunks(image, 0..image.chunk_count()) as u64;
    TransferStatus {
        image: image.id.to_string(),
        held_bytes: image.size().min(chunks * u64::from(CHUNK_SIZE)),
        size: image.size(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_of_public_images_stay_in_a_text() {
        let (public, private) = (ImageId([1; 16]), ImageId([2; 16]));
        let mut text = format!("{private}-ab.raw: «{public}» and «{private}», after {private}");
        assert!(hide_ids(&mut text, |id| id == public));
        assert_eq!(
            text,
            format!("hidden-ab.raw: «{public}» and «hidden», after hidden")
        );
        assert!(!hide_ids(&mut text, |id| id == public));
    }
}
