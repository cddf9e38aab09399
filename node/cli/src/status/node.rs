//! Formats a node's status for people. `-o json` has every field.

use std::time::Duration;

use glimpse_protocol::reports::status::{
    CacheCounts, ImageCounts, NodeDetails, NodeStatus, Outlook, PeerStatus, Service,
};
use indicatif::HumanDuration;

use crate::output::{append_cause, format_columns};

type Rows = Vec<(&'static str, String)>;

pub(super) fn format_node_status(status: &NodeStatus) -> String {
    let mut rows = vec![
        ("name", status.name.clone()),
        ("version", status.version.clone()),
    ];
    rows.extend(status.commit.clone().map(|commit| ("commit", commit)));
    rows.push(("feature level", or_unknown(status.feature_level)));
    rows.push(("ready", status.not_ready.is_empty().to_string()));
    for cause in &status.not_ready {
        rows.push(("not ready", cause.clone()));
    }

    let node = status.details.as_ref();
    rows.extend(service_rows(node.map(|node| &node.service)));
    let uptime = node.map(|node| HumanDuration(Duration::from_secs(node.uptime_seconds)));
    rows.extend([
        ("uptime", or_unknown(uptime)),
        ("api", or_unknown(node.map(|node| node.api))),
        (
            "data directory",
            or_unknown(node.map(|node| node.data_dir.display())),
        ),
        ("images", or_unknown(node.map(|node| node.registry.images))),
    ]);
    rows.extend(copy_rows(node.and_then(|node| node.images.as_ref())));
    rows.extend(node.into_iter().flat_map(cluster_rows));

    let cache = node.map(|node| format_cache_stats(&node.cache));
    let load = node.map(|node| &node.load);
    let connections = load.map(|load| format!("{} of {}", load.connections, load.max_connections));
    let uploads = load.map(|load| format!("{} of {}", load.uploads, load.max_uploads));
    let downloads = load.map(|load| format!("{} of {}", load.downloads, load.max_downloads));
    rows.extend([
        ("cache", or_unknown(cache)),
        ("connections", or_unknown(connections)),
        ("uploads", or_unknown(uploads)),
        ("downloads", or_unknown(downloads)),
    ]);

    for warning in node.into_iter().flat_map(|node| &node.warnings) {
        rows.push(("warning", append_cause(&warning.key, &warning.message)));
    }
    let cells = rows
        .into_iter()
        .map(|(name, value)| vec![name.to_owned(), value]);
    format_columns(&Vec::from_iter(cells))
}

fn or_unknown(value: Option<impl ToString>) -> String {
    value.map_or("unknown".to_owned(), |value| value.to_string())
}

/// Returns a row for each kind of request that may not succeed, or one row that says that all do.
fn service_rows(service: Option<&Service>) -> Rows {
    let Some(service) = service else {
        return vec![("service", "unknown".to_owned())];
    };
    let mut rows = Vec::new();
    for (kind, outlook) in service.by_kind() {
        match outlook {
            Outlook::Work => {}
            Outlook::MayFail(cause) => rows.push(("service", format!("{kind} may fail: {cause}"))),
            Outlook::Fail(cause) => rows.push(("service", format!("{kind} fail: {cause}"))),
        }
    }
    if rows.is_empty() {
        rows.push(("service", "reads, changes and uploads work".to_owned()));
    }
    rows
}

/// Returns a row for each count of images that is not known to be 0.
fn copy_rows(images: Option<&ImageCounts>) -> Rows {
    let is_outdated = images.is_some_and(|images| images.current == Some(false));
    let mut rows = Vec::new();
    for (name, count) in [
        ("lost images", images.map(|images| images.lost)),
        (
            "unavailable images",
            images.and_then(|images| images.unavailable),
        ),
        (
            "short of copies",
            images.map(|images| images.short_of_reachable_copies),
        ),
    ] {
        if is_outdated {
            let advice = "unknown; `glimpse doctor copies` counts now";
            rows.push((name, advice.to_owned()));
        } else if count != Some(0) {
            rows.push((name, or_unknown(count)));
        }
    }
    rows
}

fn cluster_rows(node: &NodeDetails) -> Rows {
    let mut rows = Vec::new();
    let Some(cluster) = &node.cluster else {
        return rows;
    };

    if let Some(quorum) = &cluster.quorum {
        let leader = match node.registry.leader {
            0 => "no leader is known",
            id if id == node.raft_id => "this node is the leader",
            _ => "another node is the leader",
        };
        let voters = format!("{} of {} voters", quorum.reachable, quorum.voters);
        rows.push(("cluster", format!("{voters} reachable; {leader}")));
    }
    for (name, peer) in &cluster.peers {
        rows.push(("peer", format_peer_health(name, peer)));
    }
    for name in &cluster.draining {
        rows.push(("draining", name.clone()));
    }
    rows
}

fn format_peer_health(name: &str, peer: &PeerStatus) -> String {
    if !peer.reachable {
        let cause = peer.error.as_deref().unwrap_or_default();
        append_cause(&format!("{name} is unreachable"), cause)
    } else if let Some(cause) = &peer.not_serving {
        append_cause(&format!("{name} is not serving"), cause)
    } else if peer.far_behind {
        format!("{name} is far behind")
    } else {
        format!("{name} is up")
    }
}

fn format_cache_stats(cache: &CacheCounts) -> String {
    let percent = |part: u64, whole: u64| part.saturating_mul(100).checked_div(whole);
    let mut line = match percent(cache.used_slots, cache.slots) {
        Some(full) => format!("{full} % full"),
        None => "no disk cache".to_owned(),
    };
    if let Some(ratio) = percent(cache.hits, cache.hits.saturating_add(cache.misses)) {
        line += &format!(", {ratio} % hits");
    }
    if cache.corrupt > 0 {
        line += &format!(", {} corrupt chunks found", cache.corrupt);
    }
    line
}
