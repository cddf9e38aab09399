//! Fits the connection limit to the process's limit on open files. Each connection needs one file descriptor, and each
//! running upload needs another. A process that runs out of descriptors cannot serve anyone.

use glimpse_config::Config;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{splice, waiting::MAX_PLACES};

/// File descriptors reserved for the Raft log, the tables, the disk cache, the listeners and rejected connections that
/// are still closing, the 64 store files that can be served in place, and a margin.
const RESERVED_FILES: usize = 224;

/// File descriptors reserved on a cluster member for the 16 spare connections to each of eight peers, and as many from
/// them. The limits are set before the members are known.
const SPARE_CONNECTION_FILES: usize = 8 * 2 * 16;

/// Raises the soft limit on open files to the hard limit, and lowers the connection limits if that is still not enough.
pub fn fit_connection_limits(config: &mut Config) {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let max_files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    let Some(max_files) = max_files else { return };
    let all =
        max_connections_for_file_limit(config, usize::try_from(max_files).unwrap_or(usize::MAX));
    // Waiting transfers keep a quarter, because they would otherwise all be refused.
    let capacity = all - (all / 4).min(MAX_PLACES);
    let limits = &mut config.limits;
    if capacity >= limits.connections {
        return;
    }
    tracing::warn!(
        open_files = max_files,
        "limits.connections is {capacity} instead of {} because the open file limit is too low; \
         raise it (ulimit -n, or LimitNOFILE in the systemd unit)",
        limits.connections,
    );
    // Scale the per-peer limit so that one peer's share stays the same.
    if limits.connections_per_peer != 0 {
        let share =
            limits.connections_per_peer.saturating_mul(capacity) / limits.connections.max(1);
        limits.connections_per_peer = share.max(1);
    }
    limits.connections = capacity;
}

/// Returns how many connections of waiting transfers fit beside `limits.connections`.
pub(super) fn waiting_places(config: &Config) -> usize {
    let Some(files) = getrlimit(Resource::Nofile).current else {
        return MAX_PLACES;
    };
    let all = max_connections_for_file_limit(config, usize::try_from(files).unwrap_or(usize::MAX));
    all.saturating_sub(config.limits.connections)
        .min(MAX_PLACES)
}

/// Returns the number of connections that fit within a limit of `files` open files.
fn max_connections_for_file_limit(config: &Config, files: usize) -> usize {
    let stores: usize = config.stores.iter().map(|store| store.threads).sum();
    let peers = if config.cluster.listen.is_empty() {
        0
    } else {
        SPARE_CONNECTION_FILES
    };
    let others = RESERVED_FILES
        .saturating_add(peers)
        .saturating_add(splice::max_open_files())
        .saturating_add(config.admin.connections)
        .saturating_add(max_concurrent_store_reads(config))
        .saturating_add(cache_file_descriptor_count(config))
        .saturating_add(stores);
    let left = files.saturating_sub(others);
    // An upload needs both a connection and a file.
    let uploads = config.limits.concurrent_uploads.min(left / 2);
    // Allow at least 8 connections even if descriptors may run out, because a few clients are better than none.
    (left - uploads).max(8)
}

/// Returns the number of file descriptors that the disk cache needs at its full size. Each of its segment files is
/// opened twice, once for direct I/O writes.
fn cache_file_descriptor_count(config: &Config) -> usize {
    let segments = config.cache.size.div_ceil(glimpse_cache::SEGMENT_SIZE);
    usize::try_from(segments.saturating_mul(2)).unwrap_or(usize::MAX)
}

/// Returns the maximum number of concurrent chunk reads from stores. Each needs a file or a connection.
fn max_concurrent_store_reads(config: &Config) -> usize {
    let stores = config.stores.len().max(1);
    config.cache.max_fills.saturating_mul(stores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_member_reserves_files_for_spare_connections() {
        let mut config = Config::default();
        let alone = max_connections_for_file_limit(&config, 65_536);
        config.cluster.listen = "127.0.0.1:9393".to_owned();
        assert_eq!(max_connections_for_file_limit(&config, 65_536), alone - 256);
    }

    #[test]
    fn connection_capacity_fits_open_file_limit() {
        let mut config = Config::default();
        config.cache.size = 50 << 30;
        assert_eq!(cache_file_descriptor_count(&config), 400);
        let others = RESERVED_FILES
            + splice::max_open_files()
            + config.admin.connections
            + config.cache.max_fills
            + 400
            + config.stores[0].threads;
        for files in [others + 20, others + 300, 4096, 1 << 20] {
            let capacity = max_connections_for_file_limit(&config, files);
            let uploads = config.limits.concurrent_uploads.min(capacity);
            assert!(
                capacity > 8 && others + capacity + uploads <= files + 1,
                "{files}: {capacity}"
            );
        }
        assert_eq!(max_connections_for_file_limit(&config, 0), 8);
        assert_eq!(max_connections_for_file_limit(&config, others), 8);
        assert!(max_connections_for_file_limit(&config, 1 << 20) >= config.limits.connections);
    }
}
