//! Fetches the peers' Bloom filters of cached chunks, and builds the filter that this node sends to them.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::ChunkName;
use glimpse_cluster::Peer;
use tokio::time::timeout;

use super::{
    inventories::{BloomFilter, PeerInventories},
    requests::get_body_from_peer,
};
use crate::plane::DataPlane;

/// Maximum size in bytes of a peer's Bloom filter of cached chunks. No real node sends a larger one.
const MAX_FILTER_BYTES: usize = 256 << 20;

impl PeerInventories {
    /// Returns the peers whose Bloom filters list a chunk as cached. Refreshes stale filters in the background.
    pub(super) async fn peers_caching_chunk(
        &self,
        plane: &Arc<DataPlane>,
        name: ChunkName,
    ) -> Vec<Peer> {
        let Some(cluster) = &plane.cluster else {
            return Vec::new();
        };
        self.first_round
            .get_or_init(|| self.refresh_filters(plane))
            .await;
        let is_stale = {
            let mut asked = self.refreshed_at.lock();
            let interval = plane.config.cache.inventory_interval;
            let is_stale = asked.is_none_or(|asked| asked.elapsed() >= interval);
            if is_stale {
                *asked = Some(Instant::now());
            }
            is_stale
        };
        if is_stale {
            let plane = Arc::clone(plane);
            glimpse_base::concurrency::spawn(async move {
                plane.data.sharing.inventories.refresh_filters(&plane).await
            });
        }
        let mut others = cluster.others(None);
        let filters = self.filters.lock();
        let holds = |node: &Peer| {
            filters
                .get(&node.raft_id)
                .is_some_and(|filter| filter.contains(name))
        };
        others.retain(|node| holds(node) && cluster.is_peer_healthy(node));
        others
    }

    async fn refresh_filters(&self, plane: &DataPlane) {
        let Some(cluster) = &plane.cluster else {
            return;
        };
        *self.refreshed_at.lock() = Some(Instant::now());
        let asked = cluster.others(None).into_iter().map(async |node| {
            let response = get_body_from_peer(cluster, &node, "/holdings", MAX_FILTER_BYTES);
            let filter = timeout(cluster.request_timeout(), response).await.ok()??;
            Some((node.raft_id, BloomFilter(filter)))
        });
        let filters = join_all(asked).await.into_iter().flatten().collect();
        *self.filters.lock() = filters;
    }

    /// Returns the Bloom filter of this node's cached chunks for sending to peers, rebuilding it if it is stale.
    pub(crate) async fn local_bloom_filter(&self, plane: &DataPlane) -> Bytes {
        let mut own = self.local_filter.lock().await;
        let interval = plane.config.cache.inventory_interval / 2;
        if let Some((built, filter)) = &*own
            && built.elapsed() < interval
        {
            return filter.clone();
        }
        let cache = Arc::clone(&plane.cache);
        let built = spawn_blocking(move || BloomFilter::from_digests(&cache.names()).0).await;
        let filter = built.unwrap_or_default();
        *own = Some((Instant::now(), filter.clone()));
        filter
    }
}
