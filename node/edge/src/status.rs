//! Collects an edge's status.

use glimpse_base::build;
use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::reports::edge::{
    EdgeDetails, EdgeStatus, ServerHealth, SiteStatus, TransferStatus,
};

use crate::{
    Edge, audit,
    data::{Image, boots},
    port_check::find_network_problems,
    reload,
    upstream::Endpoint,
};

/// Returns the response to `GET /status`. Looking up what is cached is too slow for the threads that serve requests.
pub(crate) fn collect(edge: &Edge, not_ready: Option<&str>) -> EdgeStatus {
    EdgeStatus {
        name: edge.config.node.name.clone(),
        version: build::VERSION.to_owned(),
        commit: build::commit().map(str::to_owned),
        feature_level: Some(glimpse_base::formats::FEATURES),
        pid: std::process::id(),
        not_ready: Vec::from_iter(not_ready.map(str::to_owned)),
        edge: details(edge),
        warnings: Some(reload::config_and_policy_warnings(edge)),
    }
}

fn details(edge: &Edge) -> EdgeDetails {
    let metrics = &edge.metrics;
    let addresses = edge.upstream.endpoints.iter();
    let offline_since = edge.upstream.reachability().offline_since;
    let peers = edge.site.iter().flat_map(|site| site.other_peers());
    let images = edge.images.all();
    let in_use = images.iter().filter(|image| image.is_being_transferred());
    let sets = boots::list_boot_sets(edge);
    let cached_sets = sets.iter().filter(|set| set.held == set.chunks.len());
    let served_bytes = metrics.edge_served.get();
    let problems = find_network_problems(edge).into_iter();
    let problems = problems.map(|it| format!("{}: {}; {}", it.subject, it.wrong, it.remedy));

    EdgeDetails {
        upstream: addresses.map(|it| health(it, it.is_up())).collect(),
        offline_seconds: offline_since.map(|since| since.elapsed().as_secs()),
        link: edge.upstream.link.status(),
        site: SiteStatus {
            peers: peers.map(|(peer, up)| health(&peer.endpoint, up)).collect(),
            received_bytes: metrics.edge_from_site.get(),
            sent_bytes: metrics.edge_to_site.get(),
            problems: Some(problems.collect()),
        },
        sharing: edge.group.as_ref().map(|group| group.status()),
        served_bytes,
        hit_bytes: metrics.edge_hit.get(),
        saved_bytes: served_bytes.saturating_sub(metrics.edge_link.get()),
        images: images.len(),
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
