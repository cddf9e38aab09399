//! Shows the health of the cluster and of the images' copies in `/status` and `/metrics`.

use glimpse_data::{copies::roster, services::Services};
use glimpse_protocol::reports::status::{ImageCounts, Membership, PeerStatus, QuorumStatus};
use glimpse_workers::{metrics::WorkerMetrics, replicator::count_images_lacking_copies};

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
