//! Finds a pool's free space, from the monitors' statistics and the pool's quota.

use std::sync::Arc;

use glimpse_config::sections::rbd::Config;
use serde_json::Value;

use super::client::Client;
use crate::Capacity;

/// Returns the capacity of the pool that holds the images' data.
pub(super) async fn query_ceph_pool_capacity(client: &Arc<Client>) -> Option<Capacity> {
    let permit = Arc::clone(&client.measuring).acquire_owned().await.ok()?;
    let session = client.get_or_connect().await.ok()?;
    let report = session.run_blocking(move |pool| {
        let _permit = permit;
        // An error would make the client replace a connection that still serves images.
        Ok(pool.disk_usage_json().ok())
    });
    let report: Value = serde_json::from_slice(&report.await.ok()??).ok()?;
    parse_ceph_pool_capacity(&report, &client.config)
}

fn parse_ceph_pool_capacity(report: &Value, config: &Config) -> Option<Capacity> {
    let name = if config.data_pool.is_empty() {
        &config.pool
    } else {
        &config.data_pool
    };
    let pools = report["pools"].as_array()?;
    let stats = &pools.iter().find(|pool| pool["name"] == *name)?["stats"];
    // All three numbers exclude replicas and parity.
    let stored = stats["stored"].as_u64()?;
    let mut total = stored.saturating_add(stats["max_avail"].as_u64()?);
    if let Some(quota @ 1..) = stats["quota_bytes"].as_u64() {
        total = total.min(quota);
    }
    let free = total.saturating_sub(stored);
    // Ceph reports zeros until it has statistics.
    (total > 0).then_some(Capacity {
        free,
        total,
        stored: Some(stored),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn free_space_is_limited_by_the_disks_and_the_quota() {
        let config = Config {
            data_pool: "data".to_owned(),
            ..Config::default()
        };
        for (quota, free, total) in [(0, 70, 100), (500, 70, 100), (50, 20, 50), (10, 0, 10)] {
            let report = json!({"pools": [
                {"name": "images", "stats": {"stored": 0, "max_avail": 0}},
                {"name": "data", "stats": {"stored": 30, "max_avail": 70, "quota_bytes": quota}},
            ]});
            assert_eq!(
                parse_ceph_pool_capacity(&report, &config),
                Some(Capacity {
                    free,
                    total,
                    stored: Some(30)
                })
            );
            assert_eq!(parse_ceph_pool_capacity(&report, &Config::default()), None);
        }
    }
}
