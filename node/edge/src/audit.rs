//! Runs an edge's background audit of the cache. [`glimpse_http::cache_audit`] decides what it verifies. A corrupt
//! chunk is dropped, and the edge fetches it again when a client needs it.

use std::{sync::Arc, time::Duration};

use glimpse_base::{concurrency::spawn_blocking, timestamp};
use glimpse_http::cache_audit::Audited;
use glimpse_protocol::reports::edge::AuditStatus;
use tokio::time::{Instant, sleep};

use crate::{Edge, clock};

/// Audits the cache for as long as the edge runs. Like a node's worker, it stays within `cache.audit_rate` and pauses
/// longer while clients keep the edge busy.
pub(crate) async fn audit_cache_loop(edge: Arc<Edge>) {
    let Some(audit) = &edge.audit else {
        return;
    };
    loop {
        let started_at = Instant::now();
        let batch = audit.lock().next_batch(clock::now());
        let audited = match batch {
            // The blocking task can fail if the runtime is shutting down. No slot then counts as audited.
            Some(batch) => spawn_blocking(batch).await.unwrap_or_default(),
            None => Audited::default(),
        };
        audit.lock().record(audited, &edge.all_metrics);
        let took = started_at.elapsed();
        // The rate is above zero, because a rate of zero disables the audit.
        let min_duration = match audited.bytes {
            0 => audit.lock().idle_pause(),
            bytes => Duration::from_secs_f64(bytes as f64 / edge.config.cache.audit_rate as f64),
        };
        let for_clients = edge
            .config
            .workers
            .throttle_delay(took, edge.overload.load());
        sleep(min_duration.saturating_sub(took).max(for_clients)).await;
    }
}

/// Describes the audit for `/status`. Returns `None` if auditing is disabled.
pub(crate) fn cache_audit_status(edge: &Edge) -> Option<AuditStatus> {
    let progress = edge.audit.as_ref()?.lock().progress();
    Some(AuditStatus {
        passes: progress.passes,
        last_pass: progress.last_pass.map(timestamp::text),
        next_slot: progress.next_slot,
        slots: edge.cache.places(),
        verified_chunks: edge.cache.stats().audits,
        too_slow: progress.is_too_slow,
    })
}
