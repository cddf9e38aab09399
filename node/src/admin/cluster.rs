//! Shows the health of the cluster and of the images' copies in `/status`, `/metrics` and `/doctor`.

use glimpse_data::{copies::roster, services::Services};
use glimpse_protocol::reports::status::{ImageCounts, Membership, PeerStatus, QuorumStatus};
use glimpse_workers::{Finding, metrics::WorkerMetrics, replicator::count_images_lacking_copies};

/// Returns `None` on a standalone node.
pub(super) fn membership(services: &Services) -> Option<Membership> {
    let health = services.cluster.as_ref()?.health(&services.registry);
    let peers = health.peers.into_iter().map(|(name, peer)| {
        let status = PeerStatus {
            reachable: peer.reachable,
            error: peer.error,
            not_serving: peer.not_serving,
            behind: peer.behind,
            far_behind: peer.far_behind,
            version: peer.version,
            feature_level: peer.feature_level,
        };
        (name, status)
    });
    Some(Membership {
        peers: peers.collect(),
        quorum: health.quorum.map(|quorum| QuorumStatus {
            voters: quorum.voters,
            reachable: quorum.reachable,
            margin: quorum.margin,
        }),
        draining: roster::draining_nodes(&services.registry.read_local()).unwrap_or_default(),
    })
}

pub(super) fn image_counts(services: &Services) -> ImageCounts {
    let counts = count_images_lacking_copies(services);
    let metrics = services.metrics.group::<WorkerMetrics>();
    ImageCounts {
        lost: counts.lost,
        short_of_copies: counts.short_of_copies,
        short_of_reachable_copies: counts.short_of_reachable_copies,
        with_one_copy: counts.with_one_copy,
        current: counts.current,
        unavailable: Some(metrics.images_unavailable.get()),
    }
}

/// Probes the peers, and then returns [`cluster_findings`].
pub(super) async fn diagnose_cluster(services: &Services) -> Vec<Finding> {
    if let Some(cluster) = &services.cluster {
        cluster.probe_peers().await;
    }
    cluster_findings(services)
}

/// Reports peers that are unreachable, far behind or have a fault, and a quorum without a margin.
pub(crate) fn cluster_findings(services: &Services) -> Vec<Finding> {
    let Some(cluster) = &services.cluster else {
        return Vec::new();
    };
    let problems = cluster.health(&services.registry).problems().into_iter();
    let mut found =
        Vec::from_iter(problems.map(|it| Finding::new(it.subject, it.description, it.remedy)));

    for (name, faults) in cluster.peer_faults() {
        let subject = format!("node {name}");
        for fault in faults {
            // A peer that is out of service has already been reported with its faults.
            if !found
                .iter()
                .any(|it| it.subject == subject && it.wrong.contains(&fault.cause))
            {
                let problem = format!("has a fault: {}", fault.cause);
                found.push(Finding::new(&subject, problem, super::doctor::FAULT_REMEDY));
            }
        }
    }
    found
}
