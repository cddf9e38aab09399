//! Finds a pool's free space, from the monitors' statistics and the pool's quota, and how much of it raw copies may use.

use std::sync::Arc;

use glimpse_config::sections::rbd::Config;
use serde_json::{Value, json};

use super::client::Client;
use crate::Capacity;

/// Raw copies stay this share of a disk below Ceph's `nearfull` ratio, because data never spreads quite evenly.
const NEARFULL_MARGIN: f64 = 0.01;

/// The share of a pool's quota, in percent, that raw copies leave to images.
const RESERVED_QUOTA_PERCENT: u64 = 10;

/// Returns the capacity of the pool that holds the images' data.
pub(super) async fn query_ceph_pool_capacity(client: &Arc<Client>) -> Option<Capacity> {
    parse_ceph_pool_capacity(&query_pools(client).await?, &client.config)
}

/// Returns how many bytes raw copies may still take. Pools share their disks, so the fullest disk decides.
pub(super) async fn query_room_for_raw_copies(client: &Arc<Client>) -> Option<u64> {
    let config = &client.config;
    // A cluster that has never had a manager has no statistics, and would not answer `osd df`.
    let pools = query_pools(client).await?;
    parse_ceph_pool_capacity(&pools, config)?;

    let map = ask_monitors(client, json!({"prefix": "osd dump", "format": "json"})).await?;
    let mut fullest: f64 = 0.0;
    for pool in [&config.pool, &config.data_pool] {
        if !pool.is_empty() {
            let command = json!({"prefix": "osd df", "filter": pool, "format": "json"});
            fullest = fullest.max(fullest_disk(&ask_monitors(client, command).await?)?);
        }
    }
    room_for_raw_copies(data_pool_stats(&pools, config)?, &map, fullest)
}

async fn query_pools(client: &Arc<Client>) -> Option<Value> {
    let command = json!({"prefix": "df", "detail": "detail", "format": "json"});
    ask_monitors(client, command).await
}

async fn ask_monitors(client: &Arc<Client>, command: Value) -> Option<Value> {
    let permit = Arc::clone(&client.measuring).acquire_owned().await.ok()?;
    let session = client.get_or_connect().await.ok()?;
    let output = session.run_blocking(move |pool| {
        let _permit = permit;
        // An error would make the client replace a connection that still serves images.
        Ok(pool.monitor_command(&command.to_string()).ok())
    });
    serde_json::from_slice(&output.await.ok()??).ok()
}

/// Returns the used share of the fullest disk in the output of `ceph osd df`. Disks that are out get no data.
fn fullest_disk(report: &Value) -> Option<f64> {
    let disks = report["nodes"].as_array()?.iter();
    disks
        .filter(|disk| disk["reweight"].as_f64().is_some_and(|weight| weight > 0.0))
        .filter_map(|disk| disk["utilization"].as_f64())
        .reduce(f64::max)
        .map(|percent| percent / 100.0)
}

/// `stats` are the pool's in `ceph df detail`, and `map` is the output of `ceph osd dump`.
fn room_for_raw_copies(stats: &Value, map: &Value, fullest: f64) -> Option<u64> {
    let full = map["full_ratio"].as_f64()?;
    let limit = map["nearfull_ratio"].as_f64()?.min(full) - NEARFULL_MARGIN;
    if fullest >= limit {
        return Some(0);
    }

    // `max_avail` is what takes the fullest disk to the `full` ratio, and already allows for replicas and parity.
    let share = (limit - fullest) / (full - fullest);
    let mut room = (stats["max_avail"].as_f64()? * share) as u64;
    if let Some(quota @ 1..) = stats["quota_bytes"].as_u64() {
        let usable = quota - quota / 100 * RESERVED_QUOTA_PERCENT;
        room = room.min(usable.saturating_sub(stats["stored"].as_u64()?));
    }
    Some(room)
}

fn data_pool_stats<'a>(report: &'a Value, config: &Config) -> Option<&'a Value> {
    let name = if config.data_pool.is_empty() {
        &config.pool
    } else {
        &config.data_pool
    };
    let pools = report["pools"].as_array()?;
    Some(&pools.iter().find(|pool| pool["name"] == *name)?["stats"])
}

fn parse_ceph_pool_capacity(report: &Value, config: &Config) -> Option<Capacity> {
    let stats = data_pool_stats(report, config)?;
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
    use super::*;

    #[test]
    fn raw_copies_stay_below_nearfull_and_the_quota() {
        let map = json!({"full_ratio": 0.95, "nearfull_ratio": 0.85});
        // The disks hold 10,000 bytes, and the pool has 100 of them.
        for (fullest, max_avail, quota, expected) in [
            (0.5, 4500, 0, 3400),
            (0.82, 1300, 0, 200),
            (0.845, 1050, 0, 0),
            (0.97, 0, 0, 0),
            (0.5, 4500, 1000, 800),
            (0.5, 4500, 100, 0),
        ] {
            let stats = json!({"stored": 100, "max_avail": max_avail, "quota_bytes": quota});
            let room = room_for_raw_copies(&stats, &map, fullest).unwrap();
            assert!(room.abs_diff(expected) <= 1, "{fullest} {quota}: {room}");
        }
    }

    #[test]
    fn fullest_disk_is_one_that_gets_data() {
        let report = json!({"nodes": [
            {"reweight": 1, "utilization": 25.0},
            {"reweight": 0.9, "utilization": 50},
            {"reweight": 0, "utilization": 90.0},
        ]});
        assert_eq!(fullest_disk(&report), Some(0.5));
        assert_eq!(fullest_disk(&json!({"nodes": []})), None);
    }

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
