//! Spreads revocations through a site, and reports the state of this edge's certificate. Each edge polls the others, so
//! an edge that was stopped or unreachable catches up by itself.

use std::{sync::Arc, time::Instant};

use futures_util::future::join_all;
use glimpse_config::peer_tls::revocations::MAX_LIST_BYTES;
use http::{Method, StatusCode};
use tokio::{task::spawn_blocking, time::timeout};

use super::site::{Peer, REVOCATIONS_PATH, Site};
use crate::{caller, data::DataPlane, upstream::PoolKind};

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
    pub(super) async fn step(&mut self, plane: &DataPlane, site: &Site) {
        let limit = plane.config.edge.health_timeout;
        let peers = site.others().into_iter().filter(|(_, is_up)| *is_up);
        let lists = join_all(peers.map(|(peer, _)| timeout(limit, fetch_list(peer)))).await;
        let lists: Vec<String> = lists.into_iter().flatten().flatten().collect();
        let (tls, data_dir, saved) = (
            site.tls.clone(),
            plane.config.node.data_dir.clone(),
            self.saved,
        );
        let merged = spawn_blocking(move || {
            for list in &lists {
                tls.revocations().merge(list);
            }
            let read = tls.read_revocations_file();
            if tls.revocations().count() != saved {
                tls.save_revocations(&data_dir)?;
            }
            read
        });
        let error = merged
            .await
            .unwrap_or_else(|cause| Err(cause.to_string()))
            .err();

        let revocations = site.tls.revocations();
        let revoked = revocations.count();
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
            site.peers.store(Arc::default());
            tracing::info!(revoked, "applied the site's revocations");
        }
        let (metrics, expires) = (&plane.metrics, site.tls.expires().unwrap_or(0));
        metrics
            .edge_site_revoked
            .set((revoked as u64).cast_signed());
        metrics
            .edge_site_certificate_expiry
            .set(expires.cast_signed());
    }
}

/// Fetches the revocations that `peer` knows. An edge of an older version has no such list.
async fn fetch_list(peer: Peer) -> Option<String> {
    let request = caller::anonymous(Method::GET, REVOCATIONS_PATH);
    let response = peer.endpoint.send(request, PoolKind::Health).await.ok()?;
    if response.status() != StatusCode::OK {
        return None;
    }
    let list = response.into_body().read_all(MAX_LIST_BYTES).await.ok()?;
    Some(String::from_utf8_lossy(&list).into_owned())
}
