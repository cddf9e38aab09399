//! Shows the health of the cluster and of the images' copies in `/status`, `/metrics` and `/doctor`.

use glimpse_data::{copies::roster, services::Services};
use glimpse_host::metrics::PeerLabel;
use glimpse_workers::{Finding, replicator::count_images_lacking_copies};

use crate::reports::status::{ImageCounts, Membership, PeerStatus, QuorumStatus};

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
    ImageCounts {
        lost: counts.lost,
        short_of_copies: counts.short_of_copies,
        short_of_reachable_copies: counts.short_of_reachable_copies,
        with_one_copy: counts.with_one_copy,
        current: counts.current,
        unavailable: Some(services.metrics.images_unavailable.get()),
    }
}

/// Copies the state of the peers and of the quorum into the metrics. The series of former peers disappear.
pub(super) fn update_cluster_metrics(services: &Services) {
    let Some(health) = membership(services) else {
        return;
    };
    let metrics = &services.metrics;
    metrics.cluster_peer_reachable.clear();
    metrics.cluster_peer_lag.clear();
    metrics.cluster_peer_far_behind.clear();
    metrics.cluster_peer_draining.clear();
    metrics.cluster_peer_feature_level.clear();
    for (name, peer) in health.peers {
        let is_draining = health.draining.contains(&name);
        let label = PeerLabel { peer: name };
        for (family, value) in [
            (&metrics.cluster_peer_reachable, u32::from(peer.reachable)),
            (&metrics.cluster_peer_far_behind, u32::from(peer.far_behind)),
            (&metrics.cluster_peer_draining, u32::from(is_draining)),
            (&metrics.cluster_peer_feature_level, peer.feature_level),
        ] {
            family.get_or_create(&label).set(i64::from(value));
        }
        if let Some(entries) = peer.behind {
            let entries = i64::try_from(entries).unwrap_or(i64::MAX);
            metrics.cluster_peer_lag.get_or_create(&label).set(entries);
        }
    }
    if let Some(quorum) = health.quorum {
        metrics.cluster_voters.set(i64::from(quorum.voters));
        metrics.cluster_quorum_margin.set(quorum.margin);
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
