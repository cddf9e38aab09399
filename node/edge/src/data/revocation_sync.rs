//! Spreads revocations through a site, and reports the state of this edge's certificate. An edge that learns of a
//! revocation sends its list once to every peer that is up. Each edge also regularly sends its list to its neighbours
//! (see `membership`) and gets theirs, so an edge that was stopped or unreachable catches up by itself. Lists travel in
//! both directions, so that a revocation also spreads from an edge that is nobody's neighbour.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::body::{Body, to_bytes};
use futures_util::future::join_all;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_config::peer_tls::revocations::MAX_LIST_BYTES;
use http::Method;
use tokio::time::timeout;

use super::{
    membership::{self, Peer},
    site::{REVOCATIONS_PATH, Site},
};
use crate::{caller, data::EdgePlane};

/// The state of the periodic exchange of revocations.
#[derive(Default)]
pub(super) struct RevocationSync {
    /// The time of the latest revocation that has been applied to the open connections.
    applied: Option<Instant>,
    /// The number of revocations that have been saved in the data directory.
    saved: usize,
    last_error: Option<String>,
}

impl RevocationSync {
    /// Collects the revocations of the operator and of the other edges, saves them and updates the metrics.
    pub(super) async fn sync_once(&mut self, plane: &EdgePlane, site: &Site) {
        let limit = plane.config.edge.health_timeout;
        let (peers, own) = (site.peers.load_full(), site.tls.revocations().to_list());
        let mut exchanges = Vec::new();
        for at in membership::neighbour_peer_indexes(site.id, &peers) {
            exchanges.push(exchange_revocations(peers[at].clone(), own.clone(), limit));
        }
        let lists = join_all(exchanges).await;
        let lists: Vec<String> = lists.into_iter().flatten().collect();
        let tls = site.tls.clone();
        let data_dir = plane.config.node.data_dir.clone();
        let saved = self.saved;
        let merged = spawn_blocking(move || {
            for list in &lists {
                tls.revocations().merge(list);
            }
            let read = tls.read_revocations_file();
            // Count before saving, because another edge may send a revocation at any time.
            let revoked = tls.revocations().count();
            let written = if revoked == saved {
                Ok(())
            } else {
                tls.save_revocations(&data_dir)
            };
            (revoked, written.and(read).err())
        });
        let merged = merged.await;
        let (revoked, error) = merged.unwrap_or_else(|cause| (saved, Some(cause.to_string())));

        let revocations = site.tls.revocations();
        match &error {
            None => self.saved = revoked,
            Some(cause) if error != self.last_error => {
                tracing::error!(cause, "cannot read or save the site's revocations");
            }
            Some(_) => {}
        }
        self.last_error = error;
        if revocations.last_added() != self.applied {
            self.applied = revocations.last_added();
            // Forget the peers with their open connections, so that each has to present its certificate again.
            let forgotten = site.peers.swap(Arc::default());
            broadcast_revocations(site, &forgotten, limit);
            tracing::info!(revoked, "applied the site's revocations");
        }
        let metrics = &plane.metrics;
        let expires = site.tls.expires().unwrap_or(0);
        metrics.edge_site_revoked.set(revoked as i64);
        metrics
            .edge_site_certificate_expiry
            .set(expires.cast_signed());
    }
}

/// Sends this edge's list to all of `peers` that are up, in the background and for at most `limit`.
fn broadcast_revocations(site: &Site, peers: &[Peer], limit: Duration) {
    let list = site.tls.revocations().to_list();
    for peer in peers {
        if peer.is_up() && peer.id != Some(site.id) {
            glimpse_base::concurrency::spawn(exchange_revocations(
                peer.clone(),
                list.clone(),
                limit,
            ));
        }
    }
}

/// Merges the revocations in the body of another edge's request, and returns all that this edge knows.
pub(crate) async fn merge_peer_revocations(plane: &EdgePlane, site: &Site, body: Body) -> String {
    let limit = plane.config.edge.health_timeout;
    if let Ok(Ok(list)) = timeout(limit, to_bytes(body, MAX_LIST_BYTES)).await
        && !list.is_empty()
    {
        let tls = site.tls.clone();
        let merge = move || tls.revocations().merge(&String::from_utf8_lossy(&list));
        drop(spawn_blocking(merge).await);
    }
    site.tls.revocations().to_list()
}

/// Sends `peer` the revocations in `own`, and returns those that `peer` knows.
async fn exchange_revocations(peer: Peer, own: String, limit: Duration) -> Option<String> {
    let request =
        caller::anonymous_request(Method::POST, REVOCATIONS_PATH).map(|_| Body::from(own));
    let exchange = peer.endpoint.fetch_body(request, MAX_LIST_BYTES);
    let list = timeout(limit, exchange).await.ok()??;
    Some(String::from_utf8_lossy(&list).into_owned())
}
