//! Fetches the peers' Bloom filters of cached chunks, and builds this node's filter for them.

use std::{sync::Arc, time::Instant};

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_cache::ChunkName;
use glimpse_cluster::{Peer, Purpose};
use http::Request;
use tokio::{task::spawn_blocking, time::timeout};

use super::inventories::{Filter, Holders};
use crate::plane::DataPlane;

/// Maximum size of a peer's filter in bytes. No real node sends a larger one.
const LONGEST: usize = 256 << 20;

impl Holders {
    /// Returns the peers that appear to have a chunk cached. Stale filters are refreshed in the background.
    pub(super) async fn of(&self, plane: &Arc<DataPlane>, name: ChunkName) -> Vec<Peer> {
        let Some(cluster) = &plane.cluster else {
            return Vec::new();
        };
        self.first.get_or_init(|| self.ask_all(plane)).await;
        let is_old = {
            let mut asked = self.asked.lock();
            let interval = plane.config.cache.holdings_interval;
            let is_old = asked.is_none_or(|asked| asked.elapsed() >= interval);
            if is_old {
                *asked = Some(Instant::now());
            }
            is_old
        };
        if is_old {
            let plane = Arc::clone(plane);
            tokio::spawn(async move { plane.data.holders.ask_all(&plane).await });
        }
        let mut others = cluster.others(None);
        let told = self.told.lock();
        let holds = |node: &Peer| told.get(&node.raft_id).is_some_and(|held| held.has(name));
        others.retain(|node| holds(node) && cluster.keeps_up(node));
        others
    }

    async fn ask_all(&self, plane: &DataPlane) {
        let Some(cluster) = &plane.cluster else {
            return;
        };
        *self.asked.lock() = Some(Instant::now());
        let asked = cluster.others(None).into_iter().map(async |node| {
            let request = Request::get("/holdings").body(Body::empty()).ok()?;
            let answer = cluster.call(node.raft_id, Purpose::Data, request);
            let answer = async { to_bytes(answer.await.ok()?.into_body(), LONGEST).await.ok() };
            let held = timeout(cluster.patience(), answer).await.ok()??;
            Some((node.raft_id, Filter(held)))
        });
        let told = join_all(asked).await.into_iter().flatten().collect();
        *self.told.lock() = told;
    }

    /// Returns this node's filter for sending to peers, rebuilding it if it is stale.
    pub(crate) async fn own(&self, plane: &DataPlane) -> Bytes {
        let mut own = self.own.lock().await;
        let interval = plane.config.cache.holdings_interval / 2;
        if let Some((made, held)) = &*own
            && made.elapsed() < interval
        {
            return held.clone();
        }
        let cache = Arc::clone(&plane.cache);
        let made = spawn_blocking(move || Filter::of(&cache.names()).0).await;
        let held = made.unwrap_or_default();
        *own = Some((Instant::now(), held.clone()));
        held
    }
}
